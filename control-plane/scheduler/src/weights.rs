//! How much each pod weighs when nodes are ranked.
//!
//! Many pods have no requests, and a node that runs dozens of them would look empty. So every pod has a weight: its
//! request, or the measured memory of its workload if that is more, or else a default. A node's load is the sum of the
//! weights of its pods. The node's own usage would not do: it rises only after a pod has started, so all pods of a
//! release would go to the same node.
//!
//! Pods that are about to be replaced weigh nothing, because a placement outlasts them. Filters never see weights.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{Object, k8s_openapi::api::apps::v1::Deployment, rollouts::REVISION};
use copepod_store::View;

use crate::pods::{raw_pod::is_leaving, shape::PodShape};

/// What Kubernetes assumes for a pod without requests, in thousandths of a core and in bytes.
const DEFAULT_CPU: i64 = 100;
const DEFAULT_MEMORY: i64 = 200 << 20;

/// The largest weight of one pod. It exceeds any machine, and keeps the sum of a node from saturating.
const WEIGHT_MAX: i64 = 1 << 46;

/// The bytes of memory that one pod of each workload uses, by the uid of the workload. A pod that belongs to no
/// built-in workload is listed under its own uid. Clones share their data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeasuredMemory(Arc<BTreeMap<String, u64>>);

impl MeasuredMemory {
    /// The bytes that one pod of this workload uses; `None` if it has not been measured.
    pub fn of(&self, uid: &str) -> Option<u64> {
        self.0.get(uid).copied()
    }
}

impl FromIterator<(String, u64)> for MeasuredMemory {
    fn from_iter<I: IntoIterator<Item = (String, u64)>>(workloads: I) -> MeasuredMemory {
        MeasuredMemory(Arc::new(workloads.into_iter().collect()))
    }
}

/// The weight of a pod, or the sum of the weights on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodWeight {
    pub cpu: i64,
    pub memory: i64,
    /// The memory that was measured, whatever the request is. Zero without a measurement.
    pub measured_memory: i64,
}

impl PodWeight {
    fn new(shape: &PodShape, measured: Option<u64>) -> PodWeight {
        let measured_memory = i64::try_from(measured.unwrap_or(0)).unwrap_or(i64::MAX).min(WEIGHT_MAX);
        let cpu = shape.requests.cpu.min(WEIGHT_MAX);
        let memory = shape.requests.memory.clamp(measured_memory, WEIGHT_MAX);

        PodWeight {
            cpu: if cpu > 0 { cpu } else { DEFAULT_CPU },
            memory: if memory > 0 { memory } else { DEFAULT_MEMORY },
            measured_memory,
        }
    }

    pub fn plus(self, other: PodWeight) -> PodWeight {
        PodWeight {
            cpu: self.cpu.saturating_add(other.cpu),
            memory: self.memory.saturating_add(other.memory),
            measured_memory: self.measured_memory.saturating_add(other.measured_memory),
        }
    }

    pub fn minus(self, other: PodWeight) -> PodWeight {
        PodWeight {
            cpu: self.cpu.saturating_sub(other.cpu),
            memory: self.memory.saturating_sub(other.memory),
            measured_memory: self.measured_memory.saturating_sub(other.measured_memory),
        }
    }
}

/// A ReplicaSet or Job that manages pods for another workload, such as a Deployment or CronJob.
#[derive(Clone, PartialEq, Eq)]
pub struct OwnedSet {
    /// The uid of that workload.
    workload: String,
    /// A rollout is replacing the pods of this set.
    is_superseded: bool,
}

impl OwnedSet {
    /// Reads a ReplicaSet or Job; `None` if it has no controller.
    pub fn of(view: &View, set: &Object) -> Option<OwnedSet> {
        let owner = set.meta.controller()?;
        let is_superseded = owner.kind == "Deployment" && is_superseded(view, set, &owner.name);

        Some(OwnedSet { workload: owner.uid.clone(), is_superseded })
    }
}

/// Everything besides the pod itself that its weight depends on.
#[derive(Clone, Default)]
pub struct PodWeights {
    pub measured: MeasuredMemory,
    /// The sets by their uids.
    pub sets: BTreeMap<String, OwnedSet>,
}

impl PodWeights {
    /// The weight of a pod that is to be placed.
    pub fn of_arriving(&self, shape: &PodShape) -> PodWeight {
        PodWeight::new(shape, self.measured_for_workload(shape))
    }

    /// The weight that a pod adds to the load of its node.
    pub fn of_placed(&self, pod: &Object, shape: &PodShape) -> PodWeight {
        if is_leaving(pod) || self.is_superseded(shape) {
            return PodWeight::default();
        }

        let measured = self.measured_for_workload(shape).or_else(|| self.measured.of(&pod.meta.uid));
        PodWeight::new(shape, measured)
    }

    /// Whether a rollout is replacing the pods of this shape.
    pub fn is_superseded(&self, shape: &PodShape) -> bool {
        let set = shape.owner.as_ref().and_then(|owner| self.sets.get(owner));
        set.is_some_and(|set| set.is_superseded)
    }

    fn measured_for_workload(&self, shape: &PodShape) -> Option<u64> {
        let owner = shape.owner.as_ref()?;
        let workload = self.sets.get(owner).and_then(|set| self.measured.of(&set.workload));

        workload.or_else(|| self.measured.of(owner))
    }
}

/// Whether a Deployment is rolling out a later revision than this ReplicaSet. The old pods of a paused or failed
/// rollout may stay for any length of time, so they are not superseded.
fn is_superseded(view: &View, set: &Object, deployment: &str) -> bool {
    let Some(deployment) = view.get::<Deployment>(set.key.namespace(), deployment) else {
        return false;
    };

    let is_older = revision(set).is_some_and(|own| Some(own) < revision(deployment.object()));
    let is_paused = deployment.spec.as_ref().is_some_and(|spec| spec.paused == Some(true));
    let mut conditions = deployment.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let has_failed = conditions.any(|condition| condition.type_ == "Progressing" && condition.status == "False");

    is_older && !is_paused && !has_failed
}

fn revision(object: &Object) -> Option<u64> {
    object.meta.annotations.get(REVISION)?.parse().ok()
}
