//! Tells a pass which pages of a large file can have changed since the pass before, so that a pause reads only those.
//!
//! A list of all ways to write to a file would never be complete, and the kernel's dirty flags end with each `fsync`.
//! So the trace rests on a rule of the page cache. A pass writes a file back and then reads it, which leaves its pages
//! cached and clean. A clean page keeps its content until the kernel marks it dirty or removes it, and each has a tracepoint:
//!
//! - A page becomes dirty by `write`, or through a mapping, which the write-back has protected again.
//! - Whatever bypasses the cache must remove the stale page, such as `O_DIRECT` or a reflink. So does a lack of memory.
//!
//! The rule has exceptions. Holes are not cached, so each pass compares them (`block_list.rs`). Truncating a file or
//! punching a hole can zero a part of a large folio silently, so such a file is read completely. DAX has no cache at all.
//! A device can write to a pinned page of a mapping, which becomes dirty only afterwards. RDMA pins pages for long, so a
//! machine with such a device has no trace. An `O_DIRECT` read into a mapping pins them briefly, and is missed if it
//! overlaps a pass and the kernel has not yet marked them at the pause.
//!
//! Tracepoints are no stable interface. A trace therefore tests itself when it starts, and fails for good whenever an
//! event may be missing. The snapshot then reads complete files.

mod self_test;

