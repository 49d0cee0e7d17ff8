//! Starts an adoption for each claim that has the adoption mark and no operation.
//!
//! Whoever may write a claim can set the mark, so it only gives access to the copies of that namespace's own claims.
//! The exception is a mark that a failed operation has left: that was authorized already, and is repeated.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use copepod_api::{
    Key, Object,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes,
    resource::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS},
    volume_copies::{CopyQuery, CopyRole, StoredCopy},
    volume_operations::{OperationPhase, OperationSpec, StoredOperation},
    volume_state::{ClaimEdit, ClaimMarks},
};
use copepod_store::View;

use super::queue::{QUEUE_POLL_INTERVAL, TaskQueue};
use crate::{
    cluster::{bound_claim, give_up_adoption, is_reporting, node_key},
    errors::OperationError,
    inventory::{CopyInventory, may_be_last_files},
    requests::{MARK_REQUESTER, create_operation_for, delete_operation, mover, operations},
    tasks::Tasks,
    turn::Turn,
};

/// The pause between two attempts for one claim. It doubles with each attempt that fails although its node reports.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_INTERVAL_MAX: Duration = Duration::from_mins(2);

/// The same pause while the copy's node is away. The last attempt must not expire, because it is the authorization.
const ABSENT_RETRY_INTERVAL: Duration = Duration::from_mins(10);

/// How many claims search for their copy at once. Each search asks all nodes.
const SEARCHES_AT_ONCE: usize = 8;

#[derive(Default)]
pub struct RequestedAdoptions {
    /// The requests by the names of their tasks.
    requests: BTreeMap<String, AdoptionRequest>,
    queue: TaskQueue<SEARCHES_AT_ONCE>,
}

struct AdoptionRequest {
    claim: Key,
    /// The ID of the copy, or the name of its PV.
    wanted: String,
    is_resting: bool,
    retry_pause: Duration,
}

impl RequestedAdoptions {
    pub fn run(&mut self, tasks: &mut Tasks<'_>) {
        if tasks.has_changed(&PERSISTENT_VOLUME_CLAIMS) {
            self.collect_requests(tasks.view);
        }

        for (name, request) in &mut self.requests {
            tasks.run(name, |turn| {
                if !request.needs_search(turn) {
                    self.queue.leave(name);
                } else if self.queue.enter(name, request.claim.namespace()) {
                    request.search(turn);
                } else {
                    turn.wake_after(QUEUE_POLL_INTERVAL);
                }
            });
        }
    }

    fn collect_requests(&mut self, view: &View) {
        let mut previous = mem::take(&mut self.requests);
        for claim in view.objects(&PERSISTENT_VOLUME_CLAIMS, None).filter(|claim| !claim.meta.is_terminating()) {
            let Some(wanted) = ClaimMarks::of(claim).adopts else { continue };
            let name = format!("adoption {} {wanted}", claim.meta.uid);
            let request = previous.remove(&name).unwrap_or_else(|| AdoptionRequest {
                claim: claim.key.clone(),
                wanted: wanted.to_owned(),
                is_resting: false,
                retry_pause: RETRY_INTERVAL,
            });
            self.requests.insert(name, request);
        }
        previous.keys().for_each(|name| self.queue.leave(name));
    }
}

impl AdoptionRequest {
    /// Repeats an attempt that has failed, or returns whether it is time to look for the copy.
    fn needs_search(&mut self, turn: &mut Turn<'_>) -> bool {
        let attempts = self.attempts(turn.view);
        if attempts.iter().any(|attempt| !attempt.status.phase.has_ended()) {
            return false;
        }

        // A new claim changes several times while it is bound. Such a conflict is no reason to rest.
        let has_conflicted = turn.refusal().is_some_and(|refusal| refusal.code() == 409);
        if self.is_resting && !has_conflicted && !turn.has_lasted("rest", RETRY_INTERVAL) {
            return false;
        }
        self.is_resting = false;

        let latest = attempts.iter().max_by_key(|attempt| revision_of(attempt));
        let repeatable =
            latest.filter(|it| it.status.is_retryable && it.copy_for(self.claim.name()) == Some(&self.wanted));
        let Some(failed) = repeatable else { return true };

        let node = failed.spec.node.as_ref().unwrap_or(&failed.status.to);
        if turn.view.object(&node_key(node)).is_none() || is_overtaken(turn.view, failed, &self.wanted) {
            return true;
        }

        let mut pause = self.retry_pause;
        if !is_reporting(turn.view, node) {
            pause = ABSENT_RETRY_INTERVAL;
            self.retry_pause = RETRY_INTERVAL;
        }
        if turn.has_lasted(&failed.metadata.uid, pause) {
            self.start(turn, &self.wanted, node);
            self.retry_pause = (self.retry_pause * 2).min(RETRY_INTERVAL_MAX);
        }
        false
    }

