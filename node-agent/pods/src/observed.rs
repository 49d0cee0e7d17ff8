//! What the agent observed of a pod on this machine, and the outcomes of its actions.
//!
//! The agent fills this in from the runtime (also after its own restart) and from the outcomes of actions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use copepod_api::{
    compose::tasks::ServiceRestart,
    listening_ports::ListeningPorts,
    pod::{
        obstacles::{PullFailureKind, StartObstacle},
        resource_requests::ResourceAmounts,
    },
    time::{SignedDuration, Timestamp},
};
use k8s_openapi::api::core::v1::{
    Container, ContainerStatus, ContainerUser, Pod, PodStatus, ResourceRequirements, VolumeMountStatus,
};

use crate::{
    ActionKey,
    action::PodFailure,
    probe::{ProbeKind, ProbeRecord},
    site_check::SiteCheck,
    spec,
};

#[derive(Clone, Debug, Default)]
pub struct ObservedPod {
    /// When this agent accepted the pod; `startTime` in the status.
    pub accepted_at: Option<Timestamp>,
    pub host_ips: Vec<String>,
    pub volumes: VolumeSetup,
    pub sandbox: ObservedSandbox,
    /// All containers by name, with init containers. Boxed, because a map allocates room for eleven values when it has
    /// one.
    pub containers: BTreeMap<String, Box<ObservedContainer>>,
    /// The host port that this pod needs and another pod has.
    pub port_conflict: Option<String>,
    /// The ports on which the pod listens, if they are watched.
    pub listening_ports: Option<ListeningPorts>,
    /// Why the node rejects a pod that has not started.
    pub refused: Option<PodFailure>,
    /// The pod failed as a whole.
    pub verdict: Option<PodFailure>,
    /// The pod was evicted or preempted and did not fail by itself (`DisruptionTarget`).
    pub is_disrupted: bool,
    /// An upper bound of the grace period: the machine shuts down, or is short of something.
    pub grace_seconds_max: Option<i64>,
    /// How much of the deletion's grace period was used before this agent started. `None` until the period begins.
    pub grace_seconds_used: Option<i64>,
    /// The node's upper limit of the restart back-off, if it has one of its own.
    pub restart_wait_max: Option<Duration>,
    /// Since when the machine has been shutting down. The pod stays assigned, and runs again after the reboot.
    pub shutdown_since: Option<Timestamp>,
    /// Since when the pod has been terminating.
    pub terminating_since: Option<Timestamp>,
    /// The control plane confirmed that no node sends traffic to the pod any more.
    pub released: bool,
    /// The pod is from the journal, and does not start until a server says that it is still this node's.
    pub is_unconfirmed: bool,
    /// Running actions.
    pub busy: BTreeSet<ActionKey>,
    /// Nothing of the pod is left on this machine.
    pub gone: bool,
    /// The resources that the machine has for the pod. Only looked up for a resize.
    pub headroom: Option<NodeHeadroom>,
    /// The status that was reported last: unchanged conditions keep their transition times.
    pub reported: Option<Arc<PodStatus>>,
    /// The last status that an earlier agent reported, until this one has reported. The pod's own status may be older.
    pub previous_status: Option<Box<PodStatus>>,
}

/// The state of the pod's volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum VolumeSetup {
    #[default]
    Pending,
    Done,
    Failed(AttemptFailure),
}

/// A failed attempt that may be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttemptFailure {
    /// As in Kubernetes: `ErrImagePull`, `CreateContainerConfigError`.
    pub reason: String,
    pub message: String,
    /// The time of the last failure.
    pub at: Timestamp,
    /// The number of failures in a row.
    pub count: u32,
    /// A retry is useless until the pod's spec changes.
    pub is_permanent: bool,
    /// The kind of a failed pull or volume, which the status reports as a condition.
    pub obstacle: Option<StartObstacle>,
}

impl AttemptFailure {
    /// The record after one more failure; the count continues from `before`.
    pub fn again(before: Option<&AttemptFailure>, reason: &str, message: String, at: Timestamp) -> AttemptFailure {
        let count = before.map_or(0, |failure| failure.count).saturating_add(1);
        AttemptFailure { reason: reason.into(), message, at, count, is_permanent: false, obstacle: None }
    }

    /// The same for a pull.
    pub fn of_pull(
        before: Option<&AttemptFailure>,
        kind: PullFailureKind,
        message: String,
        at: Timestamp,
    ) -> AttemptFailure {
        AttemptFailure {
            is_permanent: kind == PullFailureKind::InvalidName,
            obstacle: Some(StartObstacle::Image(kind)),
            ..AttemptFailure::again(before, kind.waiting_reason(), message, at)
        }
    }
}

impl VolumeSetup {
    pub fn failure(&self) -> Option<&AttemptFailure> {
        match self {
            VolumeSetup::Failed(failure) => Some(failure),
            _ => None,
        }
    }
}

