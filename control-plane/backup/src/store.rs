//! Where the files of a repository are: in a directory, or in a bucket of an S3-compatible store.

mod directory;
mod s3;
mod signature;

use std::{io, ops::Range};

pub use directory::DirectoryStore;
pub use s3::S3Store;

/// No file of a repository is larger, so nothing larger is read.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// Is told why a request is about to be retried, and returns whether it should be.
type RetryObserver = Box<dyn Fn(&io::Error) -> bool + Send + Sync>;

/// Files by name, such as `packs/0f3a…`. Each appears whole or not at all, and is seen by all from then on.
pub trait BackupStore: Send + Sync {
    /// Returns when the file is durable. The name must be new, because a locked bucket overwrites nothing.
    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()>;
    /// Leaves an existing file as it is. Of concurrent writers one wins; each reads the file to learn which.
    fn put_if_absent(&self, name: &str, bytes: Vec<u8>) -> io::Result<()>;
    /// Fails with `NotFound` if there is no such file.
    fn get(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Vec<u8>>;
    /// The names in a folder, without the folder's, each with its size.
    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>>;
    /// A file that is not there is no error. Fails with `ResourceBusy` if the store says that the file is locked.
    fn delete(&self, name: &str) -> io::Result<()>;
    /// Whether reading is slow or costly enough for a local cache.
    fn is_remote(&self) -> bool {
        false
    }
    /// Whether a deletion has shown that the store keeps deleted files as older versions.
    fn is_versioned(&self) -> bool {
        false
    }
    /// Recovers the deleted files whose names begin with `start`, and returns their number.
    fn undelete(&self, _start: &str) -> io::Result<usize> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "only a versioned S3 bucket keeps deleted objects"))
    }
    /// Sets the observer for retries during an outage. Only the first call has an effect.
    fn watch_retries(&self, _observer: RetryObserver) {}
    /// Returns a number that grows whenever the store is unreachable for some seconds.
    fn n_outages(&self) -> usize {
        0
    }
}

/// Turns `NotFound` into `None`.
pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Whether a lock or a missing permission has prevented a change.
pub(crate) fn is_protected(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::PermissionDenied)
}
