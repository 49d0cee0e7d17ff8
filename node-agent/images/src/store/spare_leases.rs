//! Files that are written in advance, so that a container gets its lease on a full disk.
//!
//! Without a lease, garbage collection would delete the layers of a running container. A spare file is renamed into place
//! and overwritten, which needs no free block. It keeps its size, and becomes a spare again when its container ends.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use super::Store;

/// This many containers can run that were started on a full disk.
const N_SPARES: usize = 32;

/// A lease of an image with the most layers that overlayfs accepts by default fits into this.
const SPARE_BYTES: usize = 12 * 1024;

/// Creates the missing spares, as far as the disk has room.
pub(crate) fn refill(store: &Store) {
    for spare in spares(store).filter(|spare| !spare.exists()) {
        let created = fs::create_dir_all(directory(store)).and_then(|()| File::create_new(&spare));
        let Ok(mut file) = created else { return };
        if let Err(error) = file.write_all(&[b' '; SPARE_BYTES]) {
            tracing::debug!(%error, "failed to write a spare lease");
            let _ = fs::remove_file(&spare);
            return;
        }
    }
}

/// Makes a spare the lease at `path`. The caller holds the store's shared lock, so no collection sees it half written.
pub(crate) fn write(store: &Store, path: &Path, json: &[u8]) -> io::Result<()> {
    if !spares(store).any(|spare| fs::rename(spare, path).is_ok()) {
        return Err(io::ErrorKind::StorageFull.into());
    }

    let mut padded = json.to_vec();
    padded.resize(json.len().max(SPARE_BYTES), b' ');
    File::options().write(true).open(path)?.write_all_at(&padded, 0)
}

/// Makes a lease a spare again if it was one, and if one is missing.
pub(crate) fn recycle(store: &Store, lease: &Path) {
    if fs::metadata(lease).is_ok_and(|metadata| metadata.len() == SPARE_BYTES as u64)
        && let Some(vacant) = spares(store).find(|spare| !spare.exists())
        && let Err(error) = fs::rename(lease, vacant)
    {
        tracing::debug!(%error, "failed to keep a lease as a spare");
    }
}

fn directory(store: &Store) -> PathBuf {
    store.dir().join("spare-leases")
}

fn spares(store: &Store) -> impl Iterator<Item = PathBuf> {
    let directory = directory(store);
    (0..N_SPARES).map(move |number| directory.join(number.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_keeps_restarting_does_not_use_up_the_spares() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        let lease = directory.path().join("leases/a");
        assert_eq!(write(&store, &lease, b"[]").unwrap_err().kind(), io::ErrorKind::StorageFull);

        refill(&store);
        for length in (0..2 * N_SPARES).rev() {
            let content = vec![1; length];
            write(&store, &lease, &serde_json::to_vec(&content).unwrap()).unwrap();
            assert_eq!(serde_json::from_slice::<Vec<u8>>(&fs::read(&lease).unwrap()).unwrap(), content);
            recycle(&store, &lease);
        }
    }
}
