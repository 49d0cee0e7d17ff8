//! Operating system interfaces: processes, limits, signals, memory, systemd, and the host's name and address.

pub(crate) mod descriptor_table;
pub(crate) mod heap;
pub(crate) mod host;
#[cfg(target_env = "gnu")]
pub(crate) mod name_service;
pub(crate) mod node_cleanup;
pub(crate) mod privileges;
pub(crate) mod process;
pub(crate) mod sd_notify;
pub(crate) mod stderr_log;

pub const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";
