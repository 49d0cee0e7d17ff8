//! What happens to pods and nodes without anybody asking for it: containers that end, pods that fail, nodes that come
//! and go, and outages of the control plane. Events report these too, but are kept for at most a week, and repeated
//! ones lose their times.

use std::sync::Arc;

use copepod_api::{
    Key, NodeReadiness, Object, PodPhase, Resource,
    pod::status::{ENDED_WITH_MACHINE, STOPPED},
    rebalancing::RebalancingMove,
    reboots::RollingReboot,
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, NODES, PODS, REPLICA_SETS, STATEFUL_SETS},
};
use copepod_problems::{ControlPlaneOutage, RebootRecord};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::resolved_alerts::{self, ResolvedAlert, is_alert_ledger};

/// The kinds whose pods are counted together.
const WORKLOADS: [(&str, Resource); 6] = [
    ("ReplicaSet", REPLICA_SETS),
    ("Deployment", DEPLOYMENTS),
    ("StatefulSet", STATEFUL_SETS),
    ("DaemonSet", DAEMON_SETS),
    ("Job", JOBS),
    ("CronJob", CRON_JOBS),
];

/// Users can write a pod's status, and indexes are read whole.
const MESSAGE_CHARS_MAX: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastIncident {
    pub message: String,
    /// See [`workload_of`].
    pub workload: Key,
    /// The alerts that ended, if the object is the ledger of alerts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolved_alerts: Vec<ResolvedAlert>,
}

/// The Deployment, CronJob or other workload that a pod belongs to; the pod itself if there is none.
pub fn workload_of<'a>(view: &'a View, pod: &'a Object) -> &'a Key {
    let owner = |object: &Object| {
        let reference = object.meta.controller()?;
        let (_, resource) = WORKLOADS.into_iter().find(|(kind, _)| *kind == reference.kind)?;
        let owner = view.object(&Key::new(resource, object.key.namespace(), reference.name.as_str()))?;
        (owner.meta.uid == reference.uid).then_some(&**owner)
    };
    owner(pod).map_or(&pod.key, |parent| &owner(parent).unwrap_or(parent).key)
}

/// `view` is the state after the event.
pub fn incident(view: &View, event: &WatchEvent) -> Option<PastIncident> {
    let (before, after) = (event.previous.as_ref(), &event.object);
    let message = match (event.kind, &after.key.resource) {
        (WatchEventKind::Added, resource) if *resource == NODES => "joined the cluster".to_owned(),
        (WatchEventKind::Modified, resource) if *resource == NODES => of_node(before?, after)?,
        (WatchEventKind::Modified, resource) if *resource == PODS => {
            of_move(before?, after).or_else(|| of_pod(before?, after))?
        }
        (WatchEventKind::Added | WatchEventKind::Modified, _) if is_of_outages(&after.key) => {
            of_outages(before, after)?
        }
        (WatchEventKind::Modified, _) if is_alert_ledger(&after.key) => return of_ledger(before?, after),
        (WatchEventKind::Modified, _) if is_of_reboots(&after.key) => return of_reboot(before?, after),
        _ => return None,
    };
    let message = message.chars().take(MESSAGE_CHARS_MAX).collect();
    Some(PastIncident { message, workload: workload_of(view, after).clone(), resolved_alerts: Vec::new() })
}

/// Whether the incidents of this object are the outages of the control plane, which concern every user.
pub fn is_of_outages(key: &Key) -> bool {
    ControlPlaneOutage::is_key(key)
}

/// Whether the incidents of this object are the starts and outcomes of reboots. Their `workload` is a node.
pub fn is_of_reboots(key: &Key) -> bool {
    RebootRecord::is_key(key)
}

fn of_reboot(before: &Object, after: &Object) -> Option<PastIncident> {
    let record = RebootRecord::stored_in(after)?;
    let (_, message) = record.news(RollingReboot::stored_in(before).as_ref())?;
    Some(PastIncident { message, workload: record.node_key(), resolved_alerts: Vec::new() })
}

fn of_ledger(before: &Object, after: &Object) -> Option<PastIncident> {
    let resolved_alerts = resolved_alerts::between(before, after);
    if resolved_alerts.is_empty() {
        return None;
    }
    Some(PastIncident { message: "alerts were resolved".to_owned(), workload: after.key.clone(), resolved_alerts })
}

fn of_outages(before: Option<&Arc<Object>>, after: &Object) -> Option<String> {
    let last = |map: &Object| ControlPlaneOutage::all_in(map)?.pop();
    last(after).filter(|new| before.and_then(|map| last(map)).as_ref() != Some(new)).map(|new| new.describe())
}

fn of_node(before: &Arc<Object>, after: &Arc<Object>) -> Option<String> {
    let health = after.node_facts().health;
    let message = match health {
        NodeReadiness::Ready => "is ready",
        NodeReadiness::NotReady => "is not ready",
        NodeReadiness::Unknown => "stopped responding",
    };
    (health != before.node_facts().health).then(|| message.to_owned())
}

/// Describes the start or the failure of a rebalancing move.
fn of_move(before: &Arc<Object>, after: &Object) -> Option<String> {
    let record = RebalancingMove::of(&after.meta)?;
    (RebalancingMove::of(&before.meta).as_ref() != Some(&record)).then(|| record.describe())
}

fn of_pod(before: &Arc<Object>, after: &Arc<Object>) -> Option<String> {
    let phase = after.facts().phase;
    let has_failed = phase == PodPhase::Failed && before.facts().phase != phase;
    // This runs for every report of every pod, so most are passed over without being decoded.
    let has_ends = || str::from_utf8(&after.bytes()).is_ok_and(|text| text.contains("\"terminated\""));
    if after.meta.is_terminating() || phase == PodPhase::Succeeded || !has_failed && !has_ends() {
        return None;
    }
    let [before, after] = [before, after].map(|pod| pod.to_value());
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut messages = Vec::new();
    for (name, end) in last_ends(&after) {
        let is_same = |old: &Value| ["containerID", "finishedAt"].iter().all(|field| old[field] == end[field]);
        if !last_ends(&before).any(|(old_name, old)| old_name == name && is_same(old)) {
            messages.push(match end["reason"].as_str() {
                Some("OOMKilled") => format!("container {} ran out of memory (OOMKilled)", text(name)),
                Some("StartError" | "ContainerCannotRun") => format!("container {} failed to start", text(name)),
                Some(ENDED_WITH_MACHINE) => format!("container {} ended with its machine", text(name)),
                Some(STOPPED) => format!("container {} was stopped by its node", text(name)),
                _ => format!("container {} exited with code {}", text(name), end["exitCode"]),
            });
        }
    }
    if has_failed {
        let status = &after["status"];
        let why = [text(&status["reason"]), text(&status["message"])].into_iter().filter(|part| !part.is_empty());
        messages.push(why.fold("the pod failed".to_owned(), |message, part| format!("{message}: {part}")));
    }
    (!messages.is_empty()).then(|| messages.join("; "))
}

/// By container, its last run that failed or was followed by a restart.
fn last_ends(pod: &Value) -> impl Iterator<Item = (&Value, &Value)> {
    let lists = ["initContainerStatuses", "containerStatuses"].map(|list| pod["status"][list].as_array());
    lists.into_iter().flatten().flatten().filter_map(|status| {
        let current = status["state"].get("terminated").filter(|end| end["exitCode"] != 0);
        Some((&status["name"], current.or(status["lastState"].get("terminated"))?))
    })
}
