//! The stored form of a drain: two annotations of a Node.
//!
//! A client cordons the node and writes the request in one transaction. The drain controller carries the request out
//! and writes the status. Both annotations count only while the node is cordoned, and are removed when it is not.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    Meta, Timestamp,
    hazards::{Hazard, HazardKind},
    time::format_seconds,
};

/// The annotation that holds a `DrainRequest` as JSON.
pub const REQUEST_ANNOTATION: &str = "copepod.io/drain";

/// The annotation that holds a `DrainStatus` as JSON.
pub const STATUS_ANNOTATION: &str = "copepod.io/drain-status";

/// The longest time that a drain or reboot waits for running Jobs.
pub const JOB_WAIT_SECONDS_MAX: u32 = 600;

/// What a client asks of a drain. Unknown fields are refused, because a later version may use one as a guard.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct DrainRequest {
    /// Any text that tells this request from an earlier one with the same options.
    pub id: String,
    /// Whether pods without a controller may be deleted.
    pub force: bool,
    /// Whether pods with an `emptyDir` on the disk may be deleted.
    pub delete_empty_dir_data: bool,
    /// Whether pods are deleted instead of evicted, which ignores disruption budgets.
    pub disable_eviction: bool,
    /// Whether local volumes are moved to other nodes first.
    pub move_volumes: bool,
    /// Replaces the `terminationGracePeriodSeconds` of each pod.
    pub grace_period_seconds: Option<u32>,
    /// A label selector. Pods that it does not match stay on the node.
    pub pod_selector: Option<String>,
    /// The drain stops waiting for a pod this many seconds after the pod should have terminated.
    pub skip_wait_for_delete_seconds: Option<u32>,
    /// How long the drain may take; 0 means no limit. Without it, the drain fails only when it stops making progress.
    pub timeout_seconds: Option<u64>,
    /// The method that the user was shown for each workload, by `DrainedWorkload::id`. The drain waits instead of
    /// falling back to a more harmful one. Without this field, it may fall back to any method.
    pub announced: Option<BTreeMap<String, MoveMethod>>,
}

/// How the pods of a workload leave a node, from the least harmful method to the most harmful one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MoveMethod {
    /// A pod is evicted when its replacement is available.
    StartFirst,
    /// A pod is evicted, and its replacement starts when it has exited.
    StopFirst,
    /// A pod is evicted although no other node can run a replacement.
    Stop,
}

/// What the drain controller has observed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainStatus {
    /// The text of the request that this status belongs to.
    pub request: String,
    pub started: Timestamp,
    pub state: DrainState,
    #[serde(default)]
    pub volumes: DrainedVolumes,
    #[serde(default)]
    pub workloads: Vec<WorkloadMove>,
    #[serde(default)]
    pub jobs: JobWait,
}

/// A drain's wait for running Jobs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobWait {
    pub phase: JobWaitPhase,
    /// The Jobs that the drain has waited for. If there are many, it lists only the first ones.
    pub awaited: Vec<DrainedWorkload>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobWaitPhase {
    /// No Job is in the way, but the drain would still wait for one.
    #[default]
    Possible,
    /// The drain moves neither pods nor volumes.
    Waiting,
    /// The time is up, or the drain has begun to stop workloads.
    Over,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "phase")]
pub enum DrainState {
    /// The leader is moving the local volumes. Pods without such volumes are moved afterwards.
    MovingVolumes,
    MovingPods,
    /// All pods have left, and the replacements that found a node are available.
    Drained,
    Failed {
        cause: DrainFailure,
        message: String,
        hint: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DrainFailure {
    /// The request cannot be carried out on this node, and no pod was touched.
    Refused,
    /// Nothing has changed for a long time.
    Stalled,
    TimedOut,
    VolumeMoveFailed,
}

/// What has happened to the local volumes of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainedVolumes {
    /// One sentence for each finished move.
    pub moved: Vec<String>,
    /// The latest report of the move that is in progress.
    pub progress: String,
}

/// The topmost built-in owner of a pod, its operator's object, or the pod itself if it has no controller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DrainedWorkload {
    pub namespace: String,
    pub name: String,
    pub kind: String,
    pub uid: String,
}

