//! Keeps the trees of large volumes on the local disk, so that an unchanged backup need not download them.
//!
//! The cache has the pieces as they are sealed, and any failure of it only costs a download. Restores never use it. An entry
//! expires even if it is in use, because otherwise nobody would notice that the store's copy has become corrupt.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use copepod_archive::PackRange;

use super::{
    BackupRepository,
    manifest_cache::{MANIFEST_LIFETIME, manifest_directory},
    sha256,
};
use crate::{BackupStore, DirectoryStore, SavedVolume, hex};

/// Smaller pieces are downloaded, and thus verified, by every backup.
const CACHED_BYTES_MIN: u32 = 64 << 10;

const LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// The cached pieces of one volume in one repository.
pub(super) struct TreeCache {
    store: DirectoryStore,
    /// The beginning of the names of its files.
    prefix: String,
}

impl BackupRepository {
    /// Caches trees and manifests in this directory, which several repositories may share.
    pub fn with_cache(self, directory: PathBuf) -> BackupRepository {
        remove_expired(&directory, LIFETIME);
        remove_expired(&manifest_directory(&directory), MANIFEST_LIFETIME);
        BackupRepository { cache: Some(directory).filter(|_| self.store.is_remote()), ..self }
    }

    pub(super) fn tree_cache(&self, volume: &SavedVolume) -> Option<TreeCache> {
        let store = DirectoryStore(self.cache.clone()?);
        Some(TreeCache { store, prefix: hex(&sha256(&[&self.keys.header, volume.uid.as_bytes()].concat())[..16]) })
    }
}

impl TreeCache {
    pub fn get(&self, range: &PackRange) -> Option<Vec<u8>> {
        self.store.get(&self.name(range), None).ok()
    }

    pub fn put(&self, range: &PackRange, sealed: &[u8]) {
        if range.length >= CACHED_BYTES_MIN {
            let _ = self.store.put(&self.name(range), sealed.to_vec());
        }
    }

    /// Deletes the volume's other pieces. The cache thus has at most the last tree, and the one that is being written.
    pub fn keep_only(&self, ranges: &[PackRange]) {
        let kept: Vec<String> = ranges.iter().map(|range| self.name(range)).collect();
        for (name, _) in self.store.list("").unwrap_or_default() {
            if name.starts_with(&self.prefix) && !kept.contains(&name) {
                let _ = self.store.delete(&name);
            }
        }
    }

    fn name(&self, range: &PackRange) -> String {
        format!("{}-{}-{}", self.prefix, hex(&range.pack), range.offset)
    }
}

fn remove_expired(directory: &Path, lifetime: Duration) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let written = entry.metadata().and_then(|file| file.modified());
        if written.is_ok_and(|written| !written.elapsed().is_ok_and(|age| age < lifetime)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}
