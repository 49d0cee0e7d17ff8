//! Writes the status of standbys to their claims, and their node to their PVs.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::{
    CollectMap, Object, Patch, Request, RequestAction, Timestamp,
    json::{list_at, set_field},
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    standby::{STANDBY_CONDITION, StandbyReason, StandbyStatus},
    volume_state::{ClaimEdit, VolumeEdit, VolumeMarks},
};
use copepod_forecast::{StandbyNodeState, StandbyTask, VolumeGroup, standby_node};
use copepod_store::View;
use serde_json::{Value, json};

use crate::{requests::mover, rounds::GroupStandbys, turn::Turn};

/// The node and the time of each claim's own standby. When a volume joins a group, the group has no complete standby
/// until its next round, but the standbys of the other volumes can still be promoted.
#[derive(Default)]
pub struct ClaimStandbys(BTreeMap<String, (String, Timestamp)>);

impl ClaimStandbys {
    /// Returns the standbys that the claims report, and that their PVs do not contradict.
    pub fn recorded(view: &View, task: &StandbyTask) -> ClaimStandbys {
        let standbys = task.claim_keys().filter_map(|key| {
            let status = StandbyStatus::of(view.object(&key)?)?;
            let volume = view.bound_volume(key.namespace(), key.name())?;
            let node = status.node.filter(|node| standby_node(&volume) == Some(node.as_str()))?;
            let generation = VolumeMarks::of(&volume).generation;
            let taken = status.taken.filter(|taken| taken.as_second().unsigned_abs() >= generation)?;
            Some((key.name().to_owned(), (node, taken)))
        });
        ClaimStandbys(standbys.collect_map())
    }

    /// Returns the usable standbys in a node's answer.
    pub fn observed(group: &VolumeGroup, found: &GroupStandbys) -> ClaimStandbys {
        let times = group.volumes.keys().zip(found.times(group));
        ClaimStandbys(
            times.filter_map(|(claim, taken)| Some((claim.clone(), (found.node.clone(), taken?)))).collect_map(),
        )
    }

    /// Returns the status of one claim, given that of its group.
    fn status_of(&self, claim: &str, group: &StandbyStatus) -> StandbyStatus {
        let own = self.0.get(claim).filter(|(node, _)| group.node.as_ref() == Some(node));
        StandbyStatus { taken: group.taken.or(own.map(|(_, taken)| *taken)), ..group.clone() }
    }
}

/// Returns what all claims say, as far as it is still true.
pub fn recorded(view: &View, task: &StandbyTask) -> Option<StandbyStatus> {
    let statuses = task.claim_keys().map(|key| StandbyStatus::of(view.object(&key)?));
    let statuses: Vec<Option<StandbyStatus>> = statuses.collect();
    let mut status = statuses.iter().flatten().next()?.clone();
    let volumes = task.volumes.iter().filter_map(|(name, ..)| view.get::<PersistentVolume>("", name));
    let nodes: Vec<Option<String>> = volumes.map(|volume| standby_node(&volume).map(str::to_owned)).collect();
    status.node = nodes.iter().flatten().find(|node| StandbyNodeState::of(view, node).is_some()).cloned();
    // A generation is the time at which it began, and no standby from before it can be promoted.
    let began = task.volumes.iter().map(|(_, _, generation)| *generation).max().unwrap_or(0);
    let is_whole = status.node.is_some() && nodes.iter().all(|node| *node == status.node);
    let taken = statuses.iter().map(|status| status.as_ref()?.taken).min().flatten();
    status.taken = taken.filter(|taken| is_whole && taken.as_second().unsigned_abs() >= began);
    Some(status)
}

/// Returns whether the standby may have data that its source has lost. Only a round may then change the status, even if
/// the standby is turned off: while its node is down, nothing else prevents a new standby of the faulty source.
pub fn is_protected(view: &View, task: &StandbyTask) -> bool {
    recorded(view, task).is_some_and(|status| status.reason.doubts_source() && status.taken.is_some())
}

/// Returns the status that says why no round is made.
pub fn hindered(
    turn: &Turn<'_>,
    task: &StandbyTask,
    reason: StandbyReason,
    message: &str,
    interval: Option<Duration>,
) -> StandbyStatus {
    let (node, taken) = recorded(turn.view, task).map(|recorded| (recorded.node, recorded.taken)).unwrap_or_default();
    StandbyStatus { node, taken, interval, reason, message: message.to_owned(), since: turn.now }
}

/// Stores a status, or removes it for `None`. Returns whether that takes a transaction. Nothing is written once a
/// volume has changed its node or its generation.
pub fn write(
    turn: &mut Turn<'_>,
    task: &StandbyTask,
    status: Option<&StandbyStatus>,
    standbys: &ClaimStandbys,
) -> bool {
    let view = turn.view;
    if !task.is_current(view) {
        return false;
    }

    let mut requests = Vec::new();
    for claim in task.claim_keys().filter_map(|key| view.object(&key)) {
        let own = status.map(|status| standbys.status_of(claim.key.name(), status));
        requests.extend(claim_requests(claim, own.as_ref()));
        if let Some(status) = status.filter(|status| is_new_failure(claim, status.reason)) {
            turn.record(claim, "Warning", "FailedStandby", status.message.clone());
        }
    }

    // A PV keeps the name of a deleted node until it has another, so that no other standby of it is dropped.
    let node = status.and_then(|status| status.node.as_deref());
    if node.is_some() || status.is_none() {
        let edit = VolumeEdit::new().standby_node(node);
        for volume in task.volumes.iter().filter_map(|(name, ..)| view.get::<PersistentVolume>("", name)) {
            if edit.changes(&volume) {
                requests.push(edit.request(&mover(), volume.object()));
            }
        }
    }

    let has_changes = !requests.is_empty();
    turn.submit(requests);
    has_changes
}

fn is_new_failure(claim: &Object, reason: StandbyReason) -> bool {
    !reason.is_up_to_date()
        && !matches!(reason, StandbyReason::FirstCopy | StandbyReason::Waiting)
        && StandbyStatus::of(claim).is_none_or(|before| before.reason != reason)
}

/// In most rounds only the condition changes, which the history does not take for a change of the object.
fn claim_requests(claim: &Object, status: Option<&StandbyStatus>) -> Vec<Request> {
    let (namespace, name) = (claim.key.namespace(), claim.key.name());
    let mut requests = Vec::new();
    let lasting = |status: &StandbyStatus| {
        let before = StandbyStatus::of(claim).filter(|it| it.reason.is_up_to_date() == status.reason.is_up_to_date());
        // A new doubt about the source gets its own time, which a promotion compares with that of a backup.
        let before = before.filter(|it| it.reason.doubts_source() || !status.reason.doubts_source());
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

    let edit = status.map_or_else(|| ClaimEdit::new().standby_node(None).standby_interval(None), StandbyStatus::marks);
    if edit.changes(claim) {
        let mut patch = edit.patch();
        set_field(&mut patch, ["metadata", "uid"], json!(claim.meta.uid));
        requests.push(Request::merge::<PersistentVolumeClaim>(&mover(), namespace, name, patch));
    }
    requests
}
