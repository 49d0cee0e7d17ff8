//! The files of a restore between their arrival and the switch.
//!
//! They wait in `.staged/PV/OPERATION`, where no pod gets them and no list of copies shows them. They outlast the
//! connection that has brought them, so the pods can run during the transfer, and a new leader need not repeat it.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use copepod_api::volume_copies::CopyMarker;
use copepod_archive::ProgressCheck;
use copepod_base::{create_directories, lock, sync_parent};

use super::{
    LocalVolumes,
    markers::{CopyPlace, CopyRecord, directory_names},
    old_copies::OLD_COPY_SECONDS,
    quota,
    restores::incoming_name,
};

const STAGED: &str = ".staged";

impl LocalVolumes {
    /// Returns whether another directory can take the place of a volume's.
    pub fn can_stage(&self, name: &str) -> bool {
        self.path(name).is_ok_and(|path| fs::symlink_metadata(&path).is_err() || self.can_rename(&path))
    }

    /// Has `restore` write the future files of a volume. They replace any that were staged before.
    pub fn stage<T>(
        &self,
        name: &str,
        operation: &str,
        admit: ProgressCheck<'_>,
        restore: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let staged = self.staged_path(name, operation)?;
        let incoming = incoming_name(name);
        let _busy = self.occupy(&[&incoming]);
        admit()?;

        let restored = self.fill_incoming(name, restore)?;
        create_directories(&self.staged_parent(name)?, 0o700)
            .and_then(|()| fs::rename(self.path(&incoming)?, &staged))
            .inspect_err(|_| drop(self.remove_files(&incoming)))?;
        sync_parent(&staged).map(|()| restored)
    }

    /// Makes the staged files the directory of their volume, which no pod may be using. Returns its generation.
    pub fn install_staged(
        &self,
        name: &str,
        operation: &str,
        at_least: u64,
        admit: ProgressCheck<'_>,
    ) -> io::Result<u64> {
        let staged = self.staged_path(name, operation)?;
        let incoming = incoming_name(name);
        let _busy = self.occupy(&[name, &incoming]);
        admit()?;

        let before = self.marker(name)?.unwrap_or_default();
        if !staged.try_exists()? {
            let reached = before.generation.filter(|_| !before.is_outdated(at_least));
            return reached.ok_or_else(|| io::Error::other("the restored files are gone"));
        }

        let generation = at_least.max(self.generation_after(name)?);
        self.displace(name, Some(generation))?;
        quota::release(&self.dir, name)?;
        if let Some(project) = quota::project(&self.dir, &incoming)? {
            quota::record_project(&self.dir, name, project)?;
        }

        // The marker comes first, so that the directory has it after a crash at any point.
        let marker = CopyMarker { generation: Some(generation), claim: before.claim, ..CopyMarker::default() };
        let record = CopyRecord { handle: name.to_owned(), marker, ..CopyRecord::default() };
        let path = self.path(name)?;
        let renames = lock(&self.renames);
        CopyPlace::Live(name.to_owned()).write(&self.dir, &staged, record)?;
        fs::rename(&staged, &path)?;
        sync_parent(&path)?;
        drop(renames);

        self.remove_staged(name).map(|()| generation)
    }

    /// Deletes the files that this operation has staged, and leaves those of any other.
    pub fn drop_staged(&self, name: &str, operation: &str) -> io::Result<()> {
        let staged = self.staged_path(name, operation)?;
        let _busy = self.occupy(&[&incoming_name(name)]);
        if staged.try_exists()? { self.remove_staged(name) } else { Ok(()) }
    }

    /// Deletes what has been staged for a day. Its operation has ended while this node was unreachable.
    pub(super) fn expire_staged(&self, now: i64) -> io::Result<()> {
        for name in directory_names(&self.dir.join(STAGED))? {
            let parent = self.staged_parent(&name)?;
            let has_expired = || fs::metadata(&parent).is_ok_and(|found| found.ctime() + OLD_COPY_SECONDS < now);
            if has_expired() {
                // Another restore may take its place during the wait.
                let _busy = self.occupy(&[&incoming_name(&name)]);
                if has_expired() {
                    self.remove_staged(&name)?;
                }
            }
        }
        Ok(())
    }

    /// The caller occupies the volume's `incoming_name`, under which the quota project of the files is recorded.
    pub(super) fn remove_staged(&self, name: &str) -> io::Result<()> {
        copepod_archive::remove_tree(&self.staged_parent(name)?)?;
        quota::release(&self.dir, &incoming_name(name))
    }

    pub(super) fn staged_parent(&self, name: &str) -> io::Result<PathBuf> {
        self.path(name)?;
        Ok(self.dir.join(STAGED).join(name))
    }

    fn staged_path(&self, name: &str, operation: &str) -> io::Result<PathBuf> {
        copepod_volumes::own_volume(&self.staged_parent(name)?, operation)
            .ok_or_else(|| io::Error::other(format!("{operation:?} is not a valid name of an operation")))
    }
}
