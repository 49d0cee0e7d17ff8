//! Small mechanisms that servers, agents and the command line share.

pub mod addresses;
mod atomic_file;
mod mutex;

pub use atomic_file::{AtomicFile, Durability, create_directories, replace_file, sync_parent};
pub use mutex::lock;
