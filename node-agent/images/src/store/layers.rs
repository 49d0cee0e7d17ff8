//! Unpacks each layer once for all images and agents.
//!
//! A layer is stored under the digest of its uncompressed archive, so one that came from two registries in two
//! compressions is unpacked once. It is unpacked into a temporary directory, which is renamed when it is complete.
//!
//! Unpacking does not wait for a sync: on a busy machine that takes longer than to download and unpack the layer, since
//! the disk writes everybody's data. Until the layer is synced, a file beside it names the boot in which it was
//! unpacked. After a reboot such a layer is unpacked again.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufRead},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use copepod_base::remove_if_exists;
use copepod_oci::{decompress, digest::HashingReader};
use nix::unistd::syncfs;

use crate::{
    ImageError, Layer, Store,
    layer::{implied_directories, read_ahead::read_ahead, remove_tree, unpack::unpack},
    store::{free_space::GuardedArchive, garbage_collection::this_boot},
};

/// A file beside a layer that may not be on the disk yet. It holds the boot id under which the layer was unpacked.
const UNSYNCED: &str = "unsynced";

/// In that file in place of a boot id: the layer differs from its archive.
const DAMAGED: &str = "damaged";

pub(crate) fn unpack_once(store: &Store, layer: &Layer) -> Result<(), ImageError> {
    unpack_if_missing(store, layer).map(drop)
}

/// Also makes sure that a layer which is there already is what the blob unpacks to.
pub(crate) fn unpack_or_check(store: &Store, layer: &Layer) -> Result<(), ImageError> {
    match unpack_if_missing(store, layer)? {
        true => Ok(()),
        false => read_verified(store, layer, |_| Ok(())),
    }
}

/// Returns whether it was missing.
fn unpack_if_missing(store: &Store, layer: &Layer) -> Result<bool, ImageError> {
    let dir = store.layer_dir(&layer.diff_id);
    if is_whole(&dir)? {
        return Ok(false);
    }
    let _lock = store.lock_content("layer", &layer.diff_id)?;
    if is_whole(&dir)? {
        return Ok(false);
    }
    let _unpacking = store.unpacking.read();
    let unfinished = dir.with_extension("unfinished");
    remove_tree(&unfinished)?;
    let diff = unfinished.join("diff");
    fs::create_dir_all(&diff).map_err(ImageError::io(diff.display().to_string()))?;
    let unpacked = read_verified(store, layer, |archive| unpack_guarded(store, archive, &diff)).and_then(|implied| {
        let what = || dir.display().to_string();
        implied_directories::write_implied(&unfinished, &implied).map_err(ImageError::io(what()))?;
        fs::write(unfinished.join(UNSYNCED), this_boot()?).map_err(ImageError::io(what()))?;
        make_way(&dir)?;
        fs::rename(&unfinished, &dir).map_err(ImageError::io(what()))
    });
    let unpacked = unpacked.map_err(|error| match error {
        // An error without an errno comes from the archive: it ends too early, or cannot be decompressed.
        ImageError::Io { what, source } if source.raw_os_error().is_none() => {
            ImageError::Malformed(format!("{what}: {source}"))
        }
        other => other,
    });
    if let Err(error) = &unpacked {
        remove_tree(&unfinished)?;
        if matches!(error, ImageError::Malformed(_)) {
            discard_if_damaged(store, layer)?;
        }
    }
    store.sync_soon();
    unpacked.map(|()| true)
}

fn unpack_guarded(store: &Store, archive: &mut dyn BufRead, root: &Path) -> Result<BTreeSet<PathBuf>, ImageError> {
    let mut archive = GuardedArchive::new(store, archive)?;
    let unpacked = unpack(&mut archive, root);
    archive.finish().and(unpacked)
}

/// Has the layer unpacked again before its next use.
pub(super) fn mark_damaged(store: &Store, layer: &Layer) -> Result<(), ImageError> {
    let path = store.layer_dir(&layer.diff_id).join(UNSYNCED);
    fs::write(&path, DAMAGED).map_err(ImageError::io(path.display().to_string()))
}

