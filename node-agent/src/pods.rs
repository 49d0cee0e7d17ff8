//! The life of a pod on this node: its admission, its worker, and everything that its containers get.

pub(crate) mod admission;
pub(crate) mod backup_hooks;
pub(crate) mod compose;
pub(crate) mod container;
pub(crate) mod device_plugins;
pub(crate) mod etc_files;
pub(crate) mod executor;
mod former_writers;
pub(crate) mod host_ports;
pub(crate) mod local_volumes;
pub(crate) mod probes_and_hooks;
pub(crate) mod security_context;
pub(crate) mod service_account_tokens;
pub(crate) mod start_limiter;
pub(crate) mod static_pods;
pub(crate) mod worker;
