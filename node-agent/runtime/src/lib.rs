//! Container runtimes: the embedded one, and a client for CRI sockets.
//!
//! A sandbox is a set of namespaces that the containers of a pod share. A container is a process in it with its own
//! root directory, limits and privileges. The embedded runtime needs no daemon: a small shim per pod holds what must
//! outlive the agent (exit codes, output, the namespaces), and everything else is on disk below the run directory. The
//! CRI client uses a runtime that is already on the machine. Both implement `RuntimeBackend`.

pub mod cri;
mod devices;
pub mod embedded;
mod oci;
pub mod shim;
mod signal;
mod signal_handlers;

pub use copepod_interfaces::runtime::*;
use copepod_linux::{cgroup, user_namespace};
pub use cri::{CriAuthConfig, CriClient, CriImage, ImageConfig};
pub use embedded::EmbeddedRuntime;
pub use oci::cdi::has_cdi_device;
pub use signal_handlers::handles_stop_signal;
