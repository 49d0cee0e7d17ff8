//! A history's files: segments that are appended to, of which the oldest is removed.
//!
//! A segment is two files. `N.index` has a line of JSON for each transaction, and `N.objects` the objects that these
//! lines point to. Nothing of them is kept in memory.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, BufRead, BufReader},
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use copepod_api::{Key, Object, Revision, Timestamp, time::SignedDuration};
use serde::{Deserialize, Serialize};

use crate::PastIncident;

const VERSION: u32 = 1;

/// A segment holds about this part of the bytes or of the time. So much is lost at once, or kept too long.
const SEGMENTS: u32 = 24;

/// A byte of an index counts as this many, because questions read indexes whole and objects one by one.
const INDEX_WEIGHT: u64 = 8;

/// A moment of the cluster. A ring has every change after its horizon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HistoryHorizon {
    pub revision: Revision,
    pub at: Timestamp,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Line {
    Begins {
        version: u32,
        after: HistoryHorizon,
    },
    Txn(IndexEntry),
    /// Nothing was to be recorded up to here.
    Reached(HistoryHorizon),
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IndexEntry {
    /// The revisions of the transaction's first and last change.
    pub first: Revision,
    pub revision: Revision,
    pub at: Timestamp,
    pub user: Arc<str>,
    pub by: Arc<str>,
    pub is_system: bool,
    pub changes: Vec<IndexChange>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct IndexChange {
    pub key: Key,
    pub kind: PastChangeKind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<KeptText>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incident: Option<PastIncident>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PastChangeKind {
    Created,
    Changed,
    /// Also where it only began to terminate.
    Deleted,
}

/// The offset, length and checksum of an object's JSON.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct KeptText(u64, u32, u32);

impl KeptText {
    pub fn read(self, objects: &File) -> io::Result<Vec<u8>> {
        let KeptText(offset, length, checksum) = self;
        if offset + u64::from(length) > objects.metadata()?.len() {
            return Err(io::Error::other("an object is missing"));
        }
        let mut text = vec![0; length as usize];
        objects.read_exact_at(&mut text, offset)?;
        if crc32c::crc32c(&text) == checksum { Ok(text) } else { Err(io::Error::other("an object is damaged")) }
    }
}

/// A clone reads what was written until then, even if the files are removed.
#[derive(Clone)]
pub struct HistorySegment {
    number: u64,
    pub after: HistoryHorizon,
    index: Arc<File>,
    pub objects: Arc<File>,
    index_bytes: u64,
    object_bytes: u64,
    has_entries: bool,
}

impl HistorySegment {
    fn open(directory: &Path, number: u64) -> io::Result<HistorySegment> {
        let open = |end| {
            File::options().read(true).write(true).create(true).truncate(false).open(path(directory, number, end))
        };
        let (index, objects) = (open("index")?, open("objects")?);
        Ok(HistorySegment {
            number,
            after: HistoryHorizon::default(),
            index_bytes: index.metadata()?.len(),
            object_bytes: objects.metadata()?.len(),
            index: Arc::new(index),
            objects: Arc::new(objects),
            has_entries: true,
        })
    }

    fn header(&self) -> Option<HistoryHorizon> {
        let mut first = Vec::new();
        BufReader::new(&*self.index).read_until(b'\n', &mut first).ok()?;
        match serde_json::from_slice(&first) {
            Ok(Line::Begins { version: VERSION, after }) if first.ends_with(b"\n") => Some(after),
            _ => None,
        }
    }

    fn index_text(&self) -> io::Result<Vec<u8>> {
        let mut text = vec![0; self.index_bytes as usize];
        self.index.read_exact_at(&mut text, 0)?;
        Ok(text)
    }

    /// Oldest first.
    pub fn entries(&self) -> io::Result<Vec<IndexEntry>> {
        let mut entries = Vec::new();
        for line in self.index_text()?.split_inclusive(|byte| *byte == b'\n') {
            if let Line::Txn(entry) = serde_json::from_slice(line)? {
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    /// Cuts off what a crash has left unfinished, and returns how far the rest reaches.
    fn recover(&mut self) -> io::Result<HistoryHorizon> {
        let (mut reached, mut whole) = (self.after, 0);
        self.has_entries = false;
        for line in self.index_text()?.split_inclusive(|byte| *byte == b'\n') {
            let is_kept = |change: &IndexChange| change.before.is_none_or(|text| text.read(&self.objects).is_ok());
            reached = match serde_json::from_slice(line).ok().filter(|_| line.ends_with(b"\n")) {
                Some(Line::Begins { after, .. } | Line::Reached(after)) => after,
                Some(Line::Txn(entry)) if entry.changes.iter().all(is_kept) => {
                    self.has_entries = true;
                    HistoryHorizon { revision: entry.revision, at: entry.at }
                }
                _ => break,
            };
            whole += line.len() as u64;
        }
        self.index.set_len(whole)?;
        self.index_bytes = whole;
        Ok(reached)
    }

    fn weight(&self) -> u64 {
        self.index_bytes * INDEX_WEIGHT + self.object_bytes
    }

    fn sync(&self) -> io::Result<()> {
        self.objects.sync_data()?;
        self.index.sync_data()
    }
}

fn path(directory: &Path, number: u64, end: &str) -> PathBuf {
    directory.join(format!("{number:016}.{end}"))
}

pub struct HistoryRing {
    directory: PathBuf,
    bytes_max: u64,
    /// Empty only after an error.
    pub segments: VecDeque<HistorySegment>,
    /// All transactions up to here are recorded.
    pub reached: HistoryHorizon,
    /// What is to be appended to the files of the last segment.
    index: Vec<u8>,
    objects: Vec<u8>,
}

/// Many small transactions share a write, and a large one is not in memory twice.
const BUFFER_BYTES_MAX: usize = 256 * 1024;

impl HistoryRing {
    pub fn open(directory: PathBuf, bytes_max: u64) -> io::Result<HistoryRing> {
        // There are Secrets in it.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let names = fs::read_dir(&directory)?.flatten().map(|entry| entry.file_name());
        let mut numbers: Vec<u64> =
            names.filter_map(|name| name.to_str()?.strip_suffix(".index")?.parse().ok()).collect();
        numbers.sort_unstable();
        let mut ring = HistoryRing {
            directory,
            bytes_max,
            segments: VecDeque::new(),
            reached: HistoryHorizon::default(),
            index: Vec::new(),
            objects: Vec::new(),
        };
        for number in &numbers {
            let segment = HistorySegment::open(&ring.directory, *number)?;
            let Some(after) = segment.header() else {
                // The last one was just being begun. Behind any other, what is older is of no use.
                while Some(number) != numbers.last() && !ring.segments.is_empty() {
                    ring.remove_oldest()?;
                }
                ring.remove(*number)?;
                continue;
            };
            ring.segments.push_back(HistorySegment { after, ..segment });
        }
        match ring.segments.back_mut() {
            Some(last) => ring.reached = last.recover()?,
            None => ring.begin_segment()?,
        }
        Ok(ring)
    }

    /// Forgets everything, and begins at this horizon.
    pub fn restart(&mut self, horizon: HistoryHorizon) -> io::Result<()> {
        while !self.segments.is_empty() {
            self.remove_oldest()?;
        }
        (self.index, self.objects, self.reached) = (Vec::new(), Vec::new(), horizon);
        self.begin_segment()
    }

    /// `before` has the former object of each change.
    pub fn append(&mut self, mut entry: IndexEntry, before: &[Option<&Arc<Object>>]) -> io::Result<()> {
        // After a start, the replica applies its log again.
        if entry.changes.is_empty() || entry.revision <= self.reached.revision {
            return Ok(());
        }
        for (change, object) in entry.changes.iter_mut().zip(before) {
            let Some(text) = object.map(|object| object.bytes()) else { continue };
            let offset = self.last()?.object_bytes + self.objects.len() as u64;
            change.before = Some(KeptText(offset, text.len() as u32, crc32c::crc32c(&text)));
            self.objects.extend_from_slice(&text);
            self.write_if_full()?;
        }
        self.reached = HistoryHorizon { revision: entry.revision, at: entry.at };
        self.last()?.has_entries = true;
        self.add_line(&Line::Txn(entry))?;
        self.write_if_full()
    }

    fn add_line(&mut self, line: &Line) -> io::Result<()> {
        serde_json::to_writer(&mut self.index, line)?;
        self.index.push(b'\n');
        Ok(())
    }

    fn last(&mut self) -> io::Result<&mut HistorySegment> {
        self.segments.back_mut().ok_or_else(|| io::Error::other("failed to create a history segment"))
    }

    fn write_if_full(&mut self) -> io::Result<()> {
        if self.index.len() + self.objects.len() < BUFFER_BYTES_MAX { Ok(()) } else { self.write() }
    }

    fn write(&mut self) -> io::Result<()> {
        let (index, objects) = (std::mem::take(&mut self.index), std::mem::take(&mut self.objects));
        let last = self.last()?;
        last.objects.write_all_at(&objects, last.object_bytes)?;
        last.index.write_all_at(&index, last.index_bytes)?;
        last.object_bytes += objects.len() as u64;
        last.index_bytes += index.len() as u64;
        Ok(())
    }

    /// Writes what was appended, and removes what is too much or too old.
    pub fn flush(&mut self, now: Timestamp, keep: SignedDuration) -> io::Result<()> {
        self.write()?;
        let bytes_max = self.bytes_max / u64::from(SEGMENTS);
        let last = self.last()?;
        let is_old = now.duration_since(last.after.at) > keep / SEGMENTS as i32;
        if last.weight() > bytes_max || last.has_entries && is_old {
            // Only the last segment is checked at a start.
            last.sync()?;
            self.begin_segment()?;
        }
        while let Some(second) = self.segments.get(1)
            && (now.duration_since(second.after.at) > keep
                || self.segments.iter().map(HistorySegment::weight).sum::<u64>() > self.bytes_max)
        {
            self.remove_oldest()?;
        }
        Ok(())
    }

    /// Makes durable all that was appended, and how far that reaches.
    pub fn sync(&mut self) -> io::Result<()> {
        self.add_line(&Line::Reached(self.reached))?;
        self.write()?;
        self.last()?.sync()?;
        File::open(&self.directory)?.sync_all()
    }

    fn begin_segment(&mut self) -> io::Result<()> {
        let number = self.segments.back().map_or(0, |last| last.number + 1);
        self.remove(number)?;
        let segment = HistorySegment::open(&self.directory, number)?;
        self.segments.push_back(HistorySegment { after: self.reached, has_entries: false, ..segment });
        self.add_line(&Line::Begins { version: VERSION, after: self.reached })?;
        self.write()
    }

    fn remove_oldest(&mut self) -> io::Result<()> {
        self.segments.front().map_or(Ok(()), |oldest| self.remove(oldest.number))?;
        self.segments.pop_front();
        Ok(())
    }

    fn remove(&self, number: u64) -> io::Result<()> {
        ["objects", "index"].iter().try_for_each(|end| match fs::remove_file(path(&self.directory, number, end)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        })
    }
}
