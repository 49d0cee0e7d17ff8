//! What the client needs of the operating system. Only this module may differ between Linux, macOS and Windows.
//!
//! `unix.rs` and `windows.rs` have the same functions. macOS shares the Unix ones, so that little is its own.

pub mod browser;
pub(crate) mod checkout;
#[cfg(unix)]
pub mod fd_limit;
pub mod file_lock;
pub(crate) mod git_command;
pub mod limited_input;
pub mod paths;
#[cfg(unix)]
mod sigpipe;
pub(crate) mod sockets;
#[cfg(target_os = "linux")]
mod sudo;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::{
    io::Write,
    path::{Path, PathBuf},
};

use copepod_base::{AtomicFile, Durability};

#[cfg(target_os = "linux")]
pub use self::sudo::{as_caller, sudo_user};
pub use self::system::{
    RawMode, allow_many_connections, canonical, change_time, create_directory, editor_command, file_mode, file_owner,
    home_directory, host_name, is_foreign_to_root, prepare_process, print_on_interrupt, read_at, read_input,
    redirected_input, replace_process, restore_access, set_file_mode, stop_on_signal, stream_output, system_zone,
    user_id, window_changes,
};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;
use crate::error::{CliResult, ErrorContext};

/// Returns the columns and rows of the terminal on standard output, standard error or standard input, in that order.
pub fn terminal_size() -> Option<(u16, u16)> {
    terminal_size::terminal_size().map(|(columns, rows)| (columns.0, rows.0))
}

/// Whether this system can have a server, a node or a local cluster.
pub const RUNS_CLUSTERS: bool = cfg!(target_os = "linux");

pub const NULL_DEVICE: &str = if cfg!(windows) { "NUL" } else { "/dev/null" };

pub const DEFAULT_EDITOR: &str = if cfg!(windows) { "notepad" } else { "vi" };

/// Returns a directory in the user's cache, or `None` if root would leave its files in the home of another user.
pub fn cache_directory(name: &str) -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let caches = configured.or_else(|| Some(home_directory()?.join(".cache")))?;
    Some(caches.join("copepod").join(name)).filter(|directory| !is_foreign_to_root(directory))
}

/// Only local clusters need sudo, and these systems have none.
#[cfg(not(target_os = "linux"))]
pub fn sudo_user() -> Option<String> {
    None
}

#[cfg(not(target_os = "linux"))]
pub fn as_caller<T: Send>(work: impl FnOnce(Option<PathBuf>) -> CliResult<T> + Send) -> CliResult<T> {
    work(home_directory())
}

/// Several commands may write one file at once, so each has a temporary name of its own.
pub fn write_private(path: &Path, content: &[u8]) -> CliResult {
    let write = || {
        let create = |temporary: &Path| AtomicFile::create_via(path, temporary, 0o600);
        let (mut file, _name) = tempfile::Builder::new().make_in(path.with_file_name(""), create)?.into_parts();
        file.write_all(content)?;
        file.commit(Durability::PowerCuts)
    };
    write().context(path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_may_write_one_file_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kubeconfig");
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| (0..10).for_each(|_| assert!(write_private(&path, b"whole").is_ok())));
            }
        });
        assert_eq!(std::fs::read(&path).unwrap(), b"whole");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