/// Removes a layer that was not synced before a power cut. A damaged one is only renamed, because containers may be
/// mounted on it. It goes with its image, or after the next reboot.
fn make_way(dir: &Path) -> Result<(), ImageError> {
    if !fs::read(dir.join(UNSYNCED)).is_ok_and(|mark| mark == DAMAGED.as_bytes()) {
        return remove_tree(dir);
    }
    let failed = || ImageError::io(dir.display().to_string());
    let inode = fs::metadata(dir).map_err(failed())?.ino();
    fs::rename(dir, dir.with_extension(format!("{DAMAGED}-{inode}-{}", this_boot()?))).map_err(failed())
}

/// Removes the damaged layers that were replaced before the machine last booted.
pub(super) fn remove_replaced(store: &Store) -> Result<(), ImageError> {
    let boot = this_boot()?;
    let is_unused = |dir: &&PathBuf| {
        let extension = dir.extension().and_then(|extension| extension.to_str());
        extension.is_some_and(|extension| extension.starts_with(DAMAGED) && !extension.ends_with(&boot))
    };
    store.entries("layers")?.iter().filter(is_unused).try_for_each(|dir| remove_tree(dir))
}

pub(super) fn is_whole(dir: &Path) -> Result<bool, ImageError> {
    match fs::read(dir.join(UNSYNCED)) {
        Ok(boot) => Ok(boot == this_boot()?.as_bytes()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(dir.exists()),
        Err(error) => Err(ImageError::io(dir.display().to_string())(error)),
    }
}

impl Store {
    /// Syncs the store's file system, and marks the layers that were unpacked since boot as synced.
    pub(crate) fn sync(&self) -> Result<(), ImageError> {
        let boot = this_boot()?;
        // A sync does not repair what was unpacked before this boot.
        let is_of_this_life = |path: &PathBuf| fs::read(path).is_ok_and(|written| written == boot.as_bytes());
        let mut unsynced: Vec<PathBuf> = self.entries("layers")?.into_iter().map(|dir| dir.join(UNSYNCED)).collect();
        unsynced.retain(is_of_this_life);
        let what = || self.dir().display().to_string();
        syncfs(&File::open(self.dir()).map_err(ImageError::io(what()))?).map_err(ImageError::io(what()))?;
        for path in unsynced.iter().filter(|path| is_of_this_life(path)) {
            remove_if_exists(path).map_err(ImageError::io(what()))?;
        }
        Ok(())
    }
}

/// Has `read` read the layer's archive, and checks its digest.
pub(super) fn read_verified<T>(
    store: &Store,
    layer: &Layer,
    read: impl FnOnce(&mut dyn BufRead) -> Result<T, ImageError>,
) -> Result<T, ImageError> {
    let path = store.blob_path(&layer.blob);
    let what = || format!("unpacking layer {}", layer.blob);
    let file = File::open(&path).map_err(ImageError::io(what()))?;
    let (result, found) = read_ahead(
        || decompress(file),
        |mut archive| {
            let result = read(&mut archive).map_err(|error| match error {
                ImageError::Malformed(reason) => ImageError::Malformed(format!("{}: {reason}", what())),
                ImageError::Io { what: path, source } => ImageError::Io { what: format!("{}: {path}", what()), source },
                other => other,
            })?;
            // The archive's entries end before its padding does, and the digest covers both.
            io::copy(&mut archive, &mut io::sink()).map_err(ImageError::io(what()))?;
            Ok::<_, ImageError>(result)
        },
    );
    let result = result?;
    if found != layer.diff_id {
        return Err(ImageError::Malformed(format!(
            "layer {} has the wrong uncompressed digest: expected {}, got {found}",
            layer.blob, layer.diff_id
        )));
    }
    Ok(result)
}

/// Removes a blob that was damaged on disk, so that the next pull or import brings a good one. A blob that was built
/// wrong would come back the same, and stays.
fn discard_if_damaged(store: &Store, layer: &Layer) -> Result<(), ImageError> {
    let path = store.blob_path(&layer.blob);
    let what = || path.display().to_string();
    let mut blob = HashingReader::new(File::open(&path).map_err(ImageError::io(what()))?);
    io::copy(&mut blob, &mut io::sink()).map_err(ImageError::io(what()))?;
    if blob.hasher.digest() != layer.blob {
        tracing::warn!(path = %path.display(), "removing a corrupt layer");
        fs::remove_file(&path).map_err(ImageError::io(what()))?;
    }
    Ok(())
}
