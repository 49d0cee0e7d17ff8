//! How a snapshot stages the files that it captures in blocks: only their changed pages if a trace knows them
//! (`page_trace.rs`), and otherwise completely. It also records what the last pass had to read, and why.

use std::{cmp::Reverse, fs::File, io, os::unix::fs::MetadataExt};

use super::{
    CopyId, TreeSnapshot,
    page_trace::{ChangedPages, NOT_FOLLOWED, PageTrace, TRACED_FILES_MAX},
};
use crate::{ProgressCheck, file_status::FileStatus, size_for_people};

/// A pause reads so much in a few milliseconds. That is worth neither a trace nor an explanation.
const SMALL_READ_BYTES: u64 = 4 << 20;

/// A pause makes a reflink, where it can, instead of reading more than this of a file.
const REFLINK_ABOVE_BYTES: u64 = 128 << 20;

/// What the last pass has read of the files.
#[derive(Clone, Debug, Default)]
pub struct LastPassReads {
    pub n_bytes: u64,
    /// The largest read that a trace did not prevent, and the reason.
    largest: Option<(u64, String)>,
    /// Why a trace did not prevent the reflink of a large file, which takes time for each extent.
    reflinked: Option<String>,
}

impl LastPassReads {
    /// Returns a sentence on why the pause has cost more than the changes, if that was much.
    pub fn detour(&self) -> Option<String> {
        match &self.largest {
            Some((_, why)) if self.n_bytes >= SMALL_READ_BYTES => {
                Some(format!("The pause had to read {}, because {why}", size_for_people(self.n_bytes)))
            }
            _ => self.reflinked.as_ref().map(|why| format!("The pause had to make a reflink, because {why}")),
        }
    }

    fn add(&mut self, n_bytes: u64, why: Option<String>) {
        self.n_bytes += n_bytes;
        if let Some(why) = why.filter(|_| n_bytes >= SMALL_READ_BYTES / 4) {
            self.largest = self.largest.take().max(Some((n_bytes, why)));
        }
    }
}

impl TreeSnapshot {
    pub fn last_pass_reads(&self) -> &LastPassReads {
        &self.reads
    }

    /// Starts to trace the pages of these files, if that is worthwhile and possible. Returns whether it has.
    pub(crate) fn trace_pages(&mut self, mut files: Vec<FileStatus>) -> bool {
        files.sort_unstable_by_key(|found| (Reverse(found.space()), found.inode));
        files.dedup_by_key(|found| found.inode);
        files.truncate(TRACED_FILES_MAX);
        if files.iter().map(FileStatus::space).sum::<u64>() >= SMALL_READ_BYTES {
            self.trace = self.start_trace(&files).map_err(|error| Some(error.to_string()));
        }
        self.trace.is_ok()
    }

    /// Records why no trace is tried.
    pub(crate) fn forgo_trace(&mut self, why: &str) {
        self.trace = Err(Some(why.to_owned()));
    }

    fn start_trace(&self, files: &[FileStatus]) -> io::Result<PageTrace> {
        // Pages that leave the cache count as changed, so the passes would not gain on such files.
        if files.iter().map(FileStatus::space).sum::<u64>() > available_memory()? {
            return Err(io::Error::other("the changed files do not fit in the node's available memory"));
        }

        if std::fs::read_dir("/sys/class/infiniband").is_ok_and(|mut devices| devices.next().is_some()) {
            return Err(io::Error::other("an RDMA device can write to files unnoticed"));
        }

        let is_beside_tree = |probe: &File| probe.metadata().is_ok_and(|found| found.dev() == self.root_identity.0);
        let probe = self.places.iter().filter_map(|place| place.unnamed_file().ok()).find(is_beside_tree);
        let probe = probe.ok_or_else(|| io::Error::other("no file can be staged on the volume's file system"))?;
        PageTrace::start(&probe, &files.iter().map(|found| found.inode).collect::<Vec<_>>())
    }

    /// Stops the kernel's events. Any further pass reads complete files.
    pub(super) fn end_trace(&mut self) {
        if self.trace.is_ok() {
            self.forgo_trace("the capture had to be repeated");
        }
    }

