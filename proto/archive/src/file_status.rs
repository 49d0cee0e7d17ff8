//! What the inode of a file says about its version, whether it was read through a descriptor or by name.

use std::{fs::Metadata, os::unix::fs::MetadataExt};

use nix::sys::stat::FileStat;

use crate::{ContentId, FileTime, chunks::content_id};

#[derive(Clone, Copy)]
pub(crate) struct FileStatus {
    pub device: u64,
    pub inode: u64,
    pub size: u64,
    /// Of 512 bytes.
    n_blocks: u64,
    pub changed: FileTime,
    pub modified: FileTime,
}

impl FileStatus {
    /// What tells this version of a file from all others. Nobody can set the time of a change. The device's number is
    /// left out, as it may be another after a reboot.
    pub fn fingerprint(&self) -> ContentId {
        let times =
            [self.changed, self.modified].map(|time| [time.seconds, time.nanoseconds.into()].map(i64::to_le_bytes));
        let numbers = [self.inode, self.size].map(u64::to_le_bytes);
        content_id(&[b"fingerprint", times.as_flattened().as_flattened(), numbers.as_flattened()].concat())
    }

    /// What a copy takes: neither the holes, nor what is allocated beyond the end.
    pub fn space(&self) -> u64 {
        (self.n_blocks * 512).min(self.size.next_multiple_of(4096))
    }
}

impl From<&Metadata> for FileStatus {
    fn from(found: &Metadata) -> FileStatus {
        FileStatus {
            device: found.dev(),
            inode: found.ino(),
            size: found.len(),
            n_blocks: found.blocks(),
            changed: FileTime { seconds: found.ctime(), nanoseconds: found.ctime_nsec() as u32 },
            modified: FileTime { seconds: found.mtime(), nanoseconds: found.mtime_nsec() as u32 },
        }
    }
}

impl From<&FileStat> for FileStatus {
    fn from(found: &FileStat) -> FileStatus {
        FileStatus {
            device: found.st_dev,
            inode: found.st_ino,
            size: found.st_size as u64,
            n_blocks: found.st_blocks as u64,
            changed: FileTime { seconds: found.st_ctime, nanoseconds: found.st_ctime_nsec as u32 },
            modified: FileTime { seconds: found.st_mtime, nanoseconds: found.st_mtime_nsec as u32 },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fingerprint_is_that_of_earlier_releases() {
        let changed = FileTime { seconds: 1, nanoseconds: 2 };
        let modified = FileTime { seconds: 3, nanoseconds: 4 };
        let status = FileStatus { device: 9, inode: 5, size: 6, n_blocks: 9, changed, modified };
        let numbers = [1, 2, 3, 4, 5, 6].map(u64::to_le_bytes);
        assert_eq!(status.fingerprint(), content_id(&[b"fingerprint", numbers.as_flattened()].concat()));
    }
}
