//! Files that are written in advance, so that a container gets its lease on a full disk.
//!
//! Without a lease, garbage collection would delete the layers of a running container. A spare file is renamed into place
//! and overwritten, which needs no free block. It keeps its size, and becomes a spare again when its container ends.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use copepod_base::Durability;

use super::Store;

/// This many containers can run that were started on a full disk.
const N_SPARES: usize = 32;

/// A lease of an image with the most layers that overlayfs accepts by default fits into this.
const SPARE_BYTES: usize = 12 * 1024;

/// Creates the spares that are missing or that a power cut has left empty, as far as the disk has room.
pub(crate) fn refill(store: &Store) {
    for spare in spares(store).filter(|spare| !has_spare_size(spare)) {
        if fs::create_dir_all(directory(store)).is_err() {
            return;
        }

        // The file appears only when it is complete, because another container may take it at once.
        if let Err(error) = store.write_file(&spare, &[b' '; SPARE_BYTES], Durability::Processes) {
            tracing::debug!(%error, "failed to write a spare lease");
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
    if has_spare_size(lease)
        && let Some(vacant) = spares(store).find(|spare| !spare.exists())
        && let Err(error) = fs::rename(lease, vacant)
    {
        tracing::debug!(%error, "failed to keep a lease as a spare");
    }
}

fn has_spare_size(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.len() == SPARE_BYTES as u64)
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

    #[test]
    fn a_spare_that_a_power_cut_has_left_empty_is_written_again() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        refill(&store);
        let spare = spares(&store).next().unwrap();
        fs::write(&spare, "").unwrap();

        refill(&store);
        assert_eq!(fs::read(&spare).unwrap().len(), SPARE_BYTES);
    }
}
