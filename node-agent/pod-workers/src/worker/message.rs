//! The messages to a worker.

use std::sync::Arc;

use copepod_api::{Timestamp, listening_ports::ListeningPorts};
use copepod_interfaces::{ContainerImageConfig, Exit, PullError};
use copepod_pods::{
    ActionKey, ImageDownload, PodFailure, ProbeKind, RunResources, RunSetup, site_check::SiteComparison,
};
use copepod_volumes::{PreparedVolumes, VolumeError};
use k8s_openapi::api::core::v1::Pod;

use crate::{launcher::ContainerLaunchError, probes_and_hooks::ContainerProbeResult};

/// An event for a worker.
pub(crate) enum WorkerMessage {
    /// The pod's object is new or has changed.
    Pod(Arc<Pod>),
    /// The control plane no longer knows the pod, or has assigned it to another node.
    Vanished,
    /// Another copy of its volume may be in use, so it gets no time to acknowledge more writes.
    Superseded,
    /// A server has sent this node's assignments, so a pod that is still wanted may start.
    Confirmed,
    /// No node sends traffic to the pod any more.
    Released,
    /// A config map or secret has changed that the pod may use, or its image was repaired.
    Configuration,
    /// A token in a volume of the pod is due for renewal, or a CSI driver may have something to do.
    RefreshVolumes,
    Evict(Box<PodEviction>),
    /// The machine shuts down, and containers have this many seconds to end.
    NodeShutdown(i64),
    Done(ActionKey, Box<PodActionOutcome>),
    /// The progress of the pull for this container.
    Downloaded(String, ImageDownload),
    /// The ports on which the pod listens, or `None` if they cannot be seen.
    Listening(Option<ListeningPorts>),
    /// The preparation of a volume takes too long. Its action is still running.
    VolumeStalled(Box<VolumeError>),
    Exited(Box<ContainerExitReport>),
    /// The sandbox with this id has ended by itself.
    SandboxLost(String),
    /// An action may be tried again.
    RetryDue(ActionKey),
    /// An action, or the wait for a container, has panicked.
    TaskPanicked,
}

/// The queue allocates room for 32 messages at once.
const _: () = assert!(size_of::<WorkerMessage>() <= 64);

/// An eviction: the pod ends and does not run again.
pub struct PodEviction {
    pub verdict: PodFailure,
    /// The grace period, if it is shorter than the pod's own.
    pub grace_seconds: Option<i64>,
    /// The pod did not fail by itself, which controllers must be able to see.
    pub is_disruption: bool,
}

/// A run that has ended.
pub struct ContainerExitReport {
    pub container: String,
    pub id: String,
    pub exit: Exit,
    pub message: String,
}

/// The outcome of an action.
pub enum PodActionOutcome {
    Volumes(Result<PreparedVolumes, VolumeError>),
    Sandbox {
        attempt: u32,
        ips: Result<Vec<String>, String>,
    },
    SandboxRemoved(Result<(), String>),
    SandboxStopped(Result<(), String>),
    TornDown(Result<(), String>),
    Image {
        container: String,
        attempt: u32,
        /// Whether the registry had to be asked.
        ask: bool,
        /// `None` if the pull was cancelled.
        image: Option<Result<ContainerImageConfig, PullError>>,
    },
    Started {
        container: String,
        attempt: u32,
        id: String,
        resources: RunResources,
        started: Result<(Timestamp, RunSetup), ContainerLaunchError>,
    },
    Resized {
        container: String,
        id: String,
        resources: RunResources,
        done: Result<(), String>,
    },
    PostStart {
        container: String,
        id: String,
        done: Result<(), String>,
    },
    PreStop {
        container: String,
        done: Result<(), String>,
    },
    Stopped {
        container: String,
        done: Result<(), String>,
    },
    Probed {
        container: String,
        kind: ProbeKind,
        id: String,
        answer: ContainerProbeResult,
        /// Present if the port is open, and the check of the site has yet to pass.
        site: Option<SiteComparison>,
    },
    Nothing,
}
