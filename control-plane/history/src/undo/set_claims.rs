//! The claims that a StatefulSet's retention policy deletes after a scale-down or a deletion.
//!
//! Controllers delete them in transactions of their own. An undo has to take those back too, or the set would create
//! empty claims for the pods that return.

use std::{collections::BTreeMap, ops::Range};

use copepod_api::{
    Key, StatusResult,
    resource::{PERSISTENT_VOLUME_CLAIMS, PODS, STATEFUL_SETS},
    volume_state::ClaimMarks,
};
use serde_json::Value;

use crate::{ObjectState, PastChange, PastChangeKind, PastReader};

/// What controllers have done to each claim since the transaction, newest first.
pub(super) type LaterClaimChanges = BTreeMap<Key, Vec<PastChange>>;

pub(super) enum ClaimLoss<'a> {
    /// The claim is still there, and nothing can stop its deletion.
    Imminent(Key),
    Deleted(&'a PastChange),
}

/// The owner that a retention policy has given a claim: the set, or a surplus pod.
pub(super) fn owner(claim: &Value) -> Option<&Value> {
    let name = claim["metadata"]["name"].as_str().filter(|_| claim["kind"] == "PersistentVolumeClaim")?;
    let owners = claim["metadata"]["ownerReferences"].as_array()?;
    let owner = owners.iter().find(|owner| owner["controller"] == true)?;
    let owner_name = owner["name"].as_str()?;
    // The claim of an ephemeral volume begins with the name of its pod instead.
    let is_of_template = name.ends_with(&format!("-{owner_name}")) && !name.starts_with(&format!("{owner_name}-"));
    (owner["kind"] == "StatefulSet" || owner["kind"] == "Pod" && is_of_template).then_some(owner)
}

/// The claims that `change` has cost a StatefulSet.
pub(super) fn losses<'a>(
    past: &PastReader,
    change: &PastChange,
    later: &'a LaterClaimChanges,
) -> StatusResult<Vec<ClaimLoss<'a>>> {
    if change.key.resource != STATEFUL_SETS {
        return Ok(Vec::new());
    }
    let Some(before) = change.before.read()? else { return Ok(Vec::new()) };
    let after = change.after.read()?.filter(|_| change.kind != PastChangeKind::Deleted);
    let (former, remaining) = (ordinals(&before), after.as_ref().map_or(0..0, ordinals));
    let templates = before["spec"]["volumeClaimTemplates"].as_array().into_iter().flatten();
    let prefixes: Vec<String> = templates
        .filter_map(|template| Some(format!("{}-{}-", template["metadata"]["name"].as_str()?, change.key.name())))
        .collect();
    let is_given_up = |key: &&Key| {
        let mut own =
            prefixes.iter().filter_map(|prefix| key.name().strip_prefix(prefix.as_str())?.parse::<i64>().ok());
        key.namespace() == change.key.namespace() && own.any(|it| former.contains(&it) && !remaining.contains(&it))
    };
    let live = past.view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(change.key.namespace()));
    let mut keys: Vec<Key> = live.map(|claim| &claim.key).chain(later.keys()).filter(is_given_up).cloned().collect();
    keys.sort();
    keys.dedup();
    let mut losses = Vec::new();
    for key in keys {
        let current = ObjectState::live(&past.view, &key).read()?.unwrap_or_default();
        if is_about_to_go(past, &key, &current) {
            losses.push(ClaimLoss::Imminent(key));
        } else if let Some(changes) = later.get(&key).filter(|_| !is_adopting(&current)) {
            losses.extend(deletion_of_files(changes)?.map(ClaimLoss::Deleted));
        }
    }
    Ok(losses)
}

fn ordinals(set: &Value) -> Range<i64> {
    let start = set["spec"]["ordinals"]["start"].as_i64().unwrap_or(0);
    start..start.saturating_add(set["spec"]["replicas"].as_i64().unwrap_or(1))
}

fn is_adopting(claim: &Value) -> bool {
    ClaimMarks::of(claim).adopts.is_some()
}

fn is_about_to_go(past: &PastReader, key: &Key, claim: &Value) -> bool {
    let Some(owner) = owner(claim) else { return false };
    let resource = if owner["kind"] == "Pod" { PODS } else { STATEFUL_SETS };
    let found = past.view.object(&Key::new(resource, key.namespace(), owner["name"].as_str().unwrap_or_default()));
    let has_owner = found.is_some_and(|it| owner["uid"] == it.meta.uid.as_str() && !it.meta.is_terminating());
    !has_owner || !claim["metadata"]["deletionTimestamp"].is_null()
}

/// The first deletion by the policy; later claims of that name began empty. An adoption has brought files back, so only
/// what follows the last one counts.
fn deletion_of_files(changes: &[PastChange]) -> StatusResult<Option<&PastChange>> {
    let mut first = None;
    for change in changes {
        let Some(before) = change.before.read()? else { continue };
        if is_adopting(&before) {
            break;
        }
        let begins = change.kind == PastChangeKind::Deleted && before["metadata"]["deletionTimestamp"].is_null();
        if begins && owner(&before).is_some() {
            first = Some(change);
        }
    }
    Ok(first)
}
