//! Decides whether a restore fits on its disk. A check and the restore itself ask the same question.

use std::{io, path::Path};

use copepod_archive::{
    CopyDisk, DiskSpace, RestoreOptions, RoomClaim, has_reflinks, space_difference, space_freed_by, space_of_tree,
    space_sum, unfinished_tree,
};
use copepod_base::disk::share_file_system;

use super::VolumeTransfers;

/// What a restore does to the disk of its volume.
pub struct RestoreRoom<'a> {
    root: &'a Path,
    options: &'a RestoreOptions,
    disk: CopyDisk,
    /// Whether that is the disk of the node's local volumes.
    is_node_disk: bool,
    /// What is deleted before the first file is written.
    freed: DiskSpace,
    /// The copy that is kept of the present files, if they cannot be set aside by a rename.
    kept_copy: DiskSpace,
}

impl<'a> RestoreRoom<'a> {
    /// Measures the volume at `root`. A local one has a `handle`.
    pub fn measure(
        transfers: &VolumeTransfers,
        handle: Option<&str>,
        root: &'a Path,
        options: &'a RestoreOptions,
    ) -> io::Result<RestoreRoom<'a>> {
        let storage = &transfers.storage;

        // A directory with a limit shows that as the size of its disk, so the node's disk is read at the storage.
        let is_node_disk = share_file_system(root, storage.dir());
        let disk = if is_node_disk {
            storage.disk().clone()
        } else if share_file_system(root, &transfers.node.data_dir) {
            CopyDisk::new(root, transfers.node.disk_policy)
        } else {
            CopyDisk::dedicated(root)
        };

        let nothing = DiskSpace::default();
        let mut room = RestoreRoom { root, options, disk, is_node_disk, freed: nothing, kept_copy: nothing };
        if options.size() == nothing {
            // The client does not know the size, or only asks whether the volume has files.
            return Ok(room);
        }

        if !root.is_file() {
            room.freed = space_freed_by(&unfinished_tree(root))?;
        }
        if options.discards {
            room.freed = space_sum(room.freed, space_freed_by(root)?);
        }
        if let Some(handle) = handle {
            room.freed = space_sum(room.freed, storage.space_of_unfinished_restore(handle)?);
            if is_node_disk && storage.copies_before_restore(handle, options)? && !has_reflinks(storage.dir()) {
                room.kept_copy = space_of_tree(root, &|| Ok(()))?;
            }
        }
        Ok(room)
    }

    /// Returns how much more of the node's disk is in use after the restore, if the volume is on that disk.
    pub fn growth(&self) -> Option<DiskSpace> {
        self.is_node_disk.then(|| space_difference(self.needed(), self.freed))
    }

    /// Fails if the restore does not fit. `may_discard` says whether the user could ask to discard the present files.
    pub fn check(&self, may_discard: bool) -> io::Result<()> {
        let Err(error) = self.disk.check(self.needed(), self.freed) else { return Ok(()) };

        let mut message = format!("not enough disk space: {error}");
        if self.options.discards {
            message = format!("not enough disk space even without its old files, so nothing was discarded: {error}");
        } else if may_discard && self.fits_without_old_files()? {
            message.push_str(". It fits if you add --discard-old-files, which permanently deletes its current files");
        }

        // The advice that follows a full disk is about the node's own.
        let kind = if self.is_node_disk { error.kind() } else { io::ErrorKind::Other };
        Err(io::Error::new(kind, message))
    }

    /// Claims the room for the new files.
    pub fn claim(&self) -> io::Result<RoomClaim> {
        let claim = self.disk.claim();
        claim.reserve(self.options.size(), self.freed)?;
        Ok(claim)
    }

    fn needed(&self) -> DiskSpace {
        space_sum(self.options.size(), self.kept_copy)
    }

    fn fits_without_old_files(&self) -> io::Result<bool> {
        let freed = space_sum(self.freed, space_freed_by(self.root)?);
        Ok(self.disk.check(self.options.size(), freed).is_ok())
    }
}
