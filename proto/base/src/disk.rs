//! Every decision about how full a disk may get.
//!
//! A small machine keeps volumes, images, logs and the cluster's own state on one disk, and its pods have nowhere else
//! to go. Stopping them is therefore the last resort. As free space shrinks, it passes four marks in a fixed order:
//!
//! | Mark | Default free space | What happens below it |
//! |---|---|---|
//! | `warn` | 20 % | An alert fires. |
//! | `reclaim` | 10 % | What can be recreated or is obsolete is deleted. Large buffered uploads are refused. |
//! | `refuse` | 4 % | New pushes and copies are refused. The kept files of deleted volumes are removed. |
//! | `floor` | 2 % | The node reports `DiskPressure`, and evicts a pod if that frees space. |
//!
//! A disk larger than 100 GiB has the marks of a 100 GiB disk, because applications need bytes and not percentages.
//! An eviction threshold that the user has set replaces the floor. The other marks move with it, so the order is preserved.

#[cfg(target_os = "linux")]
use std::path::Path;
use std::{fmt, io, num::ParseIntError, str::FromStr};

/// Shares are counted in hundredths of a percent.
const WHOLE: u64 = 10_000;

/// The default marks do not grow beyond those of a disk of this size.
const COUNTED_CAPACITY_MAX: u64 = 100 << 30;

/// The share of the inodes that stays free by default.
pub const DEFAULT_INODE_SHARE: u32 = 500;

/// The size and the free space of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskReading {
    pub capacity: u64,
    /// The free bytes, without those that the file system reserves for root.
    pub available: u64,
    /// This is zero on a file system that creates inodes on demand.
    pub inodes: u64,
    pub free_inodes: u64,
}

#[cfg(target_os = "linux")]
impl DiskReading {
    /// Reads the file system that contains `path`, or that will contain it once it is created.
    pub fn of(path: &Path) -> io::Result<DiskReading> {
        Ok(DiskReading::from(nix::sys::statvfs::statvfs(nearest_existing(path))?))
    }

    /// Reads the file system of an open file or directory.
    pub fn of_file(file: &std::fs::File) -> io::Result<DiskReading> {
        Ok(DiskReading::from(nix::sys::statvfs::fstatvfs(file)?))
    }
}

#[cfg(target_os = "linux")]
impl From<nix::sys::statvfs::Statvfs> for DiskReading {
    fn from(stat: nix::sys::statvfs::Statvfs) -> DiskReading {
        DiskReading {
            capacity: stat.blocks().saturating_mul(stat.fragment_size()),
            available: stat.blocks_available().saturating_mul(stat.fragment_size()),
            inodes: stat.files(),
            free_inodes: stat.files_available(),
        }
    }
}

/// Returns whether two paths are on one file system, or will be once they are created.
#[cfg(target_os = "linux")]
pub fn share_file_system(first: &Path, second: &Path) -> bool {
    let device = |path: &Path| nix::sys::stat::stat(nearest_existing(path)).ok().map(|stat| stat.st_dev);
    device(first) == device(second)
}

#[cfg(target_os = "linux")]
fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."))
}

/// How much of a file system must stay free: the largest of its three parts.
///
/// It has several parts because several thresholds can apply to one disk, such as `nodefs` and `imagefs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskFloor {
    /// Whether the default applies, because the user has not replaced it.
    pub has_default: bool,
    /// A share of the total, in hundredths of a percent.
    pub share: u32,
    /// A number of bytes or inodes.
    pub amount: u64,
}

impl Default for DiskFloor {
    fn default() -> DiskFloor {
        DiskFloor { has_default: true, share: 0, amount: 0 }
    }
}

impl DiskFloor {
    fn of(self, total: u64, default: u64) -> u64 {
        let default = if self.has_default { default } else { 0 };
        default.max(share_of(total, self.share)).max(self.amount)
    }
}

