//! Shares the room of one file system among the copies that are written to it.
//!
//! `DiskPolicy` says how much may be added. A look at the free space is not enough, because two copies that start together
//! would both see the same bytes. So a copy first claims its size, and others are offered only the rest.
//!
//! Applications claim nothing and always come first. When they take the space, the copy fails and its files are removed.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use copepod_base::{
    disk::{DiskBytes, DiskPolicy, DiskReading, NotEnoughSpace},
    lock,
};

use crate::DiskSpace;

pub use copepod_api::volume_moves::FREE_SPACE_ADVICE;

/// A copy that outgrows its claim extends it in steps of this size. It reads the free space as often.
const STEP: DiskSpace = DiskSpace { n_bytes: 1 << 20, n_files: 64 };

/// A file system that copies are written to. Clones share what has been claimed.
#[derive(Clone)]
pub struct CopyDisk {
    path: PathBuf,
    policy: Option<DiskPolicy>,
    /// The room that has been claimed and is not filled yet.
    promised: Arc<Mutex<DiskSpace>>,
}

impl CopyDisk {
    /// Describes the file system that contains `path`, or that will contain it once it is created.
    pub fn new(path: &Path, policy: DiskPolicy) -> CopyDisk {
        CopyDisk { policy: Some(policy), ..CopyDisk::dedicated(path) }
    }

    /// Describes a file system that belongs to one volume, which may therefore fill it.
    pub fn dedicated(path: &Path) -> CopyDisk {
        CopyDisk { path: path.to_owned(), policy: None, promised: Arc::default() }
    }

    /// Returns what may be added for good, beyond what other copies have claimed.
    pub fn room(&self) -> io::Result<DiskSpace> {
        let disk = self.unclaimed(*lock(&self.promised))?;
        Ok(room(self.policy, disk))
    }

    /// Checks that `size` may be added once `freed` has been deleted.
    pub fn check(&self, size: DiskSpace, freed: DiskSpace) -> io::Result<()> {
        let disk = self.unclaimed(*lock(&self.promised))?;
        check(self.policy, disk, size, freed)
    }

    /// Checks that `n_bytes` may be added without reaching the mark at which the node deletes old copies and logs.
    pub fn check_without_reclaim(&self, n_bytes: u64) -> io::Result<()> {
        let disk = self.unclaimed(*lock(&self.promised))?;
        check_without_reclaim(self.policy.unwrap_or_default(), disk, n_bytes)
    }

    /// Begins a copy that has claimed nothing yet.
    pub fn claim(&self) -> RoomClaim {
        RoomClaim(Arc::new(ClaimedRoom { disk: self.clone(), use_so_far: Mutex::default() }))
    }

    pub(crate) fn available(&self) -> io::Result<u64> {
        Ok(DiskReading::of(&self.path)?.available)
    }

    /// Returns how many more bytes may be staged by a writer that already has `held` bytes.
    pub(crate) fn temporary_room(&self, held: u64) -> io::Result<u64> {
        let disk = self.unclaimed(*lock(&self.promised))?;
        Ok(self.policy.map_or(disk.available, |policy| policy.temporary_room(disk, held)))
    }

    /// Fails if a copy that occupies `held` bytes has to free them.
    pub(crate) fn check_held(&self, held: u64) -> io::Result<()> {
        let Some(policy) = self.policy else { return Ok(()) };
        let disk = DiskReading::of(&self.path)?;
        if must_give_way(policy, disk, held) { Err(self.gave_way(disk)) } else { Ok(()) }
    }

    fn gave_way(&self, disk: DiskReading) -> io::Error {
        let message = format!(
            "the copy was stopped to leave space for running applications, because the disk had only {} free",
            DiskBytes(disk.available)
        );
        io::Error::new(io::ErrorKind::StorageFull, message)
    }

    fn unclaimed(&self, promised: DiskSpace) -> io::Result<DiskReading> {
        let mut disk = DiskReading::of(&self.path)?;
        disk.available = disk.available.saturating_sub(promised.n_bytes);
        disk.free_inodes = disk.free_inodes.saturating_sub(promised.n_files);
        Ok(disk)
    }
}

/// The room of one copy. What the copy has not filled is offered to others again when this is dropped.
pub struct RoomClaim(pub(crate) Arc<ClaimedRoom>);

pub(crate) struct ClaimedRoom {
    disk: CopyDisk,
    use_so_far: Mutex<ClaimUse>,
}

#[derive(Default)]
struct ClaimUse {
    /// Claimed, and not yet assigned to any data.
    spare: DiskSpace,
    /// Assigned to data that will be written later.
    deferred: DiskSpace,
    n_written: u64,
    /// The value of `n_written` when the free space was last read.
    n_checked: u64,
}

impl RoomClaim {
    /// Claims room for a copy of this size, or fails without claiming any. The copy will first delete `freed`.
    pub fn reserve(&self, size: DiskSpace, freed: DiskSpace) -> io::Result<()> {
        self.0.reserve(&mut lock(&self.0.use_so_far), size, freed)
    }

    /// Accounts for data that is about to be written. Fails if the copy has to stop.
    pub fn spend(&self, size: DiskSpace) -> io::Result<()> {
        let mut used = lock(&self.0.use_so_far);
        self.0.assign(&mut used, size)?;
        let mut promised = lock(&self.0.disk.promised);
        *promised = space_difference(*promised, size);
        drop(promised);

        used.n_written += size.n_bytes;
        if used.n_written - used.n_checked < STEP.n_bytes {
            return Ok(());
        }
        used.n_checked = used.n_written;
        self.0.disk.check_held(used.n_written)
    }

