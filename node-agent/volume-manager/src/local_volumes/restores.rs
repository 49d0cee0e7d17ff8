//! Writes a backup into the directory of a volume, with a new generation, and keeps what was there for a day,
//! unless the user has asked to discard it.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
};

use copepod_api::volume_copies::{CopyMarker, CopyRole};
use copepod_archive::{DiskSpace, RestoreOptions, is_vacant, space_freed_by, space_sum};
use copepod_base::lock;
use nix::unistd::syncfs;

use super::{
    LocalVolumes,
    markers::{CopyPlace, CopyRecord, DirectoryIdentity},
    quota,
};

impl LocalVolumes {
    /// Has `restore` write the files of a volume. Unless pods may have it mounted, they go to a new directory, which
    /// takes the volume's name only if that succeeds. So a failed restore never turns a lost volume into an empty one.
    pub fn restore_into<T>(
        &self,
        name: &str,
        options: &RestoreOptions,
        restore: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let (path, before) = (self.path(name)?, self.marker(name)?);
        let generation = Some(options.generation.max(self.generation_after(name)?));
        let claim = before.as_ref().and_then(|before| before.claim.clone());
        let marker = CopyMarker { generation, claim, ..CopyMarker::default() };
        if let Some(before) = before.filter(|_| self.restores_in_place(&path, options)) {
            if !options.discards {
                self.keep_copy(name, before)?;
            }
            return self.restore_in_place(name, marker, restore);
        }

        let incoming = incoming_name(name);
        let busy = self.occupy(&[name, &incoming]);
        let mut restore = Some(restore);
        let created = self.fill_incoming(name, |new| restore.take().map(|restore| restore(new)).transpose());

        // On a full disk not even the new directory fits before the old files are gone.
        let is_full = created.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        if let Some(restore) = restore.filter(|_| is_full && options.discards && path.exists()) {
            drop(busy);
            return self.restore_in_place(name, marker, restore);
        }
        let restored = created?;

        let installed = DirectoryIdentity::of(&self.path(&incoming)?).and_then(|id| self.install(id, name, marker));
        installed.inspect_err(|_| drop(self.remove_files(&incoming)))?;
        restored.ok_or_else(|| io::Error::other("the restore did not run"))
    }

    /// Has `restore` write a new directory under the volume's `incoming_name`, which the caller occupies.
    pub(super) fn fill_incoming<T>(&self, name: &str, restore: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        self.remove_staged(name)?;

        let mut restored = None;
        self.create_with(&incoming_name(name), true, |new| {
            fs::set_permissions(new, Permissions::from_mode(0o777))?;
            restored = Some(restore(new)?);
            Ok(())
        })?;
        restored.ok_or_else(|| io::Error::other("the restore did not run"))
    }

    fn restore_in_place<T>(
        &self,
        name: &str,
        marker: CopyMarker,
        restore: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        // Old and new files together may exceed the limit. It is set again when a pod is given the volume.
        quota::set_limit(&self.dir, name, 0)?;

        let path = self.path(name)?;
        let restored = restore(&path)?;
        let _busy = self.occupy(&[name]);
        self.install(DirectoryIdentity::of(&path)?, name, marker).map(|()| restored)
    }

    /// Deletes the directory of a volume permanently, from within `restore_into`. It loses its name first, so the volume is
    /// either intact or missing at every instant, and neither a pod nor a backup can get a part of it.
    pub fn discard(&self, name: &str) -> io::Result<()> {
        if self.path(name)?.try_exists()? {
            let _renames = lock(&self.renames);
            self.doom(&CopyPlace::Live(name.to_owned()))?;
        }
        self.remove_doomed()?;

        // Some file systems count the space as free only now.
        Ok(syncfs(fs::File::open(&self.dir)?)?)
    }

    /// Returns what a restore that was cut off has left, which the next one deletes first.
    pub fn space_of_unfinished_restore(&self, name: &str) -> io::Result<DiskSpace> {
        // The agent may have been killed while it discarded the old files.
        self.remove_doomed()?;

        let incoming = incoming_name(name);
        let places = [self.path(&incoming)?, self.staging(&incoming), self.staged_parent(name)?];
        places.iter().try_fold(DiskSpace::default(), |sum, place| Ok(space_sum(sum, space_freed_by(place)?)))
    }

    /// Returns whether a restore would first copy the present files of a volume.
    pub fn copies_before_restore(&self, name: &str, options: &RestoreOptions) -> io::Result<bool> {
        let path = self.path(name)?;
        Ok(!options.discards && path.exists() && self.restores_in_place(&path, options) && !is_vacant(&path)?)
    }

    fn restores_in_place(&self, path: &Path, options: &RestoreOptions) -> bool {
        (options.in_use && options.staged_for.is_none()) || !self.can_rename(path)
    }

    /// Somebody may have mounted another disk at the directory, or have put a link in its place.
    pub(super) fn can_rename(&self, path: &Path) -> bool {
        let found = fs::symlink_metadata(path).ok().zip(fs::metadata(&self.dir).ok());
        found.is_some_and(|(own, parent)| own.is_dir() && own.dev() == parent.dev())
    }

    /// Sets a copy of the present files aside. Renamed files would still count towards the volume's limit.
    fn keep_copy(&self, name: &str, marker: CopyMarker) -> io::Result<()> {
        if is_vacant(&self.path(name)?)? {
            return Ok(());
        }
        let covers_until = Some(self.covers_until(name, &marker));
        let kept = format!("replaced-{name}");
        self.delete(&kept)?;
        self.copy(&[(name, &kept)], true, false, &Vec::new, &|| Ok(()))
            .map_err(copepod_archive::about("failed to keep a copy of its present files"))?;
        let _busy = self.occupy(&[&kept]);
        self.set_aside(&kept, |record| {
            let marker = CopyMarker { role: CopyRole::Replaced, ..marker };
            *record = CopyRecord { handle: name.to_owned(), marker, covers_until, ..CopyRecord::default() };
        })
    }
}

/// Returns the name under which the new directory of a volume is written.
pub(super) fn incoming_name(name: &str) -> String {
    format!("restored-{name}")
}