/// The pod's namespaces, network and cgroup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ObservedSandbox {
    #[default]
    Absent,
    Ready {
        attempt: u32,
        ips: Vec<String>,
    },
    /// It existed and is unusable, for example because the machine was rebooted.
    Broken {
        attempt: u32,
    },
    Failed {
        attempt: u32,
        failure: AttemptFailure,
    },
    /// Released after the pod ended. The status still needs the addresses.
    Stopped {
        ips: Vec<String>,
    },
}

impl ObservedSandbox {
    pub fn ips(&self) -> &[String] {
        match self {
            ObservedSandbox::Ready { ips, .. } | ObservedSandbox::Stopped { ips } => ips,
            _ => &[],
        }
    }
}

/// One container with all its runs.
#[derive(Clone, Debug, Default)]
pub struct ObservedContainer {
    pub image: ObservedImage,
    /// The progress of a pull that has been going on for a while.
    pub download: Option<ImageDownload>,
    /// When the spec last named another image.
    pub image_changed_at: Option<Timestamp>,
    /// When a registry was last asked for the image.
    pub registry_checked_at: Option<Timestamp>,
    pub start_failure: Option<AttemptFailure>,
    /// Why the running container does not have the resources of its spec yet.
    pub resize_failure: Option<AttemptFailure>,
    /// The newest run, in whatever state.
    pub run: Option<ContainerRun>,
    /// What the newest run was given.
    pub setup: RunSetup,
    /// The newest run was in a former sandbox, so the effects of an init container are lost.
    pub is_of_former_sandbox: bool,
    /// The container restarts together with all others of the pod, whatever the state of its newest run.
    pub restarts_with_all: bool,
    /// How the run before the newest one ended.
    pub previous: Option<ContainerTermination>,
    /// The number of short runs in a row, which the back-off and the restart limit depend on.
    pub ends: u32,
    pub probes: BTreeMap<ProbeKind, ProbeRecord>,
    pub site_check: SiteCheck,
    pub stop: Option<StopRecord>,
    /// When the stop began that ended the newest run.
    pub stopped_since: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ObservedImage {
    #[default]
    Unknown,
    /// The image for this attempt is there; `id` is the digest.
    Ready {
        id: String,
        attempt: u32,
    },
    Failed(AttemptFailure),
}

/// How many bytes of an image are on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageDownload {
    pub bytes: u64,
    pub total: u64,
}

impl ImageDownload {
    pub fn percent(self) -> u128 {
        u128::from(self.bytes) * 100 / u128::from(self.total.max(1))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct ContainerRun {
    pub id: String,
    /// Zero for the first run. This is `restartCount` in the status.
    pub attempt: u32,
    /// The image as the spec named it when this run started. If the spec names another one, the container restarts.
    pub image: String,
    pub image_id: String,
    /// The resources that the container runs with.
    pub resources: RunResources,
    pub state: RunState,
    pub post_start: LifecycleHookState,
}

/// The requests and limits that a container was given.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RunResources {
    pub own: Option<ResourceRequirements>,
    /// Those of the pod as a whole. They are set with each container's, and stand in for limits that it lacks.
    pub pod: Option<Box<ResourceRequirements>>,
}

impl RunResources {
    pub fn wanted(pod: &Pod, container: &Container) -> RunResources {
        RunResources { own: container.resources.clone(), pod: spec::pod_resources(pod).cloned().map(Box::new) }
    }

    /// As a former agent reported them. One that reported no `allocatedResources` did not report the pod's either.
    pub fn reported(pod: &Pod, status: Option<&PodStatus>, container: Option<&ContainerStatus>) -> RunResources {
        let status = status.filter(|status| status.allocated_resources.is_some());
        let whole = status.map_or(spec::pod_resources(pod), |status| status.resources.as_ref());
        RunResources { own: container.and_then(|known| known.resources.clone()), pod: whole.cloned().map(Box::new) }
    }
}

/// What the status says of a run, and the spec alone does not: it depends on image and machine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RunSetup {
    pub user: Option<ContainerUser>,
    pub volume_mounts: Option<Vec<VolumeMountStatus>>,
}