/// The thresholds of one file system. The default is that of a machine whose user has set none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskPolicy {
    pub bytes: DiskFloor,
    pub inodes: DiskFloor,
}

/// The amounts of free space, in bytes, below which each step applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskMarks {
    pub warn: u64,
    pub reclaim: u64,
    pub refuse: u64,
    pub floor: u64,
}

/// The lowest mark that the free space has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskLevel {
    Enough,
    Warn,
    Reclaim,
    Refuse,
    Floor,
}

impl DiskPolicy {
    /// Returns the marks for a file system of this size.
    pub fn marks(self, capacity: u64) -> DiskMarks {
        let default_floor = default_floor(capacity);
        let floor = self.bytes.of(capacity, default_floor);
        let mark = |share: u32| floor.saturating_add(default_mark(capacity, share) - default_floor);

        DiskMarks { warn: mark(2000), reclaim: mark(1000), refuse: mark(400), floor }
    }

    pub fn level(self, disk: DiskReading) -> DiskLevel {
        let marks = self.marks(disk.capacity);
        match disk.available {
            available if available < marks.floor => DiskLevel::Floor,
            available if available < marks.refuse => DiskLevel::Refuse,
            available if available < marks.reclaim => DiskLevel::Reclaim,
            available if available < marks.warn => DiskLevel::Warn,
            _ => DiskLevel::Enough,
        }
    }

    /// Returns how many bytes to reclaim; zero if there is no shortage.
    ///
    /// It is a little more than the distance to the `reclaim` mark, so that the next write does not start another round.
    /// A shortage of inodes has no size in bytes, and asks for everything that can be reclaimed.
    pub fn shortage(self, disk: DiskReading) -> u64 {
        if disk.inodes > 0 && self.inode_room(disk) < share_of(disk.inodes, 200) {
            return u64::MAX;
        }

        let reclaim = self.marks(disk.capacity).reclaim;
        if disk.available >= reclaim {
            return 0;
        }
        (reclaim - disk.available).saturating_add(default_floor(disk.capacity))
    }

    /// Returns how many bytes may be added permanently, as by a pushed image, a standby or a restored volume.
    pub fn room(self, disk: DiskReading) -> u64 {
        disk.available.saturating_sub(self.marks(disk.capacity).refuse)
    }

    /// Returns how many more bytes may be written to files that are deleted within minutes, by a writer that already
    /// has `held` bytes of them.
    ///
    /// Such files get a little space even below the `refuse` mark. A nearly full disk is the worst time to stop backing
    /// up a small database, or to refuse every form that a visitor submits.
    pub fn temporary_room(self, disk: DiskReading, held: u64) -> u64 {
        self.room(disk).max(self.allowance(disk, held))
    }

    /// Returns the same for the bodies that the gateway buffers.
    ///
    /// They stop at the `reclaim` mark, because a visitor's upload should not cause an old copy of a volume to be
    /// deleted. Their allowance is at most 0.5 % of the disk, so only a disk that is that close crosses the mark.
    pub fn upload_room(self, disk: DiskReading, held: u64) -> u64 {
        let allowance = self.allowance(disk, held).min(default_mark(disk.capacity, 50).saturating_sub(held));

        disk.available.saturating_sub(self.marks(disk.capacity).reclaim).max(allowance)
    }

    fn allowance(self, disk: DiskReading, held: u64) -> u64 {
        let without_them = DiskReading { available: disk.available.saturating_add(held), ..disk };
        let above_floor = without_them.available.saturating_sub(self.marks(disk.capacity).floor);

        (above_floor / 4).max(negligible(without_them)).saturating_sub(held)
    }

    /// Returns how many files may be added.
    pub fn inode_room(self, disk: DiskReading) -> u64 {
        if disk.inodes == 0 {
            return u64::MAX;
        }
        disk.free_inodes.saturating_sub(self.inodes.of(disk.inodes, share_of(disk.inodes, DEFAULT_INODE_SHARE)))
    }

