//! Reads the request log of one route, in the form that `copepod_api::log_search` describes.
//!
//! The files are merged by time, because two gateways write at once while one replaces the other. Only files that
//! overlap have a block in memory. For the last lines of a log, a first pass counts the matches.

use std::{fs::File, io, os::unix::fs::FileExt, path::PathBuf};

use copepod_api::{
    Timestamp,
    log_search::{GONE_PREFIX, READ_PREFIX, compile_pattern, notice},
    time::{SignedDuration, rfc3339},
};
use copepod_proto::nodes::LogRequest;
use memchr::{memchr, memrchr};
use nix::fcntl::OFlag;
use regex::bytes::Regex;

use crate::{
    directory::{ListedLogFile, RequestLogDirectory},
    names::{LogFileName, LogFileRole, SiteName},
    time::{self, LineTime},
    writer::DROPPED,
};

/// How much is read at once. Lines are much shorter.
const BLOCK_BYTES: u64 = 64 << 10;

/// The modification time of a file comes from a coarser clock than the times of its lines.
const CLOCK_MARGIN: SignedDuration = SignedDuration::from_secs(2);

pub struct RequestLogReader {
    path: PathBuf,
    site: SiteName,
    files: Vec<OpenLogFile>,
    selection: LineSelection,
    /// Whether the client has asked for a period, and so must learn if some of it is gone.
    has_period: bool,
    /// The `LineSelection::newest` that the client knows.
    reported: Option<LineTime>,
}

struct OpenLogFile {
    name: LogFileName,
    file: File,
    /// Where reading begins.
    start: u64,
    offset: u64,
    /// As of the last listing, so that a busy site cannot prolong a search.
    length: u64,
    block: Vec<u8>,
    /// Where the unread part of `block` begins.
    place: usize,
    /// No unread line is earlier.
    earliest: LineTime,
}

/// Decides about each line, and collects the output.
struct LineSelection {
    node: String,
    since: LineTime,
    until: LineTime,
    pattern: Option<Regex>,
    tail: TailPass,
    /// The time up to which the log has been read or skipped. A follower resumes after it, without its `since`.
    newest: LineTime,
    /// The number of dropped lines that the client does not know of, and the time of the last.
    dropped: Option<(u64, LineTime)>,
    output: Vec<u8>,
}

#[derive(Clone, Copy)]
enum TailPass {
    Counting { n_wanted: u64, n_matches: u64 },
    Printing { n_to_skip: u64 },
}

impl RequestLogReader {
    /// `path` is the directory of the node's request logs.
    pub fn open(path: PathBuf, node: &str, request: &LogRequest) -> io::Result<RequestLogReader> {
        let terms = request.requests.clone().unwrap_or_default();
        let bound = |text: &Option<String>, default| {
            text.as_deref().map_or(Ok(default), str::parse::<Timestamp>).map_err(io::Error::other)
        };
        let since = bound(&request.since_time, Timestamp::MIN)?;
        let pattern = Some(terms.pattern.as_str()).filter(|text| !text.is_empty());
        let tail = match request.tail_lines {
            Some(lines) => TailPass::Counting { n_wanted: lines.try_into().unwrap_or(0), n_matches: 0 },
            None => TailPass::Printing { n_to_skip: 0 },
        };

        let mut reader = RequestLogReader {
            path,
            site: SiteName::new(&terms.namespace_uid, &terms.route),
            files: Vec::new(),
            selection: LineSelection {
                node: node.to_owned(),
                since: time::format(since),
                until: time::format(bound(&terms.until_time, Timestamp::MAX)?),
                pattern: pattern.map(compile_pattern).transpose().map_err(io::Error::other)?,
                tail,
                newest: time::format(since.checked_sub(SignedDuration::from_nanos(1)).unwrap_or(since)),
                dropped: None,
                output: Vec::new(),
            },
            has_period: request.since_time.is_some() || terms.until_time.is_some(),
            reported: None,
        };
        reader.refresh()?;
        Ok(reader)
    }

    /// Reads at most one block, and returns the next lines, of which there may be none. Returns `None` at the end.
    pub fn step(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut unread: Vec<&mut OpenLogFile> = self.files.iter_mut().filter(|file| file.has_unread()).collect();
        unread.sort_by_key(|file| file.earliest);
        let next = unread.get(1).map(|file| file.earliest);

        match (unread.first_mut(), self.selection.tail) {
            (Some(file), _) => file.read_up_to(next, &mut self.selection)?,
            (None, TailPass::Counting { n_wanted, n_matches }) => {
                self.selection.tail = TailPass::Printing { n_to_skip: n_matches.saturating_sub(n_wanted) };
                self.files.iter_mut().for_each(OpenLogFile::rewind);
            }
            (None, TailPass::Printing { .. }) => {
                self.report_position();
                if self.selection.output.is_empty() {
                    return Ok(None);
                }
            }
        }
        Ok(Some(std::mem::take(&mut self.selection.output)))
    }

