//! Writes the status of standbys to their claims, and their node to their PVs.

use std::time::Duration;

use copepod_api::{
    Object, Patch, Plan, Request, RequestAction, Timestamp,
    json::list_at,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    standby::{STANDBY_CONDITION, STANDBY_INTERVAL_ANNOTATION, STANDBY_NODE_ANNOTATION, StandbyReason, StandbyStatus},
};
use copepod_controllers::{ControllerEvent, record_repeated_event};
use copepod_forecast::{StandbyNodeState, StandbyTask, standby_node};
use copepod_store::View;
use serde_json::{Map, Value, json};

use crate::volume_moves::{VolumeMoves, mover, patch_volume};

/// After a write was refused.
const RETRY: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub(super) struct StatusWriter<'a> {
    pub moves: &'a VolumeMoves,
    pub task: &'a StandbyTask,
}

impl StatusWriter<'_> {
    /// What all claims say, as far as it still holds.
    pub fn recorded(&self, view: &View) -> Option<StandbyStatus> {
        let statuses = self.task.claim_keys().map(|key| StandbyStatus::of(view.object(&key)?));
        let statuses: Vec<Option<StandbyStatus>> = statuses.collect();
        let mut status = statuses.iter().flatten().next()?.clone();
        let volumes = self.task.volumes.iter().filter_map(|(name, ..)| view.get::<PersistentVolume>("", name));
        let nodes: Vec<Option<String>> = volumes.map(|volume| standby_node(&volume).map(str::to_owned)).collect();
        status.node = nodes.iter().flatten().find(|node| StandbyNodeState::of(view, node).is_some()).cloned();
        // A generation is the time at which it began, and no standby from before it can be promoted.
        let began = self.task.volumes.iter().map(|(_, _, generation)| *generation).max().unwrap_or(0);
        let is_whole = status.node.is_some() && nodes.iter().all(|node| *node == status.node);
        let taken = statuses.iter().map(|status| status.as_ref()?.taken).min().flatten();
        status.taken = taken.filter(|taken| is_whole && taken.as_second().unsigned_abs() >= began);
        Some(status)
    }

    /// Says why no round is made. A doubt about the source stands until a round has cleared it.
    pub async fn report(&self, reason: StandbyReason, message: &str, interval: Option<Duration>) {
        let recorded = self.recorded(&self.moves.store().view());
        if recorded.as_ref().is_some_and(|recorded| recorded.reason.doubts_source() && recorded.taken.is_some()) {
            return;
        }
        let (node, taken) = recorded.map(|recorded| (recorded.node, recorded.taken)).unwrap_or_default();
        let status =
            StandbyStatus { node, taken, interval, reason, message: message.to_owned(), since: Timestamp::now() };
        self.write(Some(&status)).await;
    }

    /// `None` removes it all. Nothing is written once a volume has changed its node or its generation.
    pub async fn write(&self, status: Option<&StandbyStatus>) {
        let store = self.moves.store();
        loop {
            let view = store.view();
            let requests = if self.task.is_current(&view) { self.requests(&view, status) } else { Vec::new() };
            if requests.is_empty() {
                return;
            }
            let events = status.map(|status| self.events(&view, status)).unwrap_or_default();
            drop(view);
            match store.submit(requests).await {
                Ok(_) if events.is_empty() => return,
                Ok(_) => return drop(store.submit(events).await),
                Err(refusal) => {
                    tracing::debug!(error = refusal.message(), "failed to record a standby; it is tried again")
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    fn requests(&self, view: &View, status: Option<&StandbyStatus>) -> Vec<Request> {
        let claims = self.task.claim_keys().filter_map(|key| view.object(&key));
        let mut requests: Vec<Request> = claims.flat_map(|claim| claim_requests(claim, status)).collect();
        let node = status.and_then(|status| status.node.as_deref());
        // A PV keeps the name of a deleted node until it has another, so that no other standby of it is dropped.
        for (name, ..) in self.task.volumes.iter().filter(|_| node.is_some() || status.is_none()) {
            let volume = view.get::<PersistentVolume>("", name);
            let volume = volume.filter(|volume| volume.meta().annotations.get(STANDBY_NODE_ANNOTATION) != node);
            let patch = json!({"metadata": {"annotations": {STANDBY_NODE_ANNOTATION: node}}});
            requests.extend(volume.map(|volume| patch_volume(volume.object(), patch)));
        }
        requests
    }

    /// For the claims to which a failure is news.
    fn events(&self, view: &View, status: &StandbyStatus) -> Vec<Request> {
        let is_failure = !status.reason.is_up_to_date()
            && ![StandbyReason::FirstCopy, StandbyReason::Waiting].contains(&status.reason);
        let mut plan = Plan::nothing();
        for claim in self.task.claim_keys().filter_map(|key| view.object(&key)) {
            if is_failure && StandbyStatus::of(claim).is_none_or(|before| before.reason != status.reason) {
                let event =
                    ControllerEvent { kind: "Warning", reason: "FailedStandby", message: status.message.clone() };
                record_repeated_event(&mut plan, view, &mover(), claim, event, Timestamp::now());
            }
        }
        plan.requests
    }
}

/// In most rounds only the condition changes, which the history does not take for a change of the object.
fn claim_requests(claim: &Object, status: Option<&StandbyStatus>) -> Vec<Request> {
    let (namespace, name) = (claim.key.namespace(), claim.key.name());
    let mut requests = Vec::new();
    let lasting = |status: &StandbyStatus| {
        let before = StandbyStatus::of(claim).filter(|it| it.reason.is_up_to_date() == status.reason.is_up_to_date());
        StandbyStatus { since: before.map_or(status.since, |before| before.since), ..status.clone() }.condition()
    };
    let wanted = status.map(lasting);
    let value = claim.to_value();
    let (own, others): (Vec<&Value>, Vec<&Value>) =
        list_at(&value, "status.conditions").iter().partition(|condition| condition["type"] == STANDBY_CONDITION);
    let is_same = |own: &Value, wanted: &Value| {
        ["reason", "message", "lastProbeTime", "lastTransitionTime"].iter().all(|field| own[field] == wanted[field])
    };
    if own.first().zip(wanted.as_ref()).map_or(own.is_empty() != wanted.is_none(), |(own, it)| !is_same(own, it)) {
        let conditions: Vec<&Value> = others.into_iter().chain(&wanted).collect();
        let patch =
            json!({"metadata": {"resourceVersion": claim.revision.to_string()}, "status": {"conditions": conditions}});
        let action = RequestAction::Patch { patch: Patch::Merge(patch) };
        requests.push(Request::of::<PersistentVolumeClaim>(&mover(), namespace, name, "status", action));
    }
    let none = [(STANDBY_NODE_ANNOTATION, None), (STANDBY_INTERVAL_ANNOTATION, None)];
    let annotations = status.map_or(none, StandbyStatus::annotations).into_iter();
    let changed = annotations.filter(|(name, value)| claim.meta.annotations.get(name) != value.as_deref());
    let changed: Map<String, Value> = changed.map(|(name, value)| (name.to_owned(), json!(value))).collect();
    if !changed.is_empty() {
        let patch = json!({"metadata": {"uid": claim.meta.uid, "annotations": changed}});
        requests.push(Request::merge::<PersistentVolumeClaim>(&mover(), namespace, name, patch));
    }
    requests
}
