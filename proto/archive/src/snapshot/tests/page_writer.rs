//! Changes a large file in every way that an application can, at places that are drawn from a seed.

use std::{io::Write, os::unix::fs::OpenOptionsExt};

use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};

use super::{watch::write_asynchronously, *};
use crate::tests::noise;

pub(super) const TABLE_BYTES: u64 = 16 << 20;

/// The file never grows beyond this.
const MAPPED_BYTES: usize = 2 * TABLE_BYTES as usize;

const PAGE: u64 = 4096;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum FileChange {
    Write,
    /// To one of a few pages, which are therefore mostly dirty already.
    HotWrite,
    MappedWrite,
    HotMappedWrite,
    DirectWrite,
    AsynchronousWrite,
    /// `O_DIRECT` reads into the mapping, so the disk writes to the page.
    DirectReadIntoMapping,
    Append,
    AppendAfterHole,
    Allocate,
    Sync,
    Evict,
    /// XFS reports this like a truncation.
    Extend,
    Truncate,
    Punch,
    Zero,
    Collapse,
    Insert,
    /// This makes a reflink on XFS.
    CopyRange,
}

impl FileChange {
    /// After these, a pass reads only some pages.
    pub const TRACED: [FileChange; 12] = [
        Self::Write,
        Self::HotWrite,
        Self::MappedWrite,
        Self::HotMappedWrite,
        Self::DirectWrite,
        Self::AsynchronousWrite,
        Self::DirectReadIntoMapping,
        Self::Append,
        Self::AppendAfterHole,
        Self::Allocate,
        Self::Sync,
        Self::Evict,
    ];
    pub const DOUBTED: [FileChange; 7] =
        [Self::Extend, Self::Truncate, Self::Punch, Self::Zero, Self::Collapse, Self::Insert, Self::CopyRange];
}

/// `O_DIRECT` needs an aligned buffer.
#[repr(align(4096))]
struct AlignedPages([u8; 4 * PAGE as usize]);

/// Its descriptors and its mapping are older than any capture, and outlast many.
pub(super) struct PageWriter {
    state: u64,
    pub file: File,
    direct: File,
    /// Other data on the same file system.
    other: File,
    mapping: usize,
}