/// The progress of one workload. Nodes that are drained together have equal entries for a workload that they share.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadMove {
    pub workload: DrainedWorkload,
    pub method: MoveMethod,
    /// Whether its strategy and volumes allow a surge, which may still fail for lack of room. It is sent only for
    /// `Gate::ImpliedCapabilities`: `drain --surge` of 0.5.0 fails if such a workload would stop first.
    pub can_surge: bool,
    /// Why a less harmful method is not possible.
    pub reason: String,
    pub state: MoveState,
    /// The state as a predicate whose subject is the workload, such as "moves to n2 without downtime".
    pub message: String,
    /// When the drain found the workload. Pods that are newer are replacements.
    pub since: Timestamp,
    /// When the move last made progress.
    pub progressed: Timestamp,
    /// How many of its pods had a node when the drain found it.
    pub placed_before: usize,
    /// How many of those pods have been ready.
    pub ready_before: usize,
    /// How many of its pods are still on the nodes that are being drained.
    pub remaining: usize,
    /// How many replacements have found no node.
    pub stranded: usize,
    pub refusal: Option<MoveRefusal>,
    /// Whether the drain has evicted any of its pods. A Job's pod may also leave by ending.
    #[serde(default)]
    pub is_evicted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    /// Other workloads are moved first.
    Queued,
    /// Its pods are starting or terminating, or are waiting for room.
    Waiting,
    /// An eviction is refused, and only a person can change that.
    Blocked,
    /// It has moved without downtime.
    Moved,
    /// Its pods stopped, and then started on other nodes.
    Restarted,
    /// It runs with fewer replicas until the node is back.
    Reduced,
    /// It does not run until the node is back.
    Down,
    /// It has ended, and nothing will start it again.
    Lost,
    /// What follows depends on a program outside the control plane, such as an operator.
    Unknown,
}

/// The latest refusal of a write to one of the workload's pods.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoveRefusal {
    pub message: String,
    pub at: Timestamp,
    /// How many writes in a row were refused.
    pub count: u32,
}

/// What the eviction of a pod destroys. A request has to allow each kind of loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionLoss {
    /// The pod has no controller that would recreate it.
    Pod,
    /// The pod has an `emptyDir` on the disk. One in memory is not meant to keep data.
    EmptyDirData,
}

impl DrainRequest {
    /// The merge patch of a Node that cordons it and starts this drain.
    pub fn to_patch(&self) -> Value {
        json!({
            "metadata": {"annotations": {REQUEST_ANNOTATION: json!(self).to_string()}},
            "spec": {"unschedulable": true},
        })
    }

    /// How long the drain may wait for Jobs. Half of a timeout is left for moving the pods.
    pub fn job_wait_seconds(&self) -> u32 {
        let half = self.timeout_seconds.filter(|seconds| *seconds > 0).and_then(|it| u32::try_from(it / 2).ok());
        half.map_or(JOB_WAIT_SECONDS_MAX, |half| half.min(JOB_WAIT_SECONDS_MAX))
    }

    pub fn allows(&self, loss: EvictionLoss) -> bool {
        match loss {
            EvictionLoss::Pod => self.force,
            EvictionLoss::EmptyDirData => self.delete_empty_dir_data,
        }
    }
}

impl DrainStatus {
    /// The stored status of a node, which may belong to an earlier request.
    pub fn stored(node: &Meta) -> Option<DrainStatus> {
        serde_json::from_str(node.annotations.get(STATUS_ANNOTATION)?).ok()
    }

    /// The status of the node's current request. It is `None` until the controller has seen that request.
    pub fn current(node: &Meta) -> Option<DrainStatus> {
        let request = node.annotations.get(REQUEST_ANNOTATION)?;
        DrainStatus::stored(node).filter(|status| status.request == request)
    }

    /// The merge patch of a Node that stores this status.
    pub fn to_patch(&self) -> Value {
        json!({"metadata": {"annotations": {STATUS_ANNOTATION: json!(self).to_string()}}})
    }

    pub fn is_waiting_for_jobs(&self) -> bool {
        self.jobs.phase == JobWaitPhase::Waiting && !self.has_ended()
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.state, DrainState::Drained | DrainState::Failed { .. })
    }
}

