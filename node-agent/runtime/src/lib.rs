//! Container runtimes: the embedded one, and a client for CRI sockets.
//!
//! A sandbox is a set of namespaces that the containers of a pod share. A container is a process in it with its own
//! root directory, limits and privileges. The embedded runtime needs no daemon: a small shim per pod holds what must
//! outlive the agent (exit codes, output, the namespaces), and everything else is on disk below the run directory. The
//! CRI client uses a runtime that is already on the machine. Both implement `RuntimeBackend`.

mod backend;
pub mod cgroup;
pub mod cri;
mod devices;
pub mod embedded;
pub mod host;
mod oci;
mod process;
pub mod shim;
mod signal;
mod spec;
pub mod stats;
pub mod user_namespace;

pub use backend::{RuntimeBackend, SandboxNetwork};
pub use cri::{CriAuthConfig, CriClient, CriImage, ImageConfig};
pub use embedded::EmbeddedRuntime;
pub use process::{AttachedProcess, BoxedReader, BoxedWriter, StdioOptions, TerminalSize};
pub use spec::{
    AppArmor, Capabilities, Cgroup, ContainerSpec, ContainerState, DeviceFile, ExecOutput, Exit, HostPort, Mount,
    PodRef, Propagation, Resources, RuntimeError, SandboxSpec, SandboxState, Seccomp, Selinux, StartError, State,
    Usage, UserAsked, UserIds,
};
