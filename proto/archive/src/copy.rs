//! Copies the data of one file: by a reflink, which costs neither time nor space, or by writing the pages that differ.

use std::{
    fs::File,
    io,
    ops::Range,
    os::{fd::AsRawFd, unix::fs::FileExt},
};

use nix::{
    errno::Errno,
    fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise},
    libc,
};

use crate::chunks::next_extent;

/// Two such blocks fit into a processor's cache, where they are compared.
pub(crate) const BLOCK_BYTES: u64 = 128 << 10;
const PAGE_BYTES: usize = 4096;

/// Larger files are compared by several threads, since pods may be waiting.
const PARALLEL_BYTES: u64 = 8 << 20;
const THREADS_MAX: usize = 8;

/// A multiple of every file system's block.
const TRIAL_BYTES: u64 = 1 << 20;

/// Is asked before each step of long work, which its error ends.
pub type ProgressCheck<'a> = &'a (dyn Fn() -> io::Result<()> + Sync);

/// Returns whether the empty file `target` shares the data of `source` now.
pub(crate) fn reflink(source: &File, target: &File) -> bool {
    // SAFETY: both descriptors are open, and the call takes no pointer.
    unsafe { libc::ioctl(target.as_raw_fd(), libc::FICLONE, source.as_raw_fd()) == 0 }
}

/// The same for the first mebibyte at most, so that the writers of a large file do not wait.
pub(crate) fn reflink_start(source: &File, target: &File) -> bool {
    if source.metadata().is_ok_and(|found| found.len() <= TRIAL_BYTES) {
        return reflink(source, target);
    }
    let src_fd = source.as_raw_fd().into();
    let range = libc::file_clone_range { src_fd, src_offset: 0, src_length: TRIAL_BYTES, dest_offset: 0 };
    // SAFETY: both descriptors are open, and the call only reads the range, which outlives it.
    unsafe { libc::ioctl(target.as_raw_fd(), libc::FICLONERANGE, &raw const range) == 0 }
}

/// Writes the file's dirty pages to the disk. That also write-protects them in every mapping, so the next write through
/// a mapping faults and sets the file's times.
pub(crate) fn write_back(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the descriptor is open, and the call takes no pointer.
    Ok(Errno::result(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) }).map(drop)?)
}

