//! Operating system interfaces: processes, limits, signals, memory, systemd, and the host's name and address.

pub(crate) mod browser;
pub(crate) mod code_pages;
pub(crate) mod fd_limit;
pub(crate) mod host;
#[cfg(target_env = "gnu")]
pub(crate) mod name_service;
pub(crate) mod node_cleanup;
pub(crate) mod process;
pub(crate) mod sd_notify;
pub(crate) mod sigpipe;
pub(crate) mod stderr_log;

use std::path::Path;

use copepod_base::{Durability, replace_file, task};
use tokio_util::sync::CancellationToken;

use crate::error::{CliResult, ErrorContext};

pub const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";

pub fn write_private(path: &Path, content: &[u8]) -> CliResult {
    replace_file(path, content, Durability::PowerCuts).context(path.display())
}

/// A token that is cancelled on SIGTERM or SIGINT.
pub fn stop_on_signal() -> CancellationToken {
    use tokio::signal::unix::{SignalKind, signal};
    let stop = CancellationToken::new();
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let stop = stop.clone();
        if let Ok(mut signals) = signal(kind) {
            task::essential_until_done("stop signal", async move {
                signals.recv().await;
                stop.cancel();
            });
        }
    }
    stop
}
