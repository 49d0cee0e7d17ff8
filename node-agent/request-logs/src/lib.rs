//! The request logs of a node: the gateway writes them, the agent reads them, and both remove old files.
//!
//! The gateway writes each site's lines straight into that site's files. Nothing passes through the agent, so a request
//! costs it no time, and its restart can neither lose nor repeat a line. A file has one writer, also while one gateway
//! replaces another, and is never renamed. Each line starts with its time, in a fixed width:
//!
//! ```text
//! 2030-01-31T02:45:00.000000000Z status=200 ms=3 method=GET ...
//! 2030-01-31T02:45:01.000000000Z dropped=12
//! ```

mod directory;
mod names;
mod reader;
mod retention;
mod time;
mod writer;

use std::path::{Path, PathBuf};

pub use directory::RequestLogDirectory;
pub use reader::RequestLogReader;
pub use retention::enforce_limits;
pub use writer::{RequestLogWriter, SiteLog};

/// Returns the directory of a node's request logs.
pub fn dir(data_dir: &Path) -> PathBuf {
    data_dir.join("request-logs")
}

#[cfg(test)]
mod tests;
