//! The calls on files that differ between the systems that the client runs on. A mode is always that of Unix.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

pub use system::{create_dir_all, create_new};
pub(crate) use system::{rename_without_replacing, sync_directory};