    /// Checks that `needed` bytes may be added permanently.
    pub fn check(self, disk: DiskReading, needed: u64) -> Result<(), NotEnoughSpace> {
        if needed <= self.room(disk) {
            return Ok(());
        }
        Err(NotEnoughSpace { needed, available: disk.available, kept_free: self.marks(disk.capacity).refuse })
    }
}

/// Returns the floor of a file system whose user has set no threshold.
pub fn default_floor(capacity: u64) -> u64 {
    default_mark(capacity, 200)
}

/// Returns the free space that must remain when an image is fetched or unpacked for a pod.
///
/// That pod may be the fix for the full disk, so its image may take half of whatever is left.
pub fn image_floor(disk: DiskReading) -> u64 {
    default_floor(disk.capacity).min(disk.available / 2)
}

/// Returns an amount that is too small to matter beside the free space, however full the disk is.
pub fn negligible(disk: DiskReading) -> u64 {
    disk.available / 100
}

fn default_mark(capacity: u64, share: u32) -> u64 {
    share_of(capacity.min(COUNTED_CAPACITY_MAX), share)
}

fn share_of(total: u64, share: u32) -> u64 {
    u64::try_from(u128::from(total) * u128::from(share) / u128::from(WHOLE)).unwrap_or(u64::MAX)
}

/// The text form passes a policy to another process: six numbers that are separated by commas.
impl fmt::Display for DiskPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |floor: DiskFloor| format!("{},{},{}", u8::from(floor.has_default), floor.share, floor.amount);
        write!(f, "{},{}", text(self.bytes), text(self.inodes))
    }
}

/// A text is not the text form of a [`DiskPolicy`].
#[derive(Debug, thiserror::Error)]
#[error("a disk policy must be six numbers that are separated by commas")]
pub struct InvalidDiskPolicy;

impl From<ParseIntError> for InvalidDiskPolicy {
    fn from(_: ParseIntError) -> InvalidDiskPolicy {
        InvalidDiskPolicy
    }
}

impl FromStr for DiskPolicy {
    type Err = InvalidDiskPolicy;

    fn from_str(text: &str) -> Result<DiskPolicy, InvalidDiskPolicy> {
        fn floor(parts: &[&str]) -> Result<DiskFloor, InvalidDiskPolicy> {
            let [has_default, share, amount] = parts else { return Err(InvalidDiskPolicy) };
            Ok(DiskFloor {
                has_default: has_default.parse::<u8>()? != 0,
                share: share.parse()?,
                amount: amount.parse()?,
            })
        }

        let parts: Vec<&str> = text.split(',').collect();
        let (bytes, inodes) = parts.split_at_checked(3).ok_or(InvalidDiskPolicy)?;
        Ok(DiskPolicy { bytes: floor(bytes)?, inodes: floor(inodes)? })
    }
}

/// A write was refused because it would leave too little space for running applications.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it needs {}, but the disk has {} free, and {} must stay free for running applications",
    DiskBytes(*needed),
    DiskBytes(*available),
    DiskBytes(*kept_free)
)]
pub struct NotEnoughSpace {
    pub needed: u64,
    pub available: u64,
    pub kept_free: u64,
}

impl From<NotEnoughSpace> for io::Error {
    fn from(error: NotEnoughSpace) -> io::Error {
        io::Error::new(io::ErrorKind::StorageFull, error)
    }
}

/// A number of bytes, which is displayed in the largest binary unit that fits: `1.5 GiB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskBytes(pub u64);

impl fmt::Display for DiskBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (unit, shift) in [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)] {
            if self.0 >> shift > 0 {
                return write!(f, "{:.1} {unit}", self.0 as f64 / (1_u64 << shift) as f64);
            }
        }
        write!(f, "{} bytes", self.0)
    }
}

#[cfg(test)]
mod tests;
