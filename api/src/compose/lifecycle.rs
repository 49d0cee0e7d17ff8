//! How the containers of Compose services start, stop and are checked: health checks, tmpfs mounts, ulimits and the init process.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Followed by a container's name: its start period in seconds. Its readiness probe then never runs early, and runs
/// every `initialDelaySeconds` during the start period until it passes.
pub const START_PERIOD_ANNOTATION_PREFIX: &str = "start-period.compose.copepod.io/";

/// Followed by the name of an `emptyDir` in memory: `TmpfsOptions` as JSON. Each start of its container empties it.
pub const TMPFS_ANNOTATION_PREFIX: &str = "tmpfs.compose.copepod.io/";

/// The names of the containers, with commas, whose command runs as the child of an init process.
pub const INIT_ANNOTATION: &str = "compose.copepod.io/init";

/// The seconds after which a container of the pod is killed if its process does not handle the stop signal. Other
/// containers get the pod's grace period.
pub const UNHANDLED_STOP_ANNOTATION: &str = "compose.copepod.io/unhandled-stop-seconds";

/// Followed by a container's name: `Ulimits` as JSON. The node caps them at each start of the container.
pub const ULIMITS_ANNOTATION_PREFIX: &str = "ulimits.compose.copepod.io/";

/// Resource limits by their names in a Compose file, such as `nofile`.
pub type Ulimits = BTreeMap<String, Ulimit>;

/// A resource limit in the units of setrlimit(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    pub soft: u64,
    pub hard: u64,
}

impl Ulimit {
    pub const UNLIMITED: u64 = u64::MAX;

    /// Returns the hard limit that every container gets, unless the agent's is higher. An unknown name has none.
    pub fn default_hard(name: &str) -> Option<u64> {
        match name {
            "nofile" => Some(1 << 20),
            "memlock" => Some(8 << 20),
            "core" | "cpu" | "data" | "fsize" | "nproc" | "stack" => Some(Ulimit::UNLIMITED),
            "locks" | "msgqueue" | "nice" | "rss" | "rtprio" | "rttime" | "sigpending" => Some(0),
            _ => None,
        }
    }
}

/// The options of a tmpfs that an `emptyDir` has no field for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TmpfsOptions {
    pub exec: bool,
    pub uid: u32,
    pub gid: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
    /// The size as a share of the node's memory. A `sizeLimit` takes precedence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_percent: Option<u8>,
}

/// The parts of an image's configuration that an apply needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageMetadata {
    /// The paths of its `VOLUME`s, parents first.
    pub volumes: Vec<String>,
    pub health_check: Option<ImageHealthCheck>,
    /// The digest of the configuration. Agents of 0.5.0 report neither this nor the following fields.
    pub id: Option<String>,
    pub created: Option<crate::Timestamp>,
    /// In the spelling of the node label `kubernetes.io/arch`.
    pub architecture: Option<String>,
}

/// A `HEALTHCHECK` as images store it. Durations are in nanoseconds, and zero selects the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ImageHealthCheck {
    pub test: Option<Vec<String>>,
    pub interval: u64,
    pub timeout: u64,
    pub start_period: u64,
    pub start_interval: u64,
    pub retries: u32,
}
