//! Scans the log of one run for a search, a block at a time.
//!
//! Splitting a log into records costs much more than searching it. So the pattern runs over the unparsed block, and
//! only the records that it touches are parsed. A match may span the records of a long line, so a block that has such
//! records is parsed completely.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::Path,
};

use copepod_api::{Timestamp, time::is_future};
use memchr::{memchr, memmem, memrchr};

use super::{
    pattern::LogPattern,
    reader::{self, RECORD_MAX_BYTES},
    rotated,
};

/// How much is read at once. It also bounds the matches that a run holds while other runs are ahead of it.
const BLOCK_BYTES: usize = 64 << 10;

/// A longer line is searched in pieces.
const LINE_BYTES_MAX: usize = 256 << 10;

/// The lines that a search wants.
pub(super) struct LineFilter {
    pub(super) since: Timestamp,
    pub(super) until: Timestamp,
    pub(super) pattern: Option<LogPattern>,
}

pub(super) struct RunScan {
    /// The unread files with their lengths at the start, so that a busy container cannot prolong the search.
    files: VecDeque<(File, u64)>,
    offset: u64,
    /// The incomplete lines of stdout and stderr.
    partial: [Option<(Timestamp, Vec<u8>)>; 2],
    pub(super) matches: VecDeque<(Timestamp, Vec<u8>)>,
    /// The time of the oldest line that is left.
    pub(super) first: Option<Timestamp>,
    /// Whether older lines may have been removed.
    pub(super) may_be_cut: bool,
}

impl RunScan {
    /// Opens the files of a run that overlap the period.
    pub(super) fn open(log: &Path, filter: &LineFilter) -> io::Result<RunScan> {
        // The current file is opened first. If it is rotated meanwhile, it is recognized among the others.
        let current = File::open(log)?;
        let inode = current.metadata()?.ino();
        let parts = reader::rotated(log)?;
        let mut opened = Vec::new();
        for part in &parts {
            match File::open(part) {
                Ok(file) if file.metadata()?.ino() == inode => break,
                Ok(file) => opened.push(file),
                Err(error) if error.kind() == io::ErrorKind::NotFound => (),
                Err(error) => return Err(error),
            }
        }
        opened.push(current);

        let mut files = VecDeque::new();
        let mut first = None;
        for file in opened {
            let metadata = file.metadata()?;
            let start = first_time(&file)?;
            first = first.or(start);

            let is_earlier = Timestamp::try_from(metadata.modified()?).is_ok_and(|end| is_future(filter.since, end));
            if !is_earlier && start.is_none_or(|start| start <= filter.until) {
                files.push_back((file, metadata.len()));
            }
        }

        let may_be_cut = rotated::may_be_cut(log, parts.len());
        Ok(RunScan { files, offset: 0, partial: [None, None], matches: VecDeque::new(), first, may_be_cut })
    }

    pub(super) fn is_done(&self) -> bool {
        self.files.is_empty() && self.matches.is_empty()
    }

    /// Adds the matches of the next block. All runs of a search share `buffer`.
    pub(super) fn advance(&mut self, buffer: &mut Vec<u8>, filter: &LineFilter) -> io::Result<()> {
        let Some((file, length)) = self.files.front() else { return Ok(()) };
        let block = read_block(file, self.offset, *length, buffer)?;
        if !block.is_empty() {
            self.offset += block.len() as u64;
            self.search_block(block, filter);
            return Ok(());
        }

        self.files.pop_front();
        self.offset = 0;
        if self.files.is_empty() {
            for (at, text) in std::mem::take(&mut self.partial).into_iter().flatten() {
                self.offer(at, text, filter);
            }
        }
        Ok(())
    }

    fn search_block(&mut self, mut block: &[u8], filter: &LineFilter) {
        let has_long_lines = self.partial.iter().any(Option::is_some) || memmem::find(block, b" P ").is_some();
        let candidates = filter.pattern.as_ref().and_then(|pattern| pattern.candidates.as_ref());
        let Some(candidates) = candidates.filter(|_| !has_long_lines) else {
            return self.parse_records(block, filter);
        };

        while !block.is_empty()
            && let Some(found) = candidates.find(block)
        {
            let start = memrchr(b'\n', &block[..found.start()]).map_or(0, |place| place + 1);
            let end = found.end() + record_length(&block[found.end()..]);
            self.parse_records(&block[start..end], filter);
            block = &block[end..];
        }
    }

    fn parse_records(&mut self, mut records: &[u8], filter: &LineFilter) {
        while !records.is_empty() {
            let (line, rest) = records.split_at(record_length(records));
            records = rest;
            let Some(record) = reader::parse(line) else { continue };
            let partial = &mut self.partial[usize::from(record.is_stderr)];
            if record.whole && partial.is_none() && !filter.matches(record.text) {
                continue;
            }

            let Ok(at) = record.at.parse::<Timestamp>() else { continue };
            let mut text = partial.take().map(|(_, text)| text).unwrap_or_default();
            text.extend_from_slice(record.text);
            if record.whole || text.len() >= LINE_BYTES_MAX {
                self.offer(at, text, filter);
            } else {
                *partial = Some((at, text));
            }
        }
    }

    fn offer(&mut self, at: Timestamp, text: Vec<u8>, filter: &LineFilter) {
        if (filter.since..=filter.until).contains(&at) && filter.matches(&text) {
            self.matches.push_back((at, text));
        }
    }
}

impl LineFilter {
    fn matches(&self, text: &[u8]) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| pattern.exact.is_match(text))
    }
}

/// Returns the length of the first record, with its line feed.
fn record_length(records: &[u8]) -> usize {
    memchr(b'\n', records).map_or(records.len(), |place| place + 1)
}

fn first_time(file: &File) -> io::Result<Option<Timestamp>> {
    let mut start = [0; 64];
    let n_bytes = file.read_at(&mut start, 0)?;
    Ok(reader::parse(&start[..n_bytes]).and_then(|record| record.at.parse().ok()))
}

/// Reads complete records at `offset`. The result is empty at the end of the file.
fn read_block<'a>(file: &File, offset: u64, length: u64, buffer: &'a mut Vec<u8>) -> io::Result<&'a [u8]> {
    let mut n_bytes = 0;
    for limit in [BLOCK_BYTES as u64, RECORD_MAX_BYTES] {
        buffer.resize(limit.min(length - offset) as usize, 0);
        n_bytes = file.read_at(buffer, offset)?;
        if let Some(place) = memrchr(b'\n', &buffer[..n_bytes]) {
            n_bytes = place + 1;
            break;
        }
    }
    Ok(&buffer[..n_bytes])
}