/// Has the disk begin to write a range. This promises nothing: a later sync does, and reports any failure.
pub(crate) fn begin_write_back(file: &File, range: Range<u64>) {
    let length = range.end - range.start;
    // SAFETY: the descriptor is open, and the call takes no pointer.
    unsafe { libc::sync_file_range(file.as_raw_fd(), range.start as i64, length as i64, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Makes reads through this descriptor cache single pages. The kernel's read-ahead creates large folios, and a trace can
/// only report a complete folio as changed.
pub(crate) fn forgo_read_ahead(file: &File) {
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM);
}

/// Has the disk begin to read a range, also into single pages.
pub(crate) fn prefetch_pages(file: &File, range: Range<u64>) {
    if !range.is_empty() {
        let length = (range.end - range.start) as i64;
        let _ = posix_fadvise(file, range.start as i64, length, PosixFadviseAdvice::POSIX_FADV_WILLNEED);
    }
}

/// Makes `target` equal to the first `size` bytes of `source`, holes included.
pub(crate) fn update_copy(source: &File, target: &File, size: u64, check: ProgressCheck<'_>) -> io::Result<()> {
    let is_new = target.metadata()?.len() == 0;
    target.set_len(size)?;
    if is_new {
        return read_blocks(source, 0..size, check, &mut |offset, block| target.write_all_at(block, offset));
    }
    in_stripes(size, &|range| update_range(source, target, range, check)).map(drop)
}

/// Divides the first `size` bytes of a file among threads. Returns the results in the order of the ranges.
pub(crate) fn in_stripes<T: Send>(
    size: u64,
    work: &(dyn Fn(Range<u64>) -> io::Result<T> + Sync),
) -> io::Result<Vec<T>> {
    if size < PARALLEL_BYTES {
        return Ok(vec![work(0..size)?]);
    }
    let n_threads = std::thread::available_parallelism().map_or(1, |n| n.get().min(THREADS_MAX)) as u64;
    let stripe = size.div_ceil(n_threads).next_multiple_of(BLOCK_BYTES);
    std::thread::scope(|scope| {
        let ranges = (0..n_threads).map(|n| (n * stripe).min(size)..((n + 1) * stripe).min(size));
        let threads: Vec<_> = ranges.map(|range| scope.spawn(move || work(range))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|it| std::panic::resume_unwind(it))).collect()
    })
}

fn update_range(source: &File, target: &File, range: Range<u64>, check: ProgressCheck<'_>) -> io::Result<()> {
    let (mut old, mut position) = (buffer_for(&range), range.start);
    read_blocks(source, range.clone(), check, &mut |offset, new| {
        punch_hole(target, position..offset)?;
        position = offset + new.len() as u64;
        let old = &mut old[..new.len()];
        target.read_exact_at(old, offset)?;
        if old == new {
            return Ok(());
        }
        let pages = new.chunks(PAGE_BYTES).zip(old.chunks(PAGE_BYTES)).zip((offset..).step_by(PAGE_BYTES));
        pages.filter(|((new, old), _)| new != old).try_for_each(|((new, _), offset)| target.write_all_at(new, offset))
    })?;
    punch_hole(target, position..range.end)
}

pub(crate) fn punch_hole(file: &File, range: Range<u64>) -> io::Result<()> {
    if !range.is_empty() && next_extent(file, range.clone())?.is_some() {
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        fallocate(file, flags, range.start as i64, (range.end - range.start) as i64)?;
    }
    Ok(())
}

/// Tells whether a file has changed where its times cannot. Pages of zeros count as holes.
pub(crate) fn checksum(file: &File, check: ProgressCheck<'_>) -> io::Result<u32> {
    let mut sum = 0;
    read_blocks(file, 0..file.metadata()?.len(), check, &mut |offset, block| {
        for (page, offset) in block.chunks(PAGE_BYTES).zip((offset..).step_by(PAGE_BYTES)) {
            if *page != [0; PAGE_BYTES][..page.len()] {
                sum = crc32c::crc32c_append(crc32c::crc32c_append(sum, &offset.to_le_bytes()), page);
            }
        }
        Ok(())
    })?;
    Ok(sum)
}

fn buffer_for(range: &Range<u64>) -> Vec<u8> {
    vec![0; (range.end - range.start).min(BLOCK_BYTES) as usize]
}

/// Returns the ranges with data in the first `size` bytes of a file.
pub(crate) fn extents_of(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let mut extents: Vec<Range<u64>> = Vec::new();
    while let Some(extent) = next_extent(file, extents.last().map_or(0, |last| last.end)..size)? {
        extents.push(extent);
    }
    Ok(extents)
}

/// Passes on the data in a range, without its holes.
pub(crate) fn read_blocks(
    file: &File,
    mut range: Range<u64>,
    check: ProgressCheck<'_>,
    take: &mut dyn FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = buffer_for(&range);
    while let Some(extent) = next_extent(file, range.clone())? {
        range.start = extent.start;
        while range.start < extent.end {
            check()?;
            // Reads end at fixed offsets, so a hole does not change how the data after it is divided.
            let length = (extent.end - range.start).min(BLOCK_BYTES - range.start % BLOCK_BYTES) as usize;
            let n_read = file.read_at(&mut buffer[..length], range.start)?;
            if n_read == 0 {
                // It has shrunk.
                return Ok(());
            }
            take(range.start, &buffer[..n_read])?;
            range.start += n_read as u64;
        }
    }
    Ok(())
}