    /// Does the same for bytes that create no file.
    pub fn spend_bytes(&self, n_bytes: u64) -> io::Result<()> {
        self.spend(DiskSpace { n_bytes, n_files: 0 })
    }

    /// Accounts for data that will be written before the claim is dropped, but not now.
    pub(crate) fn defer(&self, size: DiskSpace) -> io::Result<()> {
        let mut used = lock(&self.0.use_so_far);
        self.0.assign(&mut used, size)?;
        used.deferred = space_sum(used.deferred, size);
        Ok(())
    }
}

impl ClaimedRoom {
    /// Fails if the copy has to free what it has written.
    pub fn check_held(&self) -> io::Result<()> {
        let n_written = lock(&self.use_so_far).n_written;
        if n_written == 0 { Ok(()) } else { self.disk.check_held(n_written) }
    }

    fn reserve(&self, used: &mut ClaimUse, size: DiskSpace, freed: DiskSpace) -> io::Result<()> {
        let mut promised = lock(&self.disk.promised);
        check(self.disk.policy, self.disk.unclaimed(*promised)?, size, freed)?;

        *promised = space_sum(*promised, size);
        used.spare = space_sum(used.spare, size);
        Ok(())
    }

    /// Takes `size` from the spare room, which is extended if necessary.
    fn assign(&self, used: &mut ClaimUse, size: DiskSpace) -> io::Result<()> {
        let nothing = DiskSpace::default();
        let missing = space_difference(size, used.spare);
        if missing != nothing && self.reserve(used, space_sum(missing, STEP), nothing).is_err() {
            match self.reserve(used, missing, nothing) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull && missing.n_files == 0 => {
                    return Err(self.disk.gave_way(DiskReading::of(&self.disk.path)?));
                }
                reserved => reserved?,
            }
        }

        used.spare = space_difference(used.spare, size);
        Ok(())
    }
}

impl Drop for ClaimedRoom {
    fn drop(&mut self) {
        let used = lock(&self.use_so_far);
        let mut promised = lock(&self.disk.promised);
        *promised = space_difference(*promised, space_sum(used.spare, used.deferred));
    }
}

/// Adds two sizes.
pub fn space_sum(first: DiskSpace, second: DiskSpace) -> DiskSpace {
    DiskSpace {
        n_bytes: first.n_bytes.saturating_add(second.n_bytes),
        n_files: first.n_files.saturating_add(second.n_files),
    }
}

/// Subtracts a size, down to nothing.
pub fn space_difference(first: DiskSpace, second: DiskSpace) -> DiskSpace {
    DiskSpace {
        n_bytes: first.n_bytes.saturating_sub(second.n_bytes),
        n_files: first.n_files.saturating_sub(second.n_files),
    }
}

fn room(policy: Option<DiskPolicy>, disk: DiskReading) -> DiskSpace {
    // Some FUSE and network file systems report no size, which does not mean that they are full.
    if disk.capacity == 0 {
        return DiskSpace { n_bytes: u64::MAX, n_files: u64::MAX };
    }

    match policy {
        Some(policy) => DiskSpace { n_bytes: policy.room(disk), n_files: policy.inode_room(disk) },
        None if disk.inodes == 0 => DiskSpace { n_bytes: disk.available, n_files: u64::MAX },
        None => DiskSpace { n_bytes: disk.available, n_files: disk.free_inodes },
    }
}

fn check(policy: Option<DiskPolicy>, mut disk: DiskReading, size: DiskSpace, freed: DiskSpace) -> io::Result<()> {
    disk.available = disk.available.saturating_add(freed.n_bytes);
    disk.free_inodes = disk.free_inodes.saturating_add(freed.n_files);

    let room = room(policy, disk);
    if size.n_bytes > room.n_bytes {
        let kept_free = policy.map_or(0, |policy| policy.marks(disk.capacity).refuse);
        return Err(NotEnoughSpace { needed: size.n_bytes, available: disk.available, kept_free }.into());
    }
    if size.n_files > room.n_files {
        let message = format!("it needs {} inodes, but the disk has room for {} files", size.n_files, room.n_files);
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(())
}

fn check_without_reclaim(policy: DiskPolicy, disk: DiskReading, needed: u64) -> io::Result<()> {
    let kept_free = policy.marks(disk.capacity).reclaim;
    if disk.capacity > 0 && needed > disk.available.saturating_sub(kept_free) {
        return Err(NotEnoughSpace { needed, available: disk.available, kept_free }.into());
    }
    Ok(())
}

/// Decides whether a copy that occupies `held` bytes has to free them.
///
/// A copy may fill the disk to the `refuse` mark, so it is stopped only halfway from there to the floor. Otherwise the next
/// write of any application would end it. For the same reason, a small copy may keep twice what it would be granted now.
fn must_give_way(policy: DiskPolicy, disk: DiskReading, held: u64) -> bool {
    let marks = policy.marks(disk.capacity);
    held > 0 && disk.available < marks.floor.midpoint(marks.refuse) && policy.temporary_room(disk, held / 2) == 0
}

#[cfg(test)]
pub(crate) mod tests;
