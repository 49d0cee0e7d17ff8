//! Refuses an authorized write unless the request accepts each of its hazards.
//!
//! The review runs on the leader, on a copy of its view and beside the line of writes. It prevents slips and is not
//! access control, so a write that another client commits in the meantime is not taken into account.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Request, RequestAction, Resource, Status, StatusResult, Timestamp,
    hazards::{Acceptance, Hazard},
    json::text_at,
    resource::{CONFIG_MAPS, EVENTS, PODS, SECRETS},
    transactions::ApplyResult,
};
use copepod_base::task;
use copepod_registry::REQUESTS_MAX;

use super::{read, write};
use crate::{
    auth::{
        authorization::Authorizer,
        object_access::{access_to, may_read},
    },
    frontend::ApiFrontend,
    running_nodes,
};

/// No rule concerns writes to these, unless they are deletions. So they are spared the review.
const HARMLESS_RESOURCES: [Resource; 4] = [CONFIG_MAPS, SECRETS, PODS, EVENTS];

/// Reviews requests that are about to be submitted, and records in them which hazards were accepted. `restored` has the
/// objects whose manifests come from a backup.
pub async fn before_submit(
    front: &ApiFrontend,
    acceptance: &Acceptance,
    requests: &mut [Request],
    restored: BTreeSet<Key>,
) -> StatusResult<()> {
    if !requests.iter().any(may_have_hazards) {
        return Ok(());
    }

    let view = read::view(&*front.store, None).await?;
    let hazards = find(front, front.access.at(&view), requests.to_vec(), BTreeSet::new(), restored).await?;
    if let Err(refusal) = acceptance.check(&hazards) {
        // Nobody should be asked to accept a write that then fails.
        let mut trial = requests[..requests.len().min(REQUESTS_MAX)].to_vec();
        trial.iter_mut().for_each(|request| request.options.dry_run = true);
        write::submit(&*front.store, trial).await?;
        return Err(refusal);
    }

    requests[0].options.accepted = hazards.into_iter().map(|hazard| hazard.id.to_string()).collect();
    for request in requests {
        if let RequestAction::Delete { options } = &mut request.action {
            options.is_reviewed = true;
        }
    }
    Ok(())
}

/// Reviews requests whose dry run had these results, and returns the hazards that were accepted. Only the requests that
/// change something are carried out again.
pub async fn after_dry_run(
    front: &ApiFrontend,
    acceptance: &Acceptance,
    authorizer: Authorizer,
    requests: Vec<Request>,
    results: &[ApplyResult],
    restored: BTreeSet<Key>,
) -> StatusResult<Vec<String>> {
    if !requests.iter().zip(results).any(|(request, result)| result.is_change() && may_have_hazards(request)) {
        return Ok(Vec::new());
    }

    let mut unchanged: BTreeSet<Key> = requests.iter().map(|request| request.target.key()).collect();
    for (request, _) in requests.iter().zip(results).filter(|(_, result)| result.is_change()) {
        unchanged.remove(&request.target.key());
    }

    let hazards = find(front, authorizer, requests, unchanged, restored).await?;
    acceptance.check(&hazards)?;
    Ok(hazards.into_iter().map(|hazard| hazard.id.to_string()).collect())
}

pub fn is_deletion(request: &Request) -> bool {
    matches!(request.action, RequestAction::Delete { .. })
}

fn may_have_hazards(request: &Request) -> bool {
    ["", "scale"].contains(&&*request.target.subresource)
        && (is_deletion(request) || !HARMLESS_RESOURCES.contains(&request.target.resource))
}

async fn find(
    front: &ApiFrontend,
    authorizer: Authorizer,
    mut requests: Vec<Request>,
    unchanged: BTreeSet<Key>,
    restored: BTreeSet<Key>,
) -> StatusResult<Vec<Hazard>> {
    let Some(review) = front.config.review else { return Ok(Vec::new()) };

    let running = running_nodes::of_deletions(authorizer.view(), &*front.tunnels, &requests).await;

    // A review may run the controllers, and continues after its client has disconnected. So it keeps its turn to the end.
    let turn = front.reviews.take(&requests[0].user).await?;
    task::blocking("review", move || {
        let _turn = turn;
        for request in &mut requests {
            // A dry run would leave the copy as it is.
            request.options.dry_run = false;

            // Rules find an object by its target, which a creation may leave without a name.
            if let (true, RequestAction::Create { object }) = (request.target.name.is_empty(), &request.action) {
                request.target.name = text_at(object, "metadata.name").into();
            }
        }

        let is_readable = |key: &Key| may_read(&authorizer, &requests[0].user, access_to(key, "get"));
        let found = review(authorizer.view(), &requests, &unchanged, &restored, Timestamp::now(), &is_readable);
        found.map(|hazards| [running, hazards].concat())
    })
    .await
    .map_err(Status::internal)?
}
