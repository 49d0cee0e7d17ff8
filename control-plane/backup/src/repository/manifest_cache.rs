//! Keeps the older manifests of a remote repository on the local disk. Retention needs all of them after every backup, and
//! a schedule that runs every five minutes has almost a thousand.
//!
//! The store's listing always decides which backups exist. The cache has manifests as they are sealed, and any failure of
//! it only costs a download. Entries expire, so that a manifest that has become corrupt in the store is noticed.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use copepod_base::{create_directories, lock};

use super::{BACKUPS, BackupManifest, BackupRepository, sha256};
use crate::hex;

/// So many of the newest manifests are always downloaded, because retention deletes older backups in favour of them.
pub(super) const UNCACHED_MANIFESTS: usize = 16;

pub(super) const MANIFEST_LIFETIME: Duration = Duration::from_hours(24);

/// Returns the directory for manifests within that of the cache.
pub(super) fn manifest_directory(cache: &Path) -> PathBuf {
    cache.join("manifests")
}

impl BackupRepository {
    /// Reads a manifest that is listed with this size from the cache, or else from the store into the cache.
    pub(super) fn cached_manifest(&self, id: &str, size: u64) -> io::Result<BackupManifest> {
        let is_in_memory = lock(&self.manifests).contains_key(id);
        let Some(cache) = self.cache.as_ref().filter(|_| !is_in_memory) else { return self.manifest(id) };
        let directory = manifest_directory(cache);
        let path = directory.join(format!("{}-{id}", hex(&sha256(&self.keys.header)[..8])));

        if let Ok(sealed) = fs::read(&path)
            && sealed.len() as u64 == size
            && let Ok(manifest) = self.open_manifest(id, &sealed)
        {
            return Ok(manifest);
        }

        let sealed = self.store.get(&format!("{BACKUPS}/{id}"), None)?;
        let manifest = self.open_manifest(id, &sealed)?;

        // The id of a trimmed backup is not random, and may be used again for other claims.
        if !manifest.is_trimmed {
            let _ = create_directories(&directory, 0o700).and_then(|()| fs::write(&path, sealed));
        }
        Ok(manifest)
    }
}
