//! The protocol between agent and shim: one JSON value a line, and one request a connection. A response may carry
//! descriptors (SCM_RIGHTS, unix(7)).
//!
//! Shims outlive upgrades of the agent, so an agent also talks to shims of former versions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{CommandUser, ContainerState, ExecOutput, Exit, Mount, StartError, devices::DeviceRule};

#[derive(Debug, Serialize, Deserialize)]
pub enum ShimRequest {
    /// Create and start a container whose bundle is on disk. `state` is the container's record, which the shim writes
    /// to disk.
    Start {
        state: Box<ContainerState>,
        bundle: std::path::PathBuf,
        log_path: std::path::PathBuf,
        #[serde(default)]
        streams: ContainerStdio,
        #[serde(default)]
        rest: PostCreateSetup,
    },
    /// Answered when the container has ended.
    Wait {
        id: String,
    },
    Signal {
        id: String,
        signal: i32,
    },
    /// The same for signals without a name, which shims of former versions take for SIGKILL.
    RealTimeSignal {
        id: String,
        signal: i32,
    },
    /// Remove a container, and kill it first if it has not ended.
    Remove {
        id: String,
    },
    Exec {
        id: String,
        command: Vec<String>,
        timeout_milliseconds: u64,
    },
    /// Start a command with attached streams. Answered with `Opened`, which carries descriptors, and with `Ended` when
    /// the command has ended.
    Run {
        id: String,
        command: Vec<String>,
        stdin: bool,
        tty: bool,
    },
    /// Start a command like `Run`, as another user. This is no field of `Run`, because older shims would ignore that.
    RunAs {
        id: String,
        command: Vec<String>,
        stdin: bool,
        tty: bool,
        user: CommandUser,
    },
    /// Attach to the streams of a container's process. Answered like `Run`. When the client's input ends, it shuts down
    /// the connection for writing.
    Attach {
        id: String,
        stdin: bool,
    },
    /// Kill all containers, and exit.
    Shutdown,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum ShimResponse {
    Done,
    Started(Result<ContainerState, StartError>),
    Exited(Exit),
    Said(ExecOutput),
    /// Comes with one descriptor for each role, in this order.
    Opened(Vec<StdioRole>),
    Ended {
        code: i32,
    },
    Failed(String),
}

/// The role of a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StdioRole {
    Stdin,
    Stdout,
    Stderr,
    /// A terminal, for all three streams.
    Terminal,
    /// A terminal whose output comes through another descriptor: only for input and its size.
    Console,
}

/// The stdin settings of a container's process.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ContainerStdio {
    pub stdin: bool,
    /// Input ends when the first client with input disconnects.
    pub stdin_once: bool,
    /// The program starts when the first client attaches.
    #[serde(default)]
    pub awaits_attach: bool,
    pub tty: bool,
}

/// What the shim does because libcontainer does not, after the container is created and before its program runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PostCreateSetup {
    /// With cgroups of version 2, the devices that the container can use; `None` for all.
    pub devices: Option<Vec<DeviceRule>>,
    /// Limits of huge pages in bytes, by page size.
    #[serde(default)]
    pub huge_pages: BTreeMap<u64, u64>,
    /// The pod's own mount over `/dev`.
    pub dev: Option<DevMount>,
    /// The container's user, as a uid of the machine.
    #[serde(default)]
    pub user: u32,
    /// For a pod with a user namespace: the namespace, and the paths in the container that need idmapped mounts.
    #[serde(default)]
    pub users: Option<IdmappedMounts>,
    /// Whether the container may mount something for the machine.
    #[serde(default)]
    pub shares_mounts: bool,
    /// The command runs as the child of an init process.
    #[serde(default)]
    pub init: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IdmappedMounts {
    pub namespace: std::path::PathBuf,
    pub places: Vec<std::path::PathBuf>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DevMount {
    pub mount: Mount,
    /// Mounts below `/dev` that must be visible after the mount over it.
    pub kept: Vec<std::path::PathBuf>,
}