use std::{
    collections::{BTreeSet, HashMap},
    fs::File,
    io,
    ops::Range,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_base::{lock, task};
use nix::{
    libc,
    sys::{
        stat::{major, minor},
        statfs::{EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, fstatfs},
    },
};

use super::{
    block_list::joined,
    fanotify::field,
    tracepoints::{TraceFileSystem, TracepointQueue, page_bytes, wait_for_all_cpus},
};
use crate::{about, copy::write_back, file_status::FileStatus};

const READ_INTERVAL: Duration = Duration::from_millis(10);

/// The kernel drops the events of other files. The text of such a filter must fit in a page.
const INODES_PER_FILTER: usize = 128;

/// Each filter costs two descriptors per CPU, and time whenever any page on the machine is dirtied or removed.
const FILTERS_MAX: usize = 40;
const DESCRIPTORS_MAX: usize = 4096;

/// The most files that a trace starts with. The remaining filters are for files that begin to change later.
pub(super) const TRACED_FILES_MAX: usize = 8 * INODES_PER_FILTER;

/// A smaller file is not worth a filter of its own.
const LATE_FILE_BYTES_MIN: u64 = 1 << 20;

pub(super) const NOT_FOLLOWED: &str = "a file began to change during the capture";
const TOO_MANY_FILES: &str = "too many large files are changing";

const TRUNCATED: PageEvent = PageEvent::Doubt("a file was truncated");
const PUNCHED: PageEvent = PageEvent::Doubt("a range of a file was removed, zeroed or replaced");

/// A tracepoint, the name of its field with the inode's number, and its meaning.
type WantedTracepoint = (&'static str, &'static str, PageEvent);

const PAGE_TRACEPOINTS: [WantedTracepoint; 2] = [
    ("writeback/writeback_dirty_folio", "ino", PageEvent::Dirtied),
    ("filemap/mm_filemap_delete_from_page_cache", "i_ino", PageEvent::Removed),
];
const EXT4_TRACEPOINTS: &[WantedTracepoint] = &[
    ("ext4/ext4_truncate_enter", "ino", TRUNCATED),
    ("ext4/ext4_punch_hole", "ino", PUNCHED),
    ("ext4/ext4_zero_range", "ino", PUNCHED),
    ("ext4/ext4_collapse_range", "ino", PUNCHED),
    ("ext4/ext4_insert_range", "ino", PUNCHED),
    // Such a write dirties its page only when the journal commits.
    ("ext4/ext4_journalled_write_end", "ino", PageEvent::Doubt("ext4 journals the data of files")),
];
const XFS_TRACEPOINTS: &[WantedTracepoint] = &[
    ("xfs/xfs_setattr", "ino", PageEvent::Doubt("the size or the attributes of a file were set")),
    ("xfs/xfs_free_file_space", "ino", PUNCHED),
    ("xfs/xfs_insert_file_space", "ino", PUNCHED),
    ("xfs/xfs_reflink_remap_range", "dest_ino", PUNCHED),
];

/// Only newer kernels have these operations.
const NEWER_XFS_TRACEPOINTS: &[WantedTracepoint] =
    &[("xfs/xfs_exchrange_before", "ino", PUNCHED), ("xfs/xfs_zero_file_space", "ino", PUNCHED)];

/// Follows the pages of some files on one file system, until it is dropped.
pub(super) struct PageTrace {
    events: Arc<Mutex<TracedEvents>>,
    device: u64,
}

/// Where a file can differ from what a pass has read.
pub(super) struct ChangedPages {
    /// They are in order, and may reach beyond the end of the file.
    pub ranges: Vec<Range<u64>>,
    /// Most of them have left the cache, instead of becoming dirty.
    pub are_uncached: bool,
}

impl ChangedPages {
    pub fn n_bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PageEvent {
    Dirtied,
    Removed,
    /// The file can have changed anywhere, for this reason.
    Doubt(&'static str),
}

impl PageTrace {
    /// Starts to follow these inodes. `probe` is an empty file on their file system, for the self-test.
    pub fn start(probe: &File, inodes: &[u64]) -> io::Result<PageTrace> {
        let (required, optional) = match fstatfs(probe)?.filesystem_type() {
            EXT4_SUPER_MAGIC => (EXT4_TRACEPOINTS, &[][..]),
            XFS_SUPER_MAGIC => (XFS_TRACEPOINTS, NEWER_XFS_TRACEPOINTS),
            _ => return Err(io::Error::other("the volume is not on ext4 or XFS")),
        };
        let found = probe.metadata()?;
        let mut events =
            TracedEvents::open(found.dev(), required, optional).map_err(about("the kernel cannot trace writes"))?;
        for inodes in [inodes, &[found.ino()]].concat().chunks(INODES_PER_FILTER) {
            events.follow(inodes)?;
        }

        // While it is open, no staged copy gets its inode's number and floods the queue.
        let held_probe = probe.try_clone()?;

        // The thread is the last owner, because closing the queue takes many milliseconds that must not add to a pause.
        let events = Arc::new(Mutex::new(events));
        let shared = events.clone();
        task::isolated_thread("page trace", move || {
            while Arc::strong_count(&shared) > 1 {
                lock(&shared).read();
                std::thread::sleep(READ_INTERVAL);
            }
            drop(held_probe);
        })?;

        let trace = PageTrace { events, device: found.dev() };
        self_test::run(&trace, probe).map_err(about("the trace of writes failed its self-test"))?;
        Ok(trace)
    }

    /// Makes the events so far count as changes. The last pass consumes none, because it writes nothing back.
    pub fn begin_pass(&self, is_last: bool) {
        lock(&self.events).make_due();
        if !is_last {
            self.wait_for_events();
        }
    }

    /// Returns why a file has to be read completely whenever it changes, if it has to.
    pub fn doubt(&self, found: &FileStatus) -> Option<String> {
        self.with_file(found, |_| ()).err()
    }

    /// Returns the changes since the file was read for the staged copy `number`, if they are known.
    pub fn changes(&self, found: &FileStatus, number: u32) -> Option<ChangedPages> {
        let changes = self.with_file(found, |file| {
            let PageSets { dirtied, removed } = &file.due;
            (file.baseline == Some(number)).then(|| ChangedPages {
                ranges: joined(dirtied.union(removed).map(|index| largest_folio_at(*index, page_bytes()))),
                are_uncached: removed.len() > dirtied.len(),
            })
        });
        changes.ok()?
    }

    /// Consumes the changes of a file and writes it back. The caller must then read them, or else the complete file,
    /// and may call `note_read` if that succeeds. Returns whether later changes will be known.
    pub fn restart(&self, file: &File, found: &FileStatus) -> bool {
        if found.device != self.device {
            return false;
        }

        let is_new = !lock(&self.events).files.contains_key(&found.inode);
        if is_new {
            if found.space() < LATE_FILE_BYTES_MIN || lock(&self.events).follow(&[found.inode]).is_err() {
                return false;
            }
            self.wait_for_events();
        }

        let has_cache = has_page_cache(file);
        let consumed = self.with_file(found, |traced| {
            traced.due = PageSets::default();
            traced.baseline = None;
            traced.doubt = (!has_cache).then_some("a file uses DAX");
        });
        let is_clean = consumed.is_ok() && write_back(file).is_ok();
        if !is_clean {
            _ = self.with_file(found, |traced| traced.doubt = Some("a file could not be written to the disk"));
        }
        is_clean
    }

    /// Records that the staged copy `number` has what was read since `restart`.
    pub fn note_read(&self, found: &FileStatus, number: u32) {
        _ = self.with_file(found, |traced| traced.baseline = Some(number));
    }

    /// The kernel emits an event just before it flags or removes the page. If a pass overtook that step, it would consume
    /// the event and still leave the page dirty or uncached, and the next write would have no event.
    fn wait_for_events(&self) {
        if let Err(error) = wait_for_all_cpus() {
            lock(&self.events).failure = Some(format!("membarrier failed: {error}"));
        }
    }

    fn with_file<T>(&self, found: &FileStatus, work: impl FnOnce(&mut TracedFile) -> T) -> Result<T, String> {
        let mut events = lock(&self.events);
        if let Some(failure) = &events.failure {
            return Err(failure.clone());
        }

        let absence = if events.is_full() { TOO_MANY_FILES } else { NOT_FOLLOWED };
        match events.files.get_mut(&found.inode).filter(|_| found.device == self.device) {
            Some(TracedFile { doubt: Some(doubt), .. }) => Err((*doubt).to_owned()),
            Some(file) => Ok(work(file)),
            None => Err(absence.to_owned()),
        }
    }

    /// Plants a bug: from now on, events of this kind are missed.
    #[cfg(test)]
    pub fn ignore(&self, event: PageEvent) {
        lock(&self.events).ignored = Some(event);
    }

    /// Reads no events during `work`, like a thread that gets no CPU time.
    #[cfg(test)]
    pub fn stall_during(&self, work: impl FnOnce()) {
        let _events = lock(&self.events);
        work();
    }
}

/// What the passes share with the thread that reads events.
#[derive(Default)]
struct TracedEvents {
    queue: TracepointQueue,
    layouts: Vec<EventLayout>,
    /// The id of the tracepoint that fires when a CPU goes online or offline. A new CPU would not be traced.
    hotplug_id: u16,
    /// By the number of the inode alone, because a dirtied page does not identify its file system. A page event of
    /// another one only causes a needless read.
    files: HashMap<u64, TracedFile>,
    n_filters: usize,
    failure: Option<String>,
    #[cfg(test)]
    ignored: Option<PageEvent>,
}

/// How this kernel encodes the events of a tracepoint.
struct EventLayout {
    id: u16,
    meaning: PageEvent,
    inode_field: &'static str,
    inode_offset: usize,
    /// Only events about one folio have an index.
    index_offset: Option<usize>,
}

#[derive(Default)]
struct TracedFile {
    /// The events since the start of the present pass.
    recent: PageSets,
    /// The earlier events that no pass has consumed.
    due: PageSets,
    /// The number of the staged copy that differs from the file only by those events.
    baseline: Option<u32>,
    /// It stays, because its event comes before the change, and nothing reports the end of that.
    doubt: Option<&'static str>,
}

/// The indexes of the first pages of folios.
#[derive(Default)]
struct PageSets {
    dirtied: BTreeSet<u64>,
    removed: BTreeSet<u64>,
}

impl TracedEvents {
    fn open(device: u64, required: &[WantedTracepoint], optional: &[WantedTracepoint]) -> io::Result<TracedEvents> {
        let tracefs = TraceFileSystem::open().map_err(about("tracefs"))?;
        let mut layouts = Vec::new();
        for wanted in PAGE_TRACEPOINTS.iter().chain(required).chain(optional) {
            match EventLayout::read(&tracefs, *wanted) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && optional.contains(wanted) => (),
                layout => layouts.push(layout.map_err(about(wanted.0))?),
            }
        }

        let hotplug = tracefs.format_of("cpuhp/cpuhp_enter").map_err(about("cpuhp/cpuhp_enter"))?;
        let hotplug_id = hotplug.id().ok_or(io::ErrorKind::InvalidData)?;
        let mut queue = TracepointQueue::default();
        queue.subscribe(hotplug_id, None)?;

        // This is the kernel's own encoding of a device number.
        let device = (major(device) << 20) | minor(device);
        for layout in layouts.iter().filter(|layout| layout.index_offset.is_none()) {
            queue.subscribe(layout.id, Some(&format!("dev=={device}")))?;
        }
        Ok(TracedEvents { queue, layouts, hotplug_id, ..TracedEvents::default() })
    }

    fn is_full(&self) -> bool {
        self.n_filters >= FILTERS_MAX || self.queue.n_descriptors() >= DESCRIPTORS_MAX
    }

    /// Subscribes to the page events of more inodes, with one filter.
    fn follow(&mut self, inodes: &[u64]) -> io::Result<()> {
        if self.is_full() {
            return Err(io::Error::other(TOO_MANY_FILES));
        }

        // Earlier events say nothing about what a pass reads from now on.
        self.read();
        self.n_filters += 1;
        for layout in self.layouts.iter().filter(|layout| layout.index_offset.is_some()) {
            let terms: Vec<_> = inodes.iter().map(|inode| format!("{}=={inode}", layout.inode_field)).collect();
            self.queue
                .subscribe(layout.id, Some(&terms.join("||")))
                .map_err(about("the kernel cannot trace writes"))?;
        }
        self.files.extend(inodes.iter().map(|inode| (*inode, TracedFile::default())));
        Ok(())
    }

    fn make_due(&mut self) {
        self.read();
        for TracedFile { recent, due, .. } in self.files.values_mut() {
            due.dirtied.append(&mut recent.dirtied);
            due.removed.append(&mut recent.removed);
        }
    }

    fn read(&mut self) {
        if self.failure.is_some() {
            return;
        }

        let drained = self.queue.drain(&mut |data| {
            let id = u16::from_ne_bytes(field(data, 0)?);
            if id == self.hotplug_id {
                self.failure = Some("a CPU went online or offline".to_owned());
                return Some(());
            }

            let layout = self.layouts.iter().find(|layout| layout.id == id)?;
            #[cfg(test)]
            if self.ignored == Some(layout.meaning) {
                return Some(());
            }

            let number_at = |offset| field(data, offset).map(u64::from_ne_bytes);
            let Some(file) = self.files.get_mut(&number_at(layout.inode_offset)?) else { return Some(()) };
            match layout.meaning {
                PageEvent::Dirtied => _ = file.recent.dirtied.insert(number_at(layout.index_offset?)?),
                PageEvent::Removed => _ = file.recent.removed.insert(number_at(layout.index_offset?)?),
                PageEvent::Doubt(why) => file.doubt = Some(why),
            }
            Some(())
        });
        if let Err(error) = drained {
            self.failure = Some(error.to_string());
        }
    }
}

impl EventLayout {
    fn read(tracefs: &TraceFileSystem, (name, inode_field, meaning): WantedTracepoint) -> io::Result<EventLayout> {
        let format = tracefs.format_of(name)?;
        let layout = || {
            let index_offset = match meaning {
                PageEvent::Dirtied | PageEvent::Removed => Some(format.offset_of("index")?),
                PageEvent::Doubt(_) => None,
            };
            let inode_offset = format.offset_of(inode_field)?;
            Some(EventLayout { id: format.id()?, meaning, inode_field, inode_offset, index_offset })
        };
        layout().ok_or_else(|| io::Error::other("its format is unknown"))
    }
}

/// Returns the bytes that a folio can cover if it starts at this page. An event does not give its size. But a folio is
/// aligned to its size, and is at most as large as a huge page, which is what one page of page table entries maps.
fn largest_folio_at(index: u64, page_bytes: u64) -> Range<u64> {
    let n_pages = 1 << index.trailing_zeros().min((page_bytes / 8).ilog2());
    index.saturating_mul(page_bytes)..index.saturating_add(n_pages).saturating_mul(page_bytes)
}

/// Returns `false` for a file that uses DAX, or may.
fn has_page_cache(file: &File) -> bool {
    const STATX_ATTR_DAX: u64 = 0x0020_0000;

    // This is a `struct statx`, whose second word is `stx_attributes`. The libc crate does not have it for every target.
    let mut status = [0_u64; 32];
    // SAFETY: the descriptor is open, the path is a C string, and the buffer has the size of the structure.
    let result = unsafe {
        libc::syscall(libc::SYS_statx, file.as_raw_fd(), c"".as_ptr(), libc::AT_EMPTY_PATH, 0, status.as_mut_ptr())
    };
    result == 0 && status[1] & STATX_ATTR_DAX == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_stands_for_the_largest_folio_that_can_start_at_its_page() {
        let pages =
            [0, 1, 6, 48, 4096].map(|index| largest_folio_at(index, 4096)).map(|it| it.start >> 12..it.end >> 12);
        assert_eq!(pages, [0..512, 1..2, 6..8, 48..64, 4096..4608]);
        assert_eq!(largest_folio_at(0, 64 << 10), 0..512 << 20);
    }
}