/// Whether a node has a drain request that has neither succeeded nor failed.
pub fn is_in_progress(node: &Meta) -> bool {
    is_requested(node) && DrainStatus::current(node).is_none_or(|status| !status.has_ended())
}

/// Whether a node has a drain request, whatever has become of it.
pub fn is_requested(node: &Meta) -> bool {
    node.annotations.contains_key(REQUEST_ANNOTATION)
}

/// What a plan says about a Job that may run for so many seconds. `interruption` is its move in the forecast, if it has
/// one. A forecast cannot know when a Job ends, so its move is the case in which the time runs out.
pub fn describe_job_wait(seconds: u32, interruption: Option<&WorkloadMove>) -> String {
    let wait = format!("gets up to {} to finish first", format_seconds(seconds.into()));
    match interruption.filter(|entry| entry.is_finished() && entry.state != MoveState::Moved) {
        Some(entry) => format!("{wait}; otherwise it {}", entry.message),
        None => wait,
    }
}

impl DrainedWorkload {
    /// The key of the workload in `DrainRequest::announced`.
    pub fn id(&self) -> String {
        format!("{}/{}/{}", self.namespace, self.kind, self.name)
    }

    pub fn downtime(&self, effect: String) -> Hazard {
        Hazard::new(HazardKind::Downtime, format_args!("{}/{}", self.namespace, self.name), effect)
    }

    /// The hazard of a drain that stops the workload. A pod without a controller has none, because it needs `force`.
    pub fn drain_hazard(&self, outcome: &str) -> Option<Hazard> {
        (self.kind != "Pod").then(|| self.downtime(format!("stop {self}, which {outcome}")))
    }
}

impl fmt::Display for DrainedWorkload {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}/{}", self.kind.to_lowercase(), self.namespace, self.name)
    }
}

impl WorkloadMove {
    pub fn is_finished(&self) -> bool {
        !matches!(self.state, MoveState::Queued | MoveState::Waiting | MoveState::Blocked)
    }

    pub fn hazard(&self) -> Option<Hazard> {
        self.workload.drain_hazard(&self.message).filter(|_| self.is_outage())
    }

    /// Whether the workload stops for longer than a restart.
    pub fn is_outage(&self) -> bool {
        match self.state {
            MoveState::Down | MoveState::Lost => true,
            MoveState::Unknown => self.method == MoveMethod::Stop,
            _ => false,
        }
    }
}

impl EvictionLoss {
    pub const ALL: [EvictionLoss; 2] = [EvictionLoss::Pod, EvictionLoss::EmptyDirData];

    /// The flag of `copepod drain` that allows this loss.
    pub fn flag(self) -> &'static str {
        match self {
            EvictionLoss::Pod => "--force",
            EvictionLoss::EmptyDirData => "--delete-emptydir-data",
        }
    }

    /// A sentence that lists those of the pods that would suffer this loss, or `None` if none would.
    pub fn describe<'a>(self, pods: impl IntoIterator<Item = &'a Value>) -> Option<String> {
        let mut names = Vec::new();
        for pod in pods.into_iter().filter(|pod| self.affects(pod)) {
            let namespace = pod["metadata"]["namespace"].as_str().unwrap_or_default();
            let name = pod["metadata"]["name"].as_str().unwrap_or_default();
            names.push(format!("{namespace}/{name}"));
        }
        if names.is_empty() {
            return None;
        }

        let consequence = match self {
            EvictionLoss::Pod => "have no controller to recreate them",
            EvictionLoss::EmptyDirData => "would lose the data in their emptyDir volumes",
        };
        Some(format!("these pods {consequence}: {}", names.join(", ")))
    }

    fn affects(self, pod: &Value) -> bool {
        match self {
            EvictionLoss::Pod => {
                let mut owners = pod["metadata"]["ownerReferences"].as_array().into_iter().flatten();
                !owners.any(|owner| owner["controller"] == true)
            }
            EvictionLoss::EmptyDirData => {
                let mut volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
                volumes.any(|volume| volume["emptyDir"].is_object() && volume["emptyDir"]["medium"] != "Memory")
            }
        }
    }
}
