//! The copies that a move, a deletion, a restore or an adoption has made obsolete.
//!
//! None is deleted at once. It loses its name, so that no pod can get stale data, and stays in `.old/` until it expires
//! or the disk needs its room (`reclaim.rs`). The newest one of a volume is `.old/PV`, and earlier ones have a suffix.

use std::{fs, io, os::unix::fs::MetadataExt, time::Duration};

use copepod_api::{
    Timestamp,
    volume_copies::{CopyMarker, CopyRole},
};
use copepod_base::{create_directories, lock, sync_parent};

use super::{
    LocalVolumes,
    markers::{CopyPlace, CopyRecord, DirectoryIdentity, OLD_COPIES},
    quota,
};

/// Long enough for a night and a morning, in which people notice that something is wrong.
pub(super) const OLD_COPY_SECONDS: i64 = 24 * 60 * 60;

/// The files of a deleted volume exist nowhere else, and may not be missed until after a weekend.
const DELETED_COPY_SECONDS: i64 = 7 * OLD_COPY_SECONDS;

/// A node keeps so many copies until they expire. Whoever creates and deletes claims all the time must not slow it down.
const EXPIRING_MAX: usize = 2000;

/// Where a directory is while its files are removed, which may take minutes.
const DOOMED: &str = ".doomed";

#[derive(PartialEq)]
pub(super) struct ExpiringCopy {
    pub place: CopyPlace,
    pub role: CopyRole,
    /// In seconds since 1970.
    pub expires: i64,
}

impl LocalVolumes {
    /// How long an old copy stays at most.
    pub const OLD_COPY_TIME: Duration = Duration::from_secs(DELETED_COPY_SECONDS.unsigned_abs());

    /// Sets the directory `name` aside, if it exists, with what `change` makes of its record. The caller occupies it.
    pub(super) fn set_aside(&self, name: &str, change: impl FnOnce(&mut CopyRecord)) -> io::Result<()> {
        self.path(name)?;
        let (live, _renames) = (CopyPlace::Live(name.to_owned()), lock(&self.renames));
        let Some(mut record) = live.read(&self.dir)? else { return Ok(()) };
        if record.marker.role == CopyRole::Live {
            record.covers_until = Some(self.covers_until(name, &record.marker));
        }
        change(&mut record);
        record.project = quota::project(&self.dir, name)?;
        self.move_to_old(&live, record)?;
        quota::release(&self.dir, name)
    }

    /// The caller holds `renames`.
    pub(super) fn move_to_old(&self, from: &CopyPlace, mut record: CopyRecord) -> io::Result<()> {
        record.left_at.get_or_insert_with(|| Timestamp::now().as_second());
        create_directories(&self.dir.join(OLD_COPIES), 0o700)?;
        let old = CopyPlace::Old(record.handle.clone());
        self.vacate(&old, record.marker.role)?;
        tracing::info!(path = %old.directory(&self.dir).display(), role = ?record.marker.role, "set aside a copy of a volume");
        self.rename(from, &old, record)
    }

    /// Makes way for a copy with the role `next`. Of a volume that moves to and fro, one old copy is enough.
    fn vacate(&self, old: &CopyPlace, next: CopyRole) -> io::Result<()> {
        let Some(record) = old.read(&self.dir)? else { return Ok(()) };
        if record.marker.role == CopyRole::Moved && next == CopyRole::Moved {
            return self.doom(old);
        }
        let inode = DirectoryIdentity::of(&old.directory(&self.dir))?.number;
        self.rename(old, &CopyPlace::Old(format!("{}.{inode}", record.handle)), record)
    }

    /// After a crash at any point, the directory has the marker of the place where it is. The caller holds `renames`.
    pub(super) fn rename(&self, from: &CopyPlace, to: &CopyPlace, record: CopyRecord) -> io::Result<()> {
        let [source, target] = [from, to].map(|place| place.directory(&self.dir));
        to.write(&self.dir, &source, record)?;
        fs::rename(&source, &target)?;
        sync_parent(&target).and_then(|()| sync_parent(&source))?;
        from.forget(&self.dir)
    }

    /// Takes a copy out of sight, for `remove_doomed`. The caller holds `renames`.
    pub(super) fn doom(&self, place: &CopyPlace) -> io::Result<()> {
        let (path, doomed) = (place.directory(&self.dir), self.dir.join(OLD_COPIES).join(DOOMED));
        let target = doomed.join(DirectoryIdentity::of(&path)?.number.to_string());
        match create_directories(&doomed, 0o700).and_then(|()| fs::rename(&path, target)) {
            // Not even a name fits on the disk.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => copepod_archive::remove_tree(&path)?,
            renamed => renamed?,
        }
        place.forget(&self.dir)
    }

    pub(super) fn remove_doomed(&self) -> io::Result<()> {
        let _busy = self.occupy(&[DOOMED]);
        let mut doomed = fs::read_dir(self.dir.join(OLD_COPIES).join(DOOMED)).into_iter().flatten();
        doomed.try_for_each(|entry| copepod_archive::remove_tree(&entry?.path()))
    }