impl RunSetup {
    pub fn reported(status: &ContainerStatus) -> RunSetup {
        RunSetup { user: status.user.clone(), volume_mounts: status.volume_mounts.clone() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunState {
    Running { since: Timestamp },
    Ended(ContainerTermination),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LifecycleHookState {
    #[default]
    Pending,
    Done,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerTermination {
    pub container_id: String,
    pub exit_code: i32,
    pub signal: Option<i32>,
    /// `Completed`, `Error`, `OOMKilled`, `StartError`, `ContainerStatusUnknown`.
    pub reason: String,
    pub message: String,
    pub started_at: Option<Timestamp>,
    pub finished_at: Timestamp,
}

impl ContainerTermination {
    /// The reason that Kubernetes gives for an exit.
    pub fn reason_of(exit_code: i32, oom_killed: bool) -> &'static str {
        match (exit_code, oom_killed) {
            (_, true) => "OOMKilled",
            (0, false) => "Completed",
            _ => "Error",
        }
    }

    pub fn ran_for(&self) -> SignedDuration {
        self.started_at.map_or(SignedDuration::ZERO, |started| self.finished_at.duration_since(started))
    }
}

/// The progress of stopping a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopRecord {
    pub since: Timestamp,
    pub pre_stop: LifecycleHookState,
    /// The deadline that the runtime got with the stop signal.
    pub deadline: Option<Timestamp>,
}

impl ObservedContainer {
    pub fn running(&self) -> Option<(&ContainerRun, Timestamp)> {
        match &self.run {
            Some(run) => match run.state {
                RunState::Running { since } => Some((run, since)),
                RunState::Ended(_) => None,
            },
            None => None,
        }
    }

    pub fn ended(&self) -> Option<&ContainerTermination> {
        match &self.run {
            Some(ContainerRun { state: RunState::Ended(ended), .. }) => Some(ended),
            _ => None,
        }
    }

    /// The number of the next run.
    pub fn next_attempt(&self) -> u32 {
        self.run.as_ref().map_or(0, |run| run.attempt + 1)
    }

    /// A new run started: clears what was recorded for the one before.
    pub fn began(&mut self, run: ContainerRun) {
        if let Some(ContainerRun { state: RunState::Ended(ended), .. }) = self.run.take() {
            self.previous = Some(ended);
        }
        self.run = Some(run);
        self.is_of_former_sandbox = false;
        self.restarts_with_all = false;
        self.start_failure = None;
        self.resize_failure = None;
        self.stop = None;
        self.stopped_since = None;
        self.setup = RunSetup::default();
        self.probes.clear();
    }

    /// Whether the startup probe has passed and the postStart hook has finished.
    pub fn started(&self, container: &k8s_openapi::api::core::v1::Container) -> bool {
        let Some((run, _)) = self.running() else { return false };
        let hooked = spec::post_start(container).is_none() || run.post_start == LifecycleHookState::Done;
        hooked && (container.startup_probe.is_none() || self.passed(ProbeKind::Startup))
    }

    /// Whether the container is ready for traffic.
    pub fn ready(&self, container: &k8s_openapi::api::core::v1::Container) -> bool {
        self.started(container) && (container.readiness_probe.is_none() || self.passed(ProbeKind::Readiness))
    }

    fn passed(&self, kind: ProbeKind) -> bool {
        self.probes.get(&kind).and_then(|record| record.verdict) == Some(true)
    }
}

impl ObservedPod {
    /// The last reported status, of this agent or an earlier one.
    pub fn last_status(&self) -> Option<&PodStatus> {
        self.reported.as_deref().or(self.previous_status.as_deref())
    }

    /// The sandbox ended, and with it all containers in it.
    pub fn lose_sandbox(&mut self, attempt: u32) {
        self.sandbox = ObservedSandbox::Broken { attempt };
        self.containers.values_mut().for_each(|seen| seen.is_of_former_sandbox = true);
    }

    /// Everything has stopped, and all containers start over as in a new pod. Ephemeral containers do not.
    pub fn restart_all_containers(&mut self, pod: &Pod) {
        for (name, seen) in &mut self.containers {
            let is_own = spec::all_containers(pod).any(|container| container.name == *name);
            seen.restarts_with_all = is_own && seen.run.is_some();
        }
    }

    /// Configuration that the pod refers to has changed. Ends the waits that this may have cured.
    ///
    /// A container with a restart limit keeps its count of exits, because a reset would give it additional runs.
    pub fn reset_backoff(&mut self, pod: &Pod) {
        if matches!(self.volumes, VolumeSetup::Failed(_)) {
            self.volumes = VolumeSetup::Pending;
        }
        for (name, seen) in &mut self.containers {
            seen.start_failure = None;
            if !matches!(ServiceRestart::of(pod, name), ServiceRestart::OnFailure { retries: Some(_) }) {
                seen.ends = 0;
            }
            if matches!(&seen.image, ObservedImage::Failed(failure) if !failure.is_permanent) {
                seen.image = ObservedImage::Unknown;
            }
        }
    }

    /// Whether some container has a process, or is about to get one.
    pub fn any_running(&self) -> bool {
        let is_starting = self.busy.iter().any(|key| matches!(key, ActionKey::Start(_)));
        is_starting || self.containers.values().any(|seen| seen.running().is_some())
    }
}

/// The resources of the machine, and what other pods have reserved of them.
#[derive(Clone, Debug, Default)]
pub struct NodeHeadroom {
    pub allocatable: ResourceAmounts,
    pub taken: ResourceAmounts,
}

pub(crate) fn seen<'a>(observed: &'a ObservedPod, container: &Container) -> Option<&'a ObservedContainer> {
    observed.containers.get(&container.name).map(|seen| &**seen)
}