    /// Records that a file is copied completely, by reading it or by a reflink.
    pub(super) fn note_whole_copy(&mut self, found: &FileStatus, is_reflink: bool) {
        let why = self.why_untraced(found);
        if !is_reflink {
            self.reads.add(found.space(), Some(why));
        } else if found.space() >= SMALL_READ_BYTES && why != NOT_FOLLOWED {
            self.reads.reflinked = Some(why);
        }
    }

    /// Returns why the changed pages of a file are not known.
    fn why_untraced(&self, found: &FileStatus) -> String {
        let why = self.trace.as_ref().map_or_else(Clone::clone, |trace| trace.doubt(found));
        why.unwrap_or_else(|| NOT_FOLLOWED.to_owned())
    }

    /// Returns whether a file is captured in blocks. A reflink is better, unless the file's pages are traced.
    pub(super) fn is_blockwise(&self, found: &FileStatus) -> bool {
        let is_traced = || self.trace.as_ref().is_ok_and(|trace| trace.doubt(found).is_none());
        self.blockwise.as_ref().is_some_and(|blockwise| blockwise.covers(found)) && (!self.has_reflinks || is_traced())
    }

    /// Returns where a file differs from its staged blocks, if that is known.
    pub(super) fn changed_pages(&self, found: &FileStatus, earlier: Option<CopyId>) -> Option<ChangedPages> {
        let number = earlier.map(|copy| copy.number).filter(|number| self.has_blocks(*number));
        self.trace.as_ref().ok()?.changes(found, number?)
    }

    /// Returns whether a reflink would make for a shorter pause than staging a file with these changes.
    pub(super) fn prefers_reflink(&self, changes: Option<&ChangedPages>) -> bool {
        self.has_reflinks && changes.is_none_or(|changes| changes.n_bytes() > REFLINK_ABOVE_BYTES)
    }

    /// Stages the blocks of a file that the receiver is missing, in place of `earlier`. `None` if there is no room.
    pub(super) fn stage_blocks(
        &mut self,
        (file, found): (&File, &FileStatus),
        earlier: Option<CopyId>,
        mut changes: Option<ChangedPages>,
        is_last: bool,
        check: ProgressCheck<'_>,
    ) -> io::Result<Option<CopyId>> {
        let is_traced = !is_last && self.trace.as_ref().is_ok_and(|trace| trace.restart(file, found));
        let why = match &changes {
            Some(changes) if changes.are_uncached => {
                Some("pages were written with O_DIRECT, or were evicted from the node's memory".to_owned())
            }
            Some(_) => None,
            None => Some(self.why_untraced(found)),
        };

        self.n_copies += 1;
        let number = self.n_copies;
        let earlier = earlier.filter(|copy| self.has_blocks(copy.number));
        let Some(blockwise) = &mut self.blockwise else { return Ok(None) };
        for copy in earlier.into_iter().chain((0..self.places.len() as u32).map(|place| CopyId { place, number })) {
            let target = (&self.places[copy.place as usize], copy.number);
            let ranges = changes.take().map(|changes| changes.ranges);
            let Some(n_read) = blockwise.stage(target, (file, found), ranges, is_last, check)? else { continue };

            self.reads.add(n_read, why);
            if is_traced && let Ok(trace) = &self.trace {
                trace.note_read(found, copy.number);
            }
            return Ok(Some(copy));
        }
        Ok(None)
    }

    fn has_blocks(&self, number: u32) -> bool {
        self.blockwise.as_ref().is_some_and(|blockwise| blockwise.has(number))
    }
}

/// Returns how much the page cache can hold.
fn available_memory() -> io::Result<u64> {
    let text = std::fs::read_to_string("/proc/meminfo")?;
    let value = text.lines().find_map(|line| line.strip_prefix("MemAvailable:")?.strip_suffix("kB"));
    let kib = value.and_then(|value| value.trim().parse::<u64>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| io::Error::other("/proc/meminfo does not state the available memory"))
}
