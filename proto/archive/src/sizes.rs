//! How much of a disk a tree takes when it is written, and how much its removal frees.

use std::{
    fs::{File, OpenOptions},
    io,
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
    path::Path,
};

use nix::libc;

use crate::{ArchiveRecord, DiskSpace, TreeEntryKind, TreeTotals, copy::reflink, staging::space_of, walk::walk};

/// The block size of ext4, XFS and btrfs.
const BLOCK_BYTES: u64 = 4096;

/// What an entry takes in its directory, apart from its name.
const ENTRY_BYTES: u64 = 32;

/// `FS_IOC_FIEMAP` and `FIEMAP_EXTENT_SHARED` of `linux/fiemap.h`.
const MAP_EXTENTS: u32 = 0xC020_660B;
const EXTENT_SHARED: u32 = 0x2000;

const EXTENTS_AT_ONCE: usize = 64;

impl TreeTotals {
    /// Estimates what the tree takes of a disk. On average, the last block of a file is half empty.
    pub fn estimated_space(&self) -> DiskSpace {
        let n_bytes = self.n_bytes.saturating_add(self.n_entries.saturating_mul(BLOCK_BYTES / 2));
        DiskSpace { n_bytes, n_files: self.n_entries }
    }
}

/// Returns what writing this record of a tree takes of a disk.
pub fn space_of_record(record: &ArchiveRecord) -> DiskSpace {
    match record {
        ArchiveRecord::Entry(entry) => {
            let own = if entry.kind == TreeEntryKind::Directory { BLOCK_BYTES } else { 0 };
            let n_files = u64::from(entry.kind != TreeEntryKind::HardLink);
            DiskSpace { n_bytes: own + ENTRY_BYTES + entry.name.len() as u64, n_files }
        }
        ArchiveRecord::Chunk(chunk) => {
            let end = chunk.offset.saturating_add(chunk.length.into());
            let n_blocks = end.div_ceil(BLOCK_BYTES) - chunk.offset.div_ceil(BLOCK_BYTES);
            DiskSpace { n_bytes: n_blocks * BLOCK_BYTES, n_files: 0 }
        }
        _ => DiskSpace::default(),
    }
}

/// Returns what the removal of a tree frees, or nothing if it does not exist. Data that a clone shares stays on the disk.
pub fn space_freed_by(root: &Path) -> io::Result<DiskSpace> {
    let mut size = DiskSpace::default();
    if !root.try_exists()? {
        return Ok(size);
    }

    walk(root, i64::MIN, &mut |record, file| {
        let entry = space_of_record(&record);
        size.n_files += entry.n_files;
        size.n_bytes += entry.n_bytes;
        if let Some(file) = file {
            size.n_bytes += space_of(&file.metadata()?).saturating_sub(shared_bytes(file));
        }
        Ok(())
    })?;
    Ok(size)
}

/// Returns whether copies in this directory share the data of their originals, and so take no space at first.
pub fn has_reflinks(directory: &Path) -> bool {
    let unnamed =
        || OpenOptions::new().read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(directory);
    matches!((unnamed(), unnamed()), (Ok(source), Ok(target)) if reflink(&source, &target))
}

/// The kernel's `struct fiemap`.
#[repr(C)]
struct ExtentMap {
    start: u64,
    length: u64,
    flags: u32,
    n_mapped: u32,
    n_wanted: u32,
    reserved: u32,
    extents: [MappedExtent; EXTENTS_AT_ONCE],
}

/// The kernel's `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct MappedExtent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved_wide: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// Returns how many bytes of a file other files share. A file system that cannot tell has no reflinks.
fn shared_bytes(file: &File) -> u64 {
    let mut n_shared = 0;
    let mut start = 0;
    loop {
        let mut map = ExtentMap {
            start,
            length: u64::MAX - start,
            flags: 0,
            n_mapped: 0,
            n_wanted: EXTENTS_AT_ONCE as u32,
            reserved: 0,
            extents: [MappedExtent::default(); EXTENTS_AT_ONCE],
        };
        // SAFETY: the descriptor is open, and the map has the kernel's layout and room for `n_wanted` extents.
        if unsafe { libc::ioctl(file.as_raw_fd(), MAP_EXTENTS as _, &raw mut map) } != 0 {
            return n_shared;
        }

        for extent in map.extents.iter().take(map.n_mapped as usize) {
            if extent.flags & EXTENT_SHARED != 0 {
                n_shared += extent.length;
            }
            start = extent.logical + extent.length;
        }
        if map.n_mapped < map.n_wanted {
            return n_shared;
        }
    }
}