    /// Makes a copy the directory of the volume `name`, in place of the one that it has. The caller occupies it.
    pub(super) fn install(&self, id: DirectoryIdentity, name: &str, marker: CopyMarker) -> io::Result<()> {
        let live = CopyPlace::Live(name.to_owned());
        if DirectoryIdentity::of(&self.path(name)?).ok() != Some(id) {
            self.displace(name, marker.generation)?;
        }
        let _renames = lock(&self.renames);
        // Setting the other one aside may have renamed it.
        let is_it = |place: &CopyPlace| DirectoryIdentity::of(&place.directory(&self.dir)).ok() == Some(id);
        let from = CopyPlace::all(&self.dir)?.into_iter().find(is_it);
        let from = from.ok_or_else(|| io::Error::other("the copy was deleted meanwhile"))?;
        let record = CopyRecord { handle: name.to_owned(), marker, ..CopyRecord::default() };
        if from == live {
            return live.write(&self.dir, &live.directory(&self.dir), record);
        }
        let project = match &from {
            CopyPlace::Live(other) => quota::project(&self.dir, other)?,
            CopyPlace::Old(_) | CopyPlace::Standby(_) => from.read(&self.dir)?.and_then(|record| record.project),
        };
        quota::release(&self.dir, name)?;
        project.map_or(Ok(()), |project| quota::record_project(&self.dir, name, project))?;
        self.rename(&from, &live, record)?;
        match &from {
            CopyPlace::Live(other) => quota::release(&self.dir, other),
            CopyPlace::Old(_) | CopyPlace::Standby(_) => Ok(()),
        }
    }

    /// Frees the name of a volume for a copy with this generation.
    pub(super) fn displace(&self, name: &str, generation: Option<u64>) -> io::Result<()> {
        if copepod_archive::is_vacant(&self.path(name)?).unwrap_or(false) {
            return self.remove_files(name);
        }
        self.set_aside(name, |CopyRecord { marker, .. }| {
            marker.role = if marker.successor.is_some() { CopyRole::Abandoned } else { CopyRole::Replaced };
            marker.replaced_by = generation;
        })
    }

    /// Restarts the time for which a volume's old copies are kept. The caller holds `renames`.
    pub(super) fn renew_old_copies(&self, name: &str) -> io::Result<()> {
        for place in CopyPlace::all_old(&self.dir)? {
            if place.read(&self.dir)?.is_some_and(|record| record.handle == name) {
                // This changes nothing but the time of the inode.
                let path = place.directory(&self.dir);
                fs::set_permissions(&path, fs::metadata(&path)?.permissions())?;
            }
        }
        Ok(())
    }

    /// Removes the copies that have expired by `now`, in seconds since 1970. `None` stands for a clock that cannot
    /// be trusted.
    pub fn expire_old_copies(&self, now: Option<i64>) -> io::Result<()> {
        self.remove_doomed()?;
        let copies = self.expiring()?;
        for (index, copy) in copies.iter().enumerate() {
            if now.is_none_or(|now| now <= copy.expires) {
                if copies.len() - index <= EXPIRING_MAX {
                    break;
                }
                let path = copy.place.directory(&self.dir);
                tracing::warn!(path = %path.display(), "too many old copies of volumes; deleting one early");
            }
            self.remove_expiring(copy)?;
        }
        now.map_or(Ok(()), |now| self.expire_staged(now))
    }

    pub(super) fn remove_expiring(&self, copy: &ExpiringCopy) -> io::Result<()> {
        let renames = lock(&self.renames);
        // It may have been adopted, or another may have taken its place.
        if self.expiring_at(copy.place.clone()).as_ref() == Some(copy) {
            self.doom(&copy.place)?;
        }
        drop(renames);
        self.remove_doomed()
    }

    /// Lists the copies in the order in which they expire.
    pub(super) fn expiring(&self) -> io::Result<Vec<ExpiringCopy>> {
        let places = CopyPlace::all_old(&self.dir)?.into_iter();
        let mut copies = Vec::from_iter(places.filter_map(|place| self.expiring_at(place)));
        copies.sort_by_key(|copy| copy.expires);
        Ok(copies)
    }

    fn expiring_at(&self, place: CopyPlace) -> Option<ExpiringCopy> {
        let role = place.read(&self.dir).ok()??.marker.role;
        let expires = expiry(role, &fs::symlink_metadata(place.directory(&self.dir)).ok()?)?;
        Some(ExpiringCopy { place, role, expires })
    }
}

/// Returns when a copy expires, if it does. Its inode knows when it was set aside, also if another version has done that.
pub(super) fn expiry(role: CopyRole, directory: &fs::Metadata) -> Option<i64> {
    let lifetime = if role == CopyRole::Deleted { DELETED_COPY_SECONDS } else { OLD_COPY_SECONDS };
    role.expires().then(|| directory.ctime() + lifetime)
}

/// A disk that has no room for a marker needs that of the copy, which its caller then removes.
pub(super) fn unless_full(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::StorageFull { Ok(()) } else { Err(error) }
}