    fn search(&mut self, turn: &mut Turn<'_>) {
        let view = turn.view;
        let Some(claim) = view.object(&self.claim) else { return };
        let Some(inventory) = CopyInventory::of_all(turn, &CopyQuery::default()) else { return };

        match self.choose(view, &inventory) {
            Ok(copy) => self.start(turn, &copy.id, &copy.node),
            Err(error) => report_failure(turn, claim, &error),
        }
        self.is_resting = true;
        turn.wake_after(Duration::ZERO);
    }

    /// Returns the newest copy that the mark means and that the claim's namespace may have.
    fn choose<'a>(&self, view: &View, inventory: &'a CopyInventory) -> Result<&'a StoredCopy, OperationError> {
        let wanted = &self.wanted;
        let namespace = view.object(&Key::new(NAMESPACES, "", self.claim.namespace()));
        let newest = inventory
            .copies()
            .filter(|copy| copy.id == *wanted || copy.handle == *wanted && may_be_last_files(copy))
            .filter(|copy| namespace.is_some_and(|namespace| copy.belongs_to(namespace)))
            // To continue with a standby is to give up writes, which takes an administrator.
            .filter(|copy| copy.marker.role != CopyRole::Standby)
            .max_by_key(|copy| copy.marker.generation);
        let Some(copy) = newest else {
            return Err(match inventory.silent().first() {
                Some(node) => {
                    OperationError::Unavailable(format!("node {node} may have {wanted}, and does not answer"))
                }
                None => OperationError::Refused(format!("no node has a copy {wanted} of a PVC of this namespace")),
            });
        };

        if let Some(volume) = view.get::<PersistentVolume>("", &copy.handle)
            && !volume.meta().is_terminating()
            && volume.spec.as_ref().is_some_and(persistent_volumes::is_retained)
            && bound_claim(view, &volume).is_none()
        {
            let why = format!("PV {} is retained, and only an administrator can give it away", copy.handle);
            return Err(OperationError::Refused(why));
        }
        Ok(copy)
    }

    /// Creates the operation in place of the earlier ones that a mark has started, so that those cannot pile up.
    fn start(&self, turn: &mut Turn<'_>, id: &str, node: &str) {
        let view = turn.view;
        let Some(claim) = view.object(&self.claim) else { return };
        for attempt in self.attempts(view) {
            if attempt.spec.requested_by.starts_with(MARK_REQUESTER) && attempt.spec.claims == [self.claim.name()] {
                turn.submit([delete_operation(&attempt)]);
            }
        }

        let spec = OperationSpec {
            node: Some(node.to_owned()),
            requested_by: format!("{MARK_REQUESTER}{}", self.wanted),
            ..OperationSpec::of_adoption(self.claim.name(), id)
        };
        // The empty edit makes sure that the claim, and so its namespace, is still the one that was checked.
        turn.submit([ClaimEdit::new().request(&mover(), claim)]);
        turn.submit(create_operation_for(view, claim, self.claim.namespace(), &spec));
    }

    /// Lists the adoptions of the claim, whoever has started them.
    fn attempts(&self, view: &View) -> Vec<Arc<StoredOperation>> {
        operations(view, Some(self.claim.namespace()))
            .filter(|operation| operation.copy_for(self.claim.name()).is_some())
            .collect()
    }
}

/// Returns whether another adoption has got the copy since an attempt failed. The copy may then have other people's data.
fn is_overtaken(view: &View, failed: &StoredOperation, copy: &str) -> bool {
    operations(view, None)
        .filter(|other| other.adopts(copy) && other.status.phase == OperationPhase::Done)
        .any(|other| revision_of(&other) > revision_of(failed))
}

fn revision_of(operation: &StoredOperation) -> u64 {
    operation.metadata.resource_version.parse().unwrap_or(0)
}

/// Records why there is no copy, and ends the adoption if that is final.
fn report_failure(turn: &mut Turn<'_>, claim: &Object, error: &OperationError) {
    let (edit, consequence) = give_up_adoption(turn.view, &claim.key);
    let next = if error.is_retryable() { "it is tried again" } else { consequence };
    turn.record_failed_adoption(claim, &format!("{error}; {next}"));
    if !error.is_retryable() {
        turn.submit([edit.request(&mover(), claim)]);
    }
}
