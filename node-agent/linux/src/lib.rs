//! What the agent and its runtimes read and set in the kernel: cgroups, mounts, security modules, user namespaces and socket
//! options.

pub mod app_armor;
pub mod cgroup;
pub mod cgroup_mount;
pub mod lsm;
pub mod overcommit;
pub mod server_connection;
pub mod stats;
pub mod tmpfs;
pub mod user_namespace;