    /// Finds the lines that have been written since `step` has reached the end.
    pub fn refresh(&mut self) -> io::Result<()> {
        let Some(directory) = RequestLogDirectory::open(&self.path)? else { return Ok(()) };
        let listed = directory.list(Some(&self.site))?;
        self.files.retain(|file| listed.iter().any(|it| it.name == file.name));

        let mut removed_until = None;
        for ListedLogFile { name, n_bytes, modified } in listed {
            if name.role == LogFileRole::Removal {
                removed_until = removed_until.max(Some(name.time));
            } else if let Some(file) = self.files.iter_mut().find(|file| file.name == name) {
                file.length = n_bytes;
            } else if time::format(name.time) <= self.selection.until
                && let Some(file) = directory.open_existing(&name, OFlag::O_RDONLY)?
            {
                let is_earlier =
                    time::format(modified.saturating_add(CLOCK_MARGIN).unwrap_or(modified)) < self.selection.since;
                self.files.push(OpenLogFile::new(name, file, if is_earlier { n_bytes } else { 0 }, n_bytes));
            }
        }

        removed_until.into_iter().for_each(|until| self.report_removal(until));
        Ok(())
    }

    fn report_removal(&mut self, until: Timestamp) {
        let selection = &mut self.selection;
        let time = time::format(until);
        if time > selection.newest && time >= selection.since && (self.has_period || self.reported.is_some()) {
            let message = format!(
                "node {} has removed requests from before {} because of their age or the size of the log",
                selection.node,
                rfc3339(until)
            );
            selection.output.extend(notice(GONE_PREFIX, &message));
        }
        selection.newest = selection.newest.max(time);
    }

    fn report_position(&mut self) {
        let LineSelection { node, newest, dropped, output, .. } = &mut self.selection;
        if let Some((n_dropped, last)) = dropped.take() {
            let last = rfc3339(time::parse(&last).unwrap_or_default());
            let message =
                format!("node {node} dropped {n_dropped} lines up to {last}, because its disk was too slow or full");
            output.extend(notice(GONE_PREFIX, &message));
        }

        if self.reported.replace(*newest) != Some(*newest) {
            output.extend(notice(READ_PREFIX, &format!("{node} {}", String::from_utf8_lossy(newest))));
        }
    }
}

impl OpenLogFile {
    fn new(name: LogFileName, file: File, start: u64, length: u64) -> OpenLogFile {
        let earliest = time::format(name.time);
        OpenLogFile { name, file, start, offset: start, length, block: Vec::new(), place: 0, earliest }
    }

    fn has_unread(&self) -> bool {
        self.place < self.block.len() || self.offset < self.length
    }

    fn rewind(&mut self) {
        self.offset = self.start;
        self.earliest = time::format(self.name.time);
    }

    /// Offers the lines of one block, until one is later than `limit`.
    fn read_up_to(&mut self, limit: Option<LineTime>, selection: &mut LineSelection) -> io::Result<()> {
        if self.block.is_empty() {
            self.read_block()?;
        }

        while let Some(length) = memchr(b'\n', &self.block[self.place..]) {
            if let Some((time, text)) = time::split(&self.block[self.place..][..length]) {
                self.earliest = *time;
                if limit.is_some_and(|limit| *time > limit) {
                    return Ok(());
                }
                selection.offer(time, text);
            }
            self.place += length + 1;
        }
        self.block = Vec::new();
        self.place = 0;
        Ok(())
    }

    /// Reads complete lines.
    fn read_block(&mut self) -> io::Result<()> {
        self.block = vec![0; BLOCK_BYTES.min(self.length - self.offset) as usize];
        let n_read = self.file.read_at(&mut self.block, self.offset)?;
        let n_complete = memrchr(b'\n', &self.block[..n_read]).map_or(0, |place| place + 1);
        self.block.truncate(n_complete);

        match n_complete {
            // The file is damaged here.
            0 if n_read as u64 == BLOCK_BYTES => self.offset += BLOCK_BYTES,
            // The last line is still being written.
            0 => self.length = self.offset,
            _ => self.offset += n_complete as u64,
        }
        Ok(())
    }
}

impl LineSelection {
    fn offer(&mut self, time: &LineTime, text: &[u8]) {
        self.newest = self.newest.max(*time);
        if *time < self.since || *time > self.until {
            return;
        }

        if let Some(count) = text.strip_prefix(DROPPED.as_bytes()) {
            if let TailPass::Printing { n_to_skip: 0 } = self.tail {
                let count: u64 = String::from_utf8_lossy(count).parse().unwrap_or(0);
                self.dropped = Some((self.dropped.map_or(0, |(before, _)| before).saturating_add(count), *time));
            }
            return;
        }
        if self.pattern.as_ref().is_some_and(|pattern| !pattern.is_match(text)) {
            return;
        }

        match &mut self.tail {
            TailPass::Counting { n_matches, .. } => *n_matches += 1,
            TailPass::Printing { n_to_skip: n_to_skip @ 1.. } => *n_to_skip -= 1,
            TailPass::Printing { .. } => {
                for part in [time, &b" "[..], self.node.as_bytes(), b" ", text, b"\n"] {
                    self.output.extend_from_slice(part);
                }
            }
        }
    }
}
