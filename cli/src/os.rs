//! Operating system interfaces: limits, signals, memory, systemd, and the host's name and address.

pub(crate) mod code_pages;
pub(crate) mod fd_limit;
pub(crate) mod host;
#[cfg(target_env = "gnu")]
pub(crate) mod name_service;
pub(crate) mod sd_notify;
pub(crate) mod sigpipe;
