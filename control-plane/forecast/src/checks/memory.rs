//! Decides whether the nodes that get replacements have the memory for them.
//!
//! The scheduler filters by requests, so a pod without requests always gets a node. It has no room there if the measured
//! peaks of the node's pods add up to more than the node allows its pods: one of them would be evicted or killed.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object, Quantity,
    node::default_memory_reserve,
    resource::{NODES, PODS},
};
use copepod_problems::MemoryShortfall;
use copepod_scheduler::MeasuredMemory;
use copepod_store::View;
use serde::Deserialize;

use crate::{fork::Fork, owners};

/// A rehearsal is repeated when the peaks have moved by this share of their sum, and by at least `DRIFT_BYTES_MIN`.
const DRIFT_PERCENT: u64 = 5;
const DRIFT_BYTES_MIN: u64 = 16 << 20;

/// The measurements that a rehearsal depends on.
#[derive(Default)]
pub struct RehearsedMemory {
    measured: MeasuredMemory,
    /// The number of pods that each measurement applies to.
    n_pods: BTreeMap<String, u64>,
}

/// The part of a node that says how large it is.
#[derive(Default, Deserialize, PartialEq)]
#[serde(default)]
pub struct NodeSizeExcerpt {
    status: SizeStatus,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default)]
struct SizeStatus {
    capacity: BTreeMap<String, String>,
    allocatable: BTreeMap<String, String>,
}

impl RehearsedMemory {
    pub fn of(view: &View, measured: &MeasuredMemory) -> RehearsedMemory {
        let mut n_pods = BTreeMap::new();
        for pod in view.objects(&PODS, None).filter(|pod| pod.node.is_some() && owners::is_lasting(pod)) {
            *n_pods.entry(measured_uid(view, pod).to_owned()).or_insert(0) += 1;
        }
        RehearsedMemory { measured: measured.clone(), n_pods }
    }

    /// Whether the measurements have changed enough to be worth another rehearsal.
    pub fn has_drifted(&self, current: &MeasuredMemory) -> bool {
        let mut total = 0_u64;
        let mut drift = 0_u64;
        for (uid, n_pods) in &self.n_pods {
            let before = self.measured.of(uid).unwrap_or(0);
            total = total.saturating_add(before.saturating_mul(*n_pods));
            drift = drift.saturating_add(before.abs_diff(current.of(uid).unwrap_or(0)).saturating_mul(*n_pods));
        }
        drift > DRIFT_BYTES_MIN.max(total / 100 * DRIFT_PERCENT)
    }
}

/// The nodes that have got new pods on the fork since `before`, and do not have the memory for them.
pub fn shortages(before: &View, fork: &Fork<'_>, measured: &MeasuredMemory) -> Vec<MemoryShortfall> {
    let targets: BTreeSet<&str> = new_pods(before, fork).filter_map(|pod| pod.node.as_deref()).collect();
    targets.into_iter().filter_map(|node| shortfall(&fork.view, node, measured)).collect()
}

/// The lasting pods that the fork has created since `before`.
pub fn new_pods<'a>(before: &'a View, fork: &'a Fork<'_>) -> impl Iterator<Item = &'a Object> {
    let pods = fork.touched().filter(|key| key.resource == PODS).filter_map(|key| fork.view.object(key));
    let new = pods.filter(|pod| before.object(&pod.key).is_none_or(|old| old.meta.uid != pod.meta.uid));
    new.map(|pod| &**pod).filter(|pod| owners::is_lasting(pod))
}

fn shortfall(view: &View, node: &str, measured: &MeasuredMemory) -> Option<MemoryShortfall> {
    let pods = view.pods_on(node).filter(|pod| owners::is_lasting(pod));
    let needed_bytes = pods.filter_map(|pod| measured.of(measured_uid(view, pod))).fold(0, u64::saturating_add);
    let available_bytes = memory_for_pods(view.object(&Key::new(NODES, "", node))?)?;

    (needed_bytes > available_bytes).then(|| MemoryShortfall { node: node.to_owned(), needed_bytes, available_bytes })
}

/// The allocatable memory does not account for the reserve that the agent keeps by default.
fn memory_for_pods(node: &Object) -> Option<u64> {
    let size = node.part::<NodeSizeExcerpt>().ok()?.status;
    let allocatable = memory_in(&size.allocatable)?;
    let capacity = memory_in(&size.capacity).unwrap_or(allocatable);

    Some(allocatable.min(capacity - default_memory_reserve(capacity)))
}

fn memory_in(amounts: &BTreeMap<String, String>) -> Option<u64> {
    u64::try_from(Quantity::parse(amounts.get("memory")?).ok()?.value()).ok()
}

/// The uid under which the pod's memory is measured: that of its built-in workload, or its own.
fn measured_uid<'v>(view: &'v View, pod: &'v Object) -> &'v str {
    match pod.meta.controller().map(|owner| owner.kind.as_str()) {
        Some("ReplicaSet" | "StatefulSet" | "DaemonSet") => owners::workload_uid(view, pod),
        _ => &pod.meta.uid,
    }
}
