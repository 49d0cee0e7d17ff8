//! What the client needs of the operating system. Only this module may differ between Linux, macOS and Windows.
//!
//! `unix.rs` and `windows.rs` have the same functions. macOS shares the Unix ones, so that little is its own.

pub mod browser;
#[cfg(unix)]
pub mod fd_limit;
#[cfg(unix)]
mod sigpipe;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::path::Path;

use copepod_base::{Durability, replace_file};

pub use self::system::{
    RawMode, allow_many_connections, canonical, file_mode, home_directory, host_name, prepare_process, read_input,
    stop_on_signal, stream_output, system_zone, terminal_size, window_changes,
};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;
use crate::error::{CliResult, ErrorContext};

/// Whether this system can have a server, a node or a local cluster.
pub const RUNS_CLUSTERS: bool = cfg!(target_os = "linux");

pub fn write_private(path: &Path, content: &[u8]) -> CliResult {
    replace_file(path, content, Durability::PowerCuts).context(path.display())
}
