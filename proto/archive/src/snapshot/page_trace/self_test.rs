//! Checks on a scratch file that this kernel and this file system emit the events on which a trace relies.

use std::{
    fs::File,
    io,
    os::{fd::AsRawFd, unix::fs::FileExt},
};

use copepod_base::lock;
use nix::libc;

use super::{PageTrace, largest_folio_at, page_bytes};
use crate::file_status::FileStatus;

/// The page that is written. It is not the first, so that a wrong field does not pass for the index.
const PAGE_INDEX: u64 = 1027;

/// `probe` must be empty, and followed by the trace.
pub(super) fn run(trace: &PageTrace, probe: &File) -> io::Result<()> {
    let found = FileStatus::from(&probe.metadata()?);
    let offset = PAGE_INDEX * page_bytes();
    let has_page = |index: &u64| largest_folio_at(*index, page_bytes()).contains(&offset);
    let expect = |is_reported: bool, what: &str| match is_reported {
        true => Ok(()),
        false => Err(io::Error::other(trace.doubt(&found).unwrap_or_else(|| format!("{what} was not reported")))),
    };
    let is_dirtied = || {
        lock(&trace.events).make_due();
        trace.with_file(&found, |file| file.due.dirtied.iter().any(has_page)) == Ok(true)
    };

    probe.write_all_at(&[1], offset)?;
    expect(is_dirtied(), "a write")?;

    // The second write goes through a mapping that was already writable.
    let mapping = MappedByte::of(probe, offset)?;
    mapping.write()?;
    expect(trace.restart(probe, &found), "a write-back")?;
    mapping.write()?;
    expect(is_dirtied(), "a write through a mapping")?;
    drop(mapping);

    probe.set_len(0)?;
    let mut events = lock(&trace.events);
    events.read();
    let file = events.files.remove(&found.inode).unwrap_or_default();
    if file.doubt.is_none() || !file.recent.removed.iter().any(has_page) {
        return Err(io::Error::other("a truncation was not reported"));
    }
    Ok(())
}

/// The start of a page of a file, in a shared mapping.
struct MappedByte(*mut libc::c_void);

impl MappedByte {
    fn of(file: &File, offset: u64) -> io::Result<MappedByte> {
        let access = libc::PROT_READ | libc::PROT_WRITE;

        // SAFETY: the descriptor is open, and the kernel chooses an unused address.
        match unsafe { libc::mmap(std::ptr::null_mut(), 1, access, libc::MAP_SHARED, file.as_raw_fd(), offset as i64) }
        {
            libc::MAP_FAILED => Err(io::Error::last_os_error()),
            address => Ok(MappedByte(address)),
        }
    }

    /// Has the kernel do the write. On a full or failing disk that is an error, whereas a plain store would be a SIGBUS.
    fn write(&self) -> io::Result<()> {
        let zeros = File::open("/dev/zero")?;

        // SAFETY: the descriptor is open, and the byte is mapped.
        match unsafe { libc::read(zeros.as_raw_fd(), self.0, 1) } {
            1 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl Drop for MappedByte {
    fn drop(&mut self) {
        // SAFETY: this is the mapping that `of` made, and nothing refers to it any more.
        unsafe { libc::munmap(self.0, 1) };
    }
}
