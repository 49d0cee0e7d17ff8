//! The ReplicaSet controller of a rehearsal: the real one, without the work that only keeps a set's counts current.
//!
//! The counts have no effect on where pods go. The condition `ReplicaFailure` has, so nothing is skipped for a set with
//! a condition.

use copepod_api::{
    Key, Object, Plan, Timestamp,
    json::{self, list_at},
    resource::PODS,
};
use copepod_controllers::{Controller, workloads::replicaset};
use copepod_store::{View, WatchEvent, WatchEventKind};

use crate::owners;

pub const CONTROLLER: Controller = Controller { wakes, reconcile, ..replicaset::CONTROLLER };

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let mut sets = (replicaset::CONTROLLER.wakes)(view, event);
    if creates_or_binds_owned_pod(event) {
        sets.retain(|key| view.object(key).is_some_and(|set| has_condition(set) || !has_wanted_pods(view, set)));
    }
    sets
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = (replicaset::CONTROLLER.reconcile)(view, key, now);
    if view.object(key).is_some_and(|set| !has_condition(set)) {
        plan.requests.retain(|it| it.target.resource != key.resource || &*it.target.subresource != "status");
    }
    plan
}

fn creates_or_binds_owned_pod(event: &WatchEvent) -> bool {
    let pod = &event.object;
    let is_binding = pod.node.is_some() && event.previous.as_ref().is_some_and(|before| before.node.is_none());

    pod.key.resource == PODS && pod.meta.controller().is_some() && (event.kind == WatchEventKind::Added || is_binding)
}

fn has_condition(set: &Object) -> bool {
    !list_at(set.value(), "status.conditions").is_empty()
}

/// Returns whether the set has no pod left to create. A large set needs several plans for that.
fn has_wanted_pods(view: &View, set: &Object) -> bool {
    let pods = view.dependents(&set.meta.uid).filter(|it| it.key.resource == PODS);
    let n_kept = pods.filter(|pod| owners::is_lasting(pod) && !pod.meta.is_to_be_replaced()).count();

    json::at(set.value(), "spec.replicas").as_u64() == Some(n_kept as u64)
}
