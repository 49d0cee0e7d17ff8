//! Opens the repository that a directory or an `s3://` address names.

use std::{io, sync::Arc};

use copepod_api::backups::{RepositoryAccess, S3_SCHEME};
use tokio::runtime::Handle;

use crate::{BackupRepository, BackupStore, DirectoryStore, S3Store};

/// Where a repository is, with what opens it.
pub struct BackupDestination<'a> {
    pub place: &'a str,
    pub access: &'a RepositoryAccess,
    pub runtime: Handle,
}

impl BackupDestination<'_> {
    /// Fails with `NotFound` if there is no repository.
    pub fn open(&self) -> io::Result<BackupRepository> {
        BackupRepository::open(self.store()?, self.access.password.as_deref())
    }

    pub fn open_or_create(&self) -> io::Result<BackupRepository> {
        BackupRepository::open_or_create(self.store()?, self.access.password.as_deref())
    }

    /// Opens the repository as a backup would, but writes nothing. Returns `None` if a backup would create it.
    pub fn inspect(&self) -> io::Result<Option<BackupRepository>> {
        let store = self.store()?;
        // Somebody is waiting for the answer.
        store.watch_retries(Box::new(|_| false));

        BackupRepository::find(store, self.access.password.as_deref())
    }

    /// Recovers the deleted objects that a versioned bucket still has, and returns their number.
    pub fn undelete(&self) -> io::Result<usize> {
        BackupRepository::undelete(&*self.store()?)
    }

    fn store(&self) -> io::Result<Arc<dyn BackupStore>> {
        let Some(location) = self.place.strip_prefix(S3_SCHEME) else {
            return Ok(Arc::new(DirectoryStore(self.place.into())));
        };
        let settings = self.access.s3.clone().ok_or_else(|| io::Error::other("the S3 endpoint is missing"))?;
        Ok(Arc::new(S3Store::new(location, settings, self.runtime.clone())?))
    }
}
