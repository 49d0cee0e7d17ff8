//! Small mechanisms that servers, agents and the command line share.

mod absent_files;
pub mod addresses;
mod atomic_file;
mod beat;
mod clock_watch;
pub mod disk;
mod disk_free_thread;
pub mod log_level;
pub mod machine_report;
#[cfg(target_os = "linux")]
pub mod mounts;
mod mutex;
pub mod os;
#[cfg(target_os = "linux")]
pub mod removal;
pub mod task;
#[cfg(target_os = "linux")]
pub mod tcp;

pub use absent_files::{entries_if_exists, remove_if_exists};
pub use atomic_file::{AtomicFile, Durability, create_directories, replace_file, sync_parent};
pub use beat::next_beat;
pub use clock_watch::ClockWatch;
pub use disk_free_thread::DiskFreeThread;
pub use mutex::lock;
