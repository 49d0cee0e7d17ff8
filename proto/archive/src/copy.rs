//! Copies a tree on one machine: by reflinks where the file system has them, which cost neither time nor room for data.

use std::{fs::File, io, os::fd::AsRawFd, path::Path, time::Instant};

use nix::{errno::Errno, libc};

use crate::{ArchiveRecord, TreeEntry, TreeEntryKind, TreeExtractor, chunks::next_extent, walk::walk};

/// So much is copied between two looks at the clock.
const STEP_BYTES: u64 = 16 << 20;

/// Builds a copy of `from` in `to`, to be committed. Fails with `TimedOut` after the deadline. `has_read` is called as
/// soon as the source is not needed any more, before a failed copy is removed.
pub fn copy_tree(
    from: &Path,
    to: &Path,
    deadline: Option<Instant>,
    has_read: impl FnOnce(),
) -> io::Result<TreeExtractor> {
    let in_time = || match deadline.is_some_and(|deadline| Instant::now() > deadline) {
        true => Err(io::ErrorKind::TimedOut.into()),
        false => Ok(()),
    };
    let mut tree = TreeExtractor::begin(to)?;
    let walked = walk(from, i64::MIN, &mut |record, source| {
        in_time()?;
        tree.write(&record)?;
        match (record, source.zip(tree.open_file())) {
            (ArchiveRecord::Note { is_loss: true, text }, _) => Err(io::Error::other(text)),
            (
                ArchiveRecord::Entry(TreeEntry { kind: TreeEntryKind::File { size, .. }, .. }),
                Some((source, target)),
            ) => copy_file(source, target, size, &in_time),
            _ => Ok(()),
        }
    });
    has_read();
    walked.map(|()| tree)
}

fn copy_file(source: &File, target: &File, size: u64, in_time: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    // SAFETY: both descriptors are open, and the call takes no pointer.
    if unsafe { libc::ioctl(target.as_raw_fd(), libc::FICLONE, source.as_raw_fd()) } == 0 {
        return Ok(());
    }
    let mut position = 0;
    while let Some(extent) = next_extent(source, position..size)? {
        in_time()?;
        let (mut from, mut to) = (extent.start as i64, extent.start as i64);
        let length = (extent.end - extent.start).min(STEP_BYTES) as usize;
        // SAFETY: both descriptors are open, and the offsets outlive the call.
        let copied =
            unsafe { libc::copy_file_range(source.as_raw_fd(), &mut from, target.as_raw_fd(), &mut to, length, 0) };
        match Errno::result(copied)? {
            0 => break,
            n_copied => position = extent.start + n_copied as u64,
        }
    }
    Ok(())
}
