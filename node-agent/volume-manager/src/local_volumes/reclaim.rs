//! Deletes old copies before their time, when the disk needs their room.
//!
//! A copy that has a successor goes at the `reclaim` mark. The files of a deleted volume exist nowhere else, so they
//! stay until the `refuse` mark, which is still above the one at which pods are evicted. The smallest copies stay even
//! then, because deleting them would free next to nothing.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use copepod_api::volume_copies::CopyRole;
use copepod_base::disk::{self, DiskLevel, DiskPolicy, DiskReading};

use super::{LocalVolumes, old_copies::ExpiringCopy};

/// The copies that stay on a full disk take at most a twentieth of its default floor together, which is 0.1 % of the
/// disk, and the same share of its inodes.
const SPARED_PER_FLOOR: u64 = 20;
const SPARED_PER_INODES: u64 = 1000;

impl LocalVolumes {
    /// Returns whether `reclaim_old_copies` would remove a copy. On a disk that is short of space, it first finishes
    /// the deletions that were interrupted.
    pub fn has_copy_to_reclaim(&self, policy: DiskPolicy) -> io::Result<bool> {
        if policy.shortage(DiskReading::of(&self.dir)?) == 0 {
            return Ok(false);
        }

        self.remove_doomed()?;
        Ok(!self.reclaimable(policy, DiskReading::of(&self.dir)?)?.is_empty())
    }

    /// Removes old copies for as long as their file system needs their room.
    pub fn reclaim_old_copies(&self, policy: DiskPolicy) -> io::Result<()> {
        self.reclaim(policy, &|| DiskReading::of(&self.dir))
    }

    pub(super) fn reclaim(&self, policy: DiskPolicy, read: &dyn Fn() -> io::Result<DiskReading>) -> io::Result<()> {
        for copy in self.reclaimable(policy, read()?)? {
            if needs_room_of(copy.role, policy, read()?) {
                let path = copy.place.directory(&self.dir);
                tracing::warn!(path = %path.display(), "short of room; deleting an old copy of a volume early");
                self.remove_expiring(&copy)?;
            }
        }
        Ok(())
    }

    /// Lists the copies to delete from a disk in this state: those of deleted volumes last, and otherwise the oldest
    /// first.
    fn reclaimable(&self, policy: DiskPolicy, disk: DiskReading) -> io::Result<Vec<ExpiringCopy>> {
        let mut copies = self.expiring()?;
        copies.retain(|copy| needs_room_of(copy.role, policy, disk));

        let counts_inodes = is_low_on_inodes(policy, disk, 2);
        let mut spare = if counts_inodes {
            disk.inodes / SPARED_PER_INODES
        } else {
            disk::default_floor(disk.capacity) / SPARED_PER_FLOOR
        };

        // A copy that cannot be measured counts as large.
        let measure = |copy: ExpiringCopy| {
            let size = size_up_to(&copy.place.directory(&self.dir), spare, counts_inodes).unwrap_or(u64::MAX);
            (size, copy)
        };
        let mut sized = Vec::from_iter(copies.into_iter().map(measure));
        sized.sort_by_key(|(size, _)| *size);

        let mut large = Vec::new();
        for (size, copy) in sized {
            match spare.checked_sub(size) {
                Some(left) => spare = left,
                None => large.push(copy),
            }
        }
        large.sort_by_key(|copy| (copy.role == CopyRole::Deleted, copy.expires));
        Ok(large)
    }
}

fn needs_room_of(role: CopyRole, policy: DiskPolicy, disk: DiskReading) -> bool {
    if role == CopyRole::Deleted {
        policy.level(disk) >= DiskLevel::Refuse || is_low_on_inodes(policy, disk, 1)
    } else {
        policy.shortage(disk) > 0
    }
}

/// Returns whether fewer than `percent` of the inodes are left above their floor.
fn is_low_on_inodes(policy: DiskPolicy, disk: DiskReading, percent: u64) -> bool {
    policy.inode_room(disk) < disk.inodes / 100 * percent
}

/// Returns the allocated bytes of a tree, or the number of its inodes. The walk ends as soon as it exceeds `limit`,
/// because a disk that is filling up cannot wait for millions of files to be counted.
fn size_up_to(root: &Path, limit: u64, counts_inodes: bool) -> io::Result<u64> {
    let mut size = 0;
    let mut directories: Vec<PathBuf> = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let attributes = entry.metadata()?;
            size += if counts_inodes { 1 } else { attributes.blocks() * 512 };
            if size > limit {
                return Ok(size);
            }
            if attributes.is_dir() {
                directories.push(entry.path());
            }
        }
    }
    Ok(size)
}
