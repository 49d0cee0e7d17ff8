//! The system calls behind `watch.rs`: the events of a file system, and the handles by which they identify inodes.
//!
//! The layouts are those of fanotify(7) and open_by_handle_at(2).

use std::{
    fs::File,
    io::{self, Read},
    os::fd::{AsRawFd, FromRawFd},
};

use nix::{errno::Errno, libc};

/// Events that add or remove a name in a directory.
const NAME_EVENTS: u64 = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVED_FROM | libc::FAN_MOVED_TO;
const CHANGE_EVENTS: u64 = libc::FAN_MODIFY | libc::FAN_ATTRIB | libc::FAN_MOVE_SELF;
const OPEN_EVENTS: u64 = libc::FAN_OPEN | libc::FAN_CLOSE_WRITE;

const BUFFER_BYTES: usize = 32 << 10;

/// More than an event takes with two handles and a name. A read that leaves so much room has emptied the queue.
const EVENT_BYTES_MAX: usize = 1024;

/// After so many reads in a row, events arrive faster than they can be read.
const READS_MAX: usize = 1024;

/// Linux' `MAX_HANDLE_SZ`.
const HANDLE_BYTES_MAX: usize = 128;

/// What has happened to the inode with a handle.
pub(super) enum InodeEvent<'a> {
    /// Another process has opened this file, or a writer has closed it.
    Opened,
    /// Its data or attributes have changed.
    Changed,
    /// This name was added to the directory, removed, or given to another inode.
    Name(&'a [u8]),
}

type InodeEventSink<'a> = &'a mut dyn FnMut(&[u8], InodeEvent<'_>);

/// The events of one file system, through whichever mount they happen.
pub(super) struct FanotifyQueue {
    group: File,
    buffer: Vec<u8>,
}

impl FanotifyQueue {
    /// Watches the file system of an open directory. This needs Linux 5.9 and `CAP_SYS_ADMIN`.
    pub fn open(directory: &File) -> io::Result<FanotifyQueue> {
        let flags = libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_REPORT_FID | libc::FAN_REPORT_DFID_NAME;
        // SAFETY: the call takes no pointer, and nothing else owns the descriptor that it returns.
        let group = unsafe { File::from_raw_fd(Errno::result(libc::fanotify_init(flags, libc::O_RDONLY as u32))?) };

        let flags = libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM;
        let mask = NAME_EVENTS | CHANGE_EVENTS | OPEN_EVENTS | libc::FAN_ONDIR;
        // SAFETY: both descriptors are open, and a null path stands for the directory itself.
        Errno::result(unsafe {
            libc::fanotify_mark(group.as_raw_fd(), flags, mask, directory.as_raw_fd(), std::ptr::null())
        })?;
        Ok(FanotifyQueue { group, buffer: vec![0; BUFFER_BYTES] })
    }

    /// Passes on every event from before this call. Fails if any was lost.
    pub fn drain(&mut self, take: InodeEventSink<'_>) -> io::Result<()> {
        for _ in 0..READS_MAX {
            let length = match self.group.read(&mut self.buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                read => read?,
            };
            if parse_events(&self.buffer[..length], take).is_none() {
                break;
            }
            if length + EVENT_BYTES_MAX <= BUFFER_BYTES {
                return Ok(());
            }
        }
        Err(io::Error::other("the kernel's queue of file events overflowed"))
    }
}

/// Returns the `struct file_handle` of an open or pinned inode. Unlike its number, it is not passed on to a new inode.
pub(super) fn handle_of(inode: &File) -> io::Result<Vec<u8>> {
    let mut handle = vec![0_u8; 8 + HANDLE_BYTES_MAX];
    handle[..4].copy_from_slice(&(HANDLE_BYTES_MAX as u32).to_ne_bytes());
    let mut mount: libc::c_int = 0;

    // SAFETY: the descriptor is open, all pointers outlive the call, and the handle has the room that it states.
    Errno::result(unsafe {
        let call = libc::SYS_name_to_handle_at;
        libc::syscall(call, inode.as_raw_fd(), c"".as_ptr(), handle.as_mut_ptr(), &raw mut mount, libc::AT_EMPTY_PATH)
    })?;

    let length = split_handle(&handle).ok_or(io::ErrorKind::InvalidData)?.0.len();
    handle.truncate(length);
    Ok(handle)
}

/// Returns `None` at an overflow, and at an event that does not identify its inode.
fn parse_events(mut events: &[u8], take: InodeEventSink<'_>) -> Option<()> {
    let own_pid = std::process::id();
    while !events.is_empty() {
        let (event, rest) = events.split_at_checked(u32::from_ne_bytes(field(events, 0)?) as usize)?;
        events = rest;

        let mask = u64::from_ne_bytes(field(event, 8)?);
        if event[4] != libc::FANOTIFY_METADATA_VERSION || mask & libc::FAN_Q_OVERFLOW != 0 {
            return None;
        }

        // Nobody writes through an open directory, and this process writes only in ways that have their own events.
        let is_own = u32::from_ne_bytes(field(event, 20)?) == own_pid;
        if mask == libc::FAN_OPEN | libc::FAN_ONDIR || (mask == libc::FAN_OPEN && is_own) {
            continue;
        }

        let header_length = usize::from(u16::from_ne_bytes(field(event, 6)?));
        parse_records(mask, event.get(header_length..)?, take)?;
    }
    Some(())
}

/// Reads the records that say what one event is about.
fn parse_records(mask: u64, mut records: &[u8], take: InodeEventSink<'_>) -> Option<()> {
    let mut is_identified = false;
    while !records.is_empty() {
        let (record, rest) = records.split_at_checked(usize::from(u16::from_ne_bytes(field(records, 2)?)))?;
        records = rest;

        // The handle follows the record's header and the id of the file system.
        let (handle, tail) = split_handle(record.get(12..)?)?;
        let is_subject = record[0] == libc::FAN_EVENT_INFO_TYPE_FID || mask & libc::FAN_ONDIR != 0;
        if mask & NAME_EVENTS != 0 && record[0] == libc::FAN_EVENT_INFO_TYPE_DFID_NAME {
            take(handle, InodeEvent::Name(tail.split(|byte| *byte == 0).next()?));
            is_identified = true;
        } else if mask & (CHANGE_EVENTS | OPEN_EVENTS) != 0 && is_subject {
            take(handle, if mask & CHANGE_EVENTS == 0 { InodeEvent::Opened } else { InodeEvent::Changed });
            is_identified = true;
        }
    }
    is_identified.then_some(())
}

/// Splits off a `struct file_handle`: a length, a type, and that many bytes.
fn split_handle(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    match u32::from_ne_bytes(field(bytes, 0)?) {
        0 => None,
        length => bytes.split_at_checked(8 + length as usize),
    }
}

pub(super) fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