impl PageWriter {
    /// Creates the file `table` in the volume.
    pub fn new(seed: u64, scene: &Scene) -> PageWriter {
        let open =
            |path: &Path, flags| OpenOptions::new().read(true).write(true).custom_flags(flags).open(path).unwrap();
        let [path, other] = [scene.volume.join("table"), scene.directory.path().join("other")];
        let data = noise(TABLE_BYTES as usize / 8);
        let mut created = File::create(&path).unwrap();

        // Where the kernel has large folios, the size of a write decides theirs.
        for kib in [4, 8, 2048, 8, 16, 256, 4, 32] {
            data.chunks(kib << 10).for_each(|piece| created.write_all(piece).unwrap());
        }
        fs::write(&other, &data[PAGE as usize + 1..]).unwrap();

        let file = open(&path, 0);
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the file is open, and the kernel chooses an unused address.
        let mapping =
            unsafe { libc::mmap(std::ptr::null_mut(), MAPPED_BYTES, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        assert_ne!(mapping, libc::MAP_FAILED);

        // SAFETY: this is the new mapping. Without the advice, a fault would cache one huge folio.
        unsafe { libc::madvise(mapping, TABLE_BYTES as usize / 4 * 3, libc::MADV_RANDOM) };

        let direct = open(&path, libc::O_DIRECT);
        PageWriter { state: seed, file, direct, other: open(&other, libc::O_DIRECT), mapping: mapping as usize }
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.state = self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) % bound
    }

    /// Makes one change. Few are doubted even if they may be, so that the passes before them use the trace.
    pub fn change_randomly(&mut self, may_be_doubted: bool) {
        let is_doubted = may_be_doubted && self.below(16) == 0;
        let changes = if is_doubted { &FileChange::DOUBTED[..] } else { &FileChange::TRACED };
        let change = changes[self.below(changes.len() as u64) as usize];
        self.change(change);
    }

    pub fn change(&mut self, change: FileChange) {
        let size = self.file.metadata().unwrap().len();
        let offset = match change {
            FileChange::HotWrite | FileChange::HotMappedWrite => {
                self.below(3) * (size.min(TABLE_BYTES) / 4) + self.below(100)
            }
            _ => self.below(size - 32 * PAGE),
        };
        let page = offset - offset % PAGE;
        let mut pages = Box::new(AlignedPages([self.below(255) as u8 + 1; _]));
        pages.0[..8].copy_from_slice(&self.state.to_le_bytes());
        let bytes = &pages.0[..self.below(3 * PAGE) as usize + 8];
        let aligned = &pages.0[..bytes.len().next_multiple_of(PAGE as usize)];
        let allocate =
            |flags, offset: u64, length: usize| fallocate(&self.file, flags, offset as i64, length as i64).unwrap();
        let can_grow = size < TABLE_BYTES / 2 * 3;

        match change {
            FileChange::Write | FileChange::HotWrite => self.file.write_all_at(bytes, offset).unwrap(),
            // SAFETY: the range lies in the mapping and in the file, which only this writer shortens.
            FileChange::MappedWrite | FileChange::HotMappedWrite => unsafe {
                std::ptr::copy(bytes.as_ptr(), (self.mapping + offset as usize) as *mut u8, bytes.len());
            },
            FileChange::DirectWrite => self.direct.write_all_at(aligned, page).unwrap(),
            FileChange::AsynchronousWrite => write_asynchronously(&self.direct, aligned, page),
            FileChange::DirectReadIntoMapping => {
                let target = (self.mapping + page as usize) as *mut libc::c_void;
                // SAFETY: the same holds for this range.
                let n_read =
                    unsafe { libc::pread(self.other.as_raw_fd(), target, aligned.len(), (page % (1 << 19)) as i64) };
                assert_eq!(n_read, aligned.len() as isize);
            }
            FileChange::Append if can_grow => self.file.write_all_at(bytes, size).unwrap(),
            FileChange::AppendAfterHole if can_grow => {
                self.direct.write_all_at(aligned, size.next_multiple_of(PAGE) + 5 * PAGE).unwrap();
            }
            FileChange::Allocate => allocate(FallocateFlags::FALLOC_FL_KEEP_SIZE, size - 16 * PAGE, 20 * PAGE as usize),
            FileChange::Extend if can_grow => {
                allocate(FallocateFlags::empty(), page, (size - page) as usize + bytes.len())
            }
            FileChange::Insert if can_grow => allocate(FallocateFlags::FALLOC_FL_INSERT_RANGE, page, aligned.len()),
            FileChange::Append | FileChange::AppendAfterHole | FileChange::Extend | FileChange::Insert => (),
            FileChange::Sync => self.file.sync_data().unwrap(),
            FileChange::Evict => {
                posix_fadvise(&self.file, page as i64, 128 << 10, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
            }
            FileChange::Truncate => {
                self.file.set_len(size.min(TABLE_BYTES) - bytes.len() as u64 * 9).unwrap();
                self.file.set_len(TABLE_BYTES).unwrap();
            }
            FileChange::Punch => {
                allocate(
                    FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE,
                    offset,
                    bytes.len() * 5,
                );
            }
            FileChange::Zero => allocate(FallocateFlags::FALLOC_FL_ZERO_RANGE, page, aligned.len()),
            FileChange::Collapse => allocate(FallocateFlags::FALLOC_FL_COLLAPSE_RANGE, page, aligned.len()),
            FileChange::CopyRange => {
                let [mut from, mut to] = [page % (1 << 19), page].map(|offset| offset as i64);
                let other = File::open(crate::descriptors::path_of(&self.other)).unwrap();
                let [source, target] = [&other, &self.file].map(File::as_raw_fd);
                // SAFETY: both descriptors are open, and the offsets outlive the call.
                let n_copied =
                    unsafe { libc::copy_file_range(source, &raw mut from, target, &raw mut to, aligned.len(), 0) };
                assert!(n_copied > 0);
            }
        }
    }
}

impl Drop for PageWriter {
    fn drop(&mut self) {
        // SAFETY: this is the mapping that `new` made.
        unsafe { libc::munmap(self.mapping as *mut libc::c_void, MAPPED_BYTES) };
    }
}
