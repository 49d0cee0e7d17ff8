//! A history's files: segments that are appended to. The oldest is removed for its age, and old ones are thinned when
//! the ring is full (`thinning.rs`).
//!
//! A segment is two files. `N.index` has a line of JSON for each transaction, and `N.objects` the objects that these
//! lines point to. They are kept in memory only while the disk refuses them (`appended_file.rs`).
//!
//! The first line of an index may name a data key. Then each object is encrypted, and their file is `N.KEY.objects`. So
//! a segment gets another key by writing a second such file and then replacing the index, which a crash cannot tear.

mod appended_file;
mod thinning;

use std::{
    collections::{BTreeMap, VecDeque},
    fs::{self, File},
    io::{self, BufRead, BufReader},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use copepod_api::{
    Key, Object, Revision, Timestamp,
    time::{self, SignedDuration},
};
use copepod_encryption::{DataKey, DataKeys};
use serde::{Deserialize, Serialize};

pub use self::thinning::share_of;
use self::{appended_file::AppendedFile, thinning::Thinning};
use crate::PastIncident;

const VERSION: u32 = 1;
const VERSION_ENCRYPTED: u32 = 2;
/// A segment from which the changes of some namespaces were removed.
const VERSION_THINNED: u32 = 3;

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
        #[serde(default)]
        key: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        thinning: Option<Thinning>,
    },
    Txn(IndexEntry),
    /// Nothing was to be recorded up to here.
    Reached(HistoryHorizon),
}

impl Line {
    fn begins(after: HistoryHorizon, key: u64, thinning: Option<Thinning>) -> Line {
        let version = match (&thinning, key) {
            (Some(_), _) => VERSION_THINNED,
            (None, DataKey::NONE) => VERSION,
            (None, _) => VERSION_ENCRYPTED,
        };
        Line::Begins { version, after, key, thinning }
    }

    fn append_to(&self, index: &mut Vec<u8>) -> io::Result<()> {
        serde_json::to_writer(&mut *index, self)?;
        index.push(b'\n');
        Ok(())
    }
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
    /// Some of its changes were removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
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

/// The offset, length and checksum of an object's JSON, as it is in the file.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct KeptText(u64, u32, u32);

impl KeptText {
    /// Appends an object to `out`, which will be written to `objects` at `start`.
    fn append(text: &[u8], objects: &KeptObjects, start: u64, out: &mut Vec<u8>) -> io::Result<KeptText> {
        let offset = start + out.len() as u64;
        let sealed =
            objects.key.as_ref().map(|key| key.cipher.seal(&offset.to_le_bytes(), text.to_vec())).transpose()?;
        let text = sealed.as_deref().unwrap_or(text);
        out.extend_from_slice(text);
        Ok(KeptText(offset, text.len() as u32, crc32c::crc32c(text)))
    }

    pub fn read(self, KeptObjects { file: objects, key }: &KeptObjects) -> io::Result<Vec<u8>> {
        let KeptText(offset, length, checksum) = self;
        if offset + u64::from(length) > objects.length() {
            return Err(io::Error::other("an object is missing"));
        }
        let text = objects.read(offset, length as usize)?;
        match key {
            _ if crc32c::crc32c(&text) != checksum => Err(io::Error::other("an object is damaged")),
            Some(key) => key.cipher.open(&offset.to_le_bytes(), &text),
            None => Ok(text),
        }
    }
}

/// The file with the objects of a segment.
pub struct KeptObjects {
    file: AppendedFile,
    key: Option<Arc<DataKey>>,
}

impl KeptObjects {
    fn open(
        directory: &Path,
        number: u64,
        key: Option<Arc<DataKey>>,
        thinning: Option<&Thinning>,
    ) -> io::Result<KeptObjects> {
        Ok(KeptObjects {
            file: AppendedFile::open(&path(directory, number, &objects_end(DataKey::id_of(&key), thinning)))?,
            key,
        })
    }
}

/// Each way to write a segment again leads to another name.
fn objects_end(key: u64, thinning: Option<&Thinning>) -> String {
    let key = if key == DataKey::NONE { String::new() } else { format!("{key:016x}.") };
    let pass = thinning.map(|thinning| format!("thinned-{}.", thinning.pass)).unwrap_or_default();
    format!("{key}{pass}objects")
}

/// A clone reads what was written until then, even if the files are removed.
#[derive(Clone)]
pub struct HistorySegment {
    number: u64,
    pub after: HistoryHorizon,
    index: Arc<AppendedFile>,
    pub objects: Arc<KeptObjects>,
    index_bytes: u64,
    object_bytes: u64,
    has_entries: bool,
    thinning: Option<Thinning>,
    /// Its weight by `share_of`, once it is closed and somebody has asked.
    shares: Arc<OnceLock<BTreeMap<Arc<str>, u64>>>,
}

/// The first line of an index.
struct Header {
    after: HistoryHorizon,
    key: u64,
    thinning: Option<Thinning>,
}

impl HistorySegment {
    fn open(directory: &Path, number: u64, header: Header, keys: &DataKeys) -> io::Result<HistorySegment> {
        let index = AppendedFile::open(&path(directory, number, "index"))?;
        let objects = KeptObjects::open(directory, number, keys.get(header.key)?, header.thinning.as_ref())?;
        Ok(HistorySegment {
            number,
            after: header.after,
            index_bytes: index.length(),
            object_bytes: objects.file.length(),
            index: Arc::new(index),
            objects: Arc::new(objects),
            has_entries: true,
            thinning: header.thinning,
            shares: Arc::default(),
        })
    }

    fn header(index: File) -> Option<Header> {
        let mut first = Vec::new();
        BufReader::new(index).read_until(b'\n', &mut first).ok()?;
        match serde_json::from_slice(&first).ok().filter(|_| first.ends_with(b"\n"))? {
            Line::Begins { version: VERSION..=VERSION_THINNED, after, key, thinning } => {
                Some(Header { after, key, thinning })
            }
            _ => None,
        }
    }

    pub fn key_id(&self) -> u64 {
        DataKey::id_of(&self.objects.key)
    }

    fn objects_end(&self) -> String {
        objects_end(self.key_id(), self.thinning.as_ref())
    }

    /// All lines but the first, each with the file of its objects.
    fn lines(&self) -> io::Result<Vec<(Line, Arc<KeptObjects>)>> {
        let text = self.index_text()?;
        let lines = text.split_inclusive(|byte| *byte == b'\n').skip(1);
        lines.map(|line| Ok((serde_json::from_slice(line)?, self.objects.clone()))).collect()
    }

    /// Writes the segment again with these lines and the current key. The key or the thinning must be a new one.
    fn rewritten(
        &self,
        directory: &Path,
        keys: &DataKeys,
        thinning: Option<Thinning>,
        lines: Vec<(Line, Arc<KeptObjects>)>,
    ) -> io::Result<HistorySegment> {
        let key = keys.current();
        let header = Header { after: self.after, key: DataKey::id_of(&key), thinning };
        let objects = KeptObjects::open(directory, self.number, key, header.thinning.as_ref())?;
        let (mut index, mut texts) = (Vec::new(), Vec::new());
        Line::begins(header.after, header.key, header.thinning.clone()).append_to(&mut index)?;
        for (mut line, source) in lines {
            if let Line::Txn(entry) = &mut line {
                for text in entry.changes.iter_mut().filter_map(|change| change.before.as_mut()) {
                    *text = KeptText::append(&text.read(&source)?, &objects, 0, &mut texts)?;
                }
            }
            line.append_to(&mut index)?;
        }
        let draft = path(directory, self.number, "new");
        for (file, content) in [(&objects.file, texts), (&AppendedFile::open(&draft)?, index)] {
            // An attempt that has failed may have left a part.
            file.truncate(0)?;
            file.append(&content);
            file.sync()?;
        }
        File::open(directory)?.sync_all()?;
        fs::rename(draft, path(directory, self.number, "index"))?;
        File::open(directory)?.sync_all()?;
        let segment = HistorySegment::open(directory, self.number, header, keys)?;
        Ok(HistorySegment { has_entries: self.has_entries, ..segment })
    }

    fn index_text(&self) -> io::Result<Vec<u8>> {
        self.index.read(0, self.index_bytes as usize)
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
        self.index.truncate(whole)?;
        self.index_bytes = whole;
        Ok(reached)
    }

    fn weight(&self) -> u64 {
        self.index_bytes * INDEX_WEIGHT + self.object_bytes
    }

    fn sync(&self) -> io::Result<()> {
        self.objects.file.sync()?;
        self.index.sync()
    }

    /// Writes what is only in memory. Objects come first, so that no line points to a missing one.
    fn write(&self) -> io::Result<()> {
        self.objects.file.write()?;
        self.index.write()
    }

    fn n_unwritten(&self) -> usize {
        self.objects.file.n_unwritten() + self.index.n_unwritten()
    }
}

fn path(directory: &Path, number: u64, end: &str) -> PathBuf {
    directory.join(format!("{number:016}.{end}"))
}

pub struct HistoryRing {
    directory: PathBuf,
    bytes_max: u64,
    keys: DataKeys,
    /// Empty only while no file can be created. The ring then begins at the present.
    pub segments: VecDeque<HistorySegment>,
    /// All transactions up to here are recorded.
    pub reached: HistoryHorizon,
    /// What is to be appended to the files of the last segment.
    index: Vec<u8>,
    objects: Vec<u8>,
}

/// Many small transactions share a write, and a large one is not in memory twice.
const BUFFER_BYTES_MAX: usize = 256 * 1024;

/// How much a ring keeps in memory while the disk refuses it. On a full disk, the Raft log stops long before.
const UNWRITTEN_BYTES_MAX: usize = 32 * 1024 * 1024;

impl HistoryRing {
    pub fn open(directory: PathBuf, bytes_max: u64, keys: DataKeys) -> io::Result<HistoryRing> {
        // There are Secrets in it.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let names = fs::read_dir(&directory)?.flatten().map(|entry| entry.file_name());
        let mut numbers: Vec<u64> =
            names.filter_map(|name| name.to_str()?.strip_suffix(".index")?.parse().ok()).collect();
        numbers.sort_unstable();
        let mut ring = HistoryRing {
            directory,
            bytes_max,
            keys,
            segments: VecDeque::new(),
            reached: HistoryHorizon::default(),
            index: Vec::new(),
            objects: Vec::new(),
        };
        for number in &numbers {
            let Some(header) = HistorySegment::header(File::open(path(&ring.directory, *number, "index"))?) else {
                // The last one was just being begun. Behind any other, what is older is of no use.
                while Some(number) != numbers.last() && !ring.segments.is_empty() {
                    ring.remove_oldest()?;
                }
                ring.remove(*number)?;
                continue;
            };
            // It had joined the one before it when the server crashed.
            if ring.segments.back().is_some_and(|before| before.last_number() >= *number) {
                ring.remove(*number)?;
                continue;
            }
            let segment = HistorySegment::open(&ring.directory, *number, header, &ring.keys)?;
            ring.remove_except(*number, &["index", &segment.objects_end()])?;
            ring.segments.push_back(segment);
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
        // If this fails, `flush` tries again and reports the error.
        let _ = self.begin_segment();
        Ok(())
    }

    /// `before` has the former object of each change.
    pub fn append(&mut self, mut entry: IndexEntry, before: &[Option<&Arc<Object>>]) -> io::Result<()> {
        // After a start, the replica applies its log again.
        if entry.changes.is_empty() || entry.revision <= self.reached.revision {
            return Ok(());
        }
        if self.segments.is_empty() {
            self.reached = HistoryHorizon { revision: entry.revision, at: entry.at };
            return Ok(());
        }
        for (change, object) in entry.changes.iter_mut().zip(before) {
            let Some(text) = object.map(|object| object.bytes()) else { continue };
            let (objects, start) = self.last().map(|last| (last.objects.clone(), last.object_bytes))?;
            change.before = Some(KeptText::append(&text, &objects, start, &mut self.objects)?);
            self.write_if_full()?;
        }
        self.reached = HistoryHorizon { revision: entry.revision, at: entry.at };
        self.last()?.has_entries = true;
        self.add_line(&Line::Txn(entry))?;
        self.write_if_full()
    }

    fn add_line(&mut self, line: &Line) -> io::Result<()> {
        line.append_to(&mut self.index)
    }

    fn last(&mut self) -> io::Result<&mut HistorySegment> {
        self.segments.back_mut().ok_or_else(|| io::Error::other("failed to create a history segment"))
    }

    /// Empties a full buffer. A failed write is an error only if too much is waiting in memory.
    fn write_if_full(&mut self) -> io::Result<()> {
        if self.index.len() + self.objects.len() < BUFFER_BYTES_MAX {
            return Ok(());
        }
        match self.write() {
            Err(error) if self.is_overflowing() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns whether the disk has refused more than may be kept in memory.
    pub fn is_overflowing(&self) -> bool {
        self.segments.back().is_some_and(|last| last.n_unwritten() > UNWRITTEN_BYTES_MAX)
    }

    /// Appends the buffer to the last segment. Readers see it even if the disk refuses it.
    fn write(&mut self) -> io::Result<()> {
        let (index, objects) = (std::mem::take(&mut self.index), std::mem::take(&mut self.objects));
        let last = self.last()?;
        last.objects.file.append(&objects);
        last.index.append(&index);
        last.object_bytes += objects.len() as u64;
        last.index_bytes += index.len() as u64;
        last.write()
    }

    /// Writes what was appended, and removes what is too much. No clock counts here but that of the transactions.
    pub fn flush(&mut self, keep: SignedDuration) -> io::Result<()> {
        if self.segments.is_empty() {
            self.begin_segment()?;
        }
        self.write()?;
        self.close_segment_if_full(self.reached.at, keep)?;
        if self.weight() > self.bytes_max {
            self.thin(keep)?;
        }
        // Thinning leaves a mark for each namespace, and does not touch the last segment.
        while self.segments.len() > 1 && self.weight() > self.bytes_max {
            self.remove_oldest()?;
        }
        // One segment at a time, so that questions need not wait long. The newest is first: it is still written to.
        let current = self.keys.current_id();
        if let Some(place) = self.segments.iter().rposition(|segment| segment.key_id() != current) {
            let segment = &self.segments[place];
            self.replace(place, segment.thinning.clone(), segment.lines()?)?;
        }
        Ok(())
    }

    fn weight(&self) -> u64 {
        self.segments.iter().map(HistorySegment::weight).sum()
    }

    fn replace(
        &mut self,
        place: usize,
        thinning: Option<Thinning>,
        lines: Vec<(Line, Arc<KeptObjects>)>,
    ) -> io::Result<()> {
        let segment = self.segments[place].rewritten(&self.directory, &self.keys, thinning, lines)?;
        self.remove_except(segment.number, &["index", &segment.objects_end()])?;
        self.segments[place] = segment;
        Ok(())
    }

    /// Removes what is too old.
    pub fn expire(&mut self, now: Timestamp, keep: SignedDuration) -> io::Result<()> {
        let is_old = |at: Timestamp| now.duration_since(at) > keep;
        if is_old(self.reached.at) {
            self.close_segment_if_full(now, keep)?;
        }
        loop {
            // A segment ends where the next one starts, but either time may be from a wrong clock. Times in the future
            // say nothing, and one that is far in the past counts only when the one before it is old too.
            let starts = || self.segments.iter().map(|segment| segment.after.at);
            let is_known = |at: &Timestamp| !time::is_future(*at, now);
            let start = starts().next().filter(is_known);
            let end = starts().skip(1).find(is_known);
            if !(start.is_none_or(is_old) && end.is_some_and(is_old)) {
                return Ok(());
            }
            self.remove_oldest()?;
        }
    }

    fn close_segment_if_full(&mut self, at: Timestamp, keep: SignedDuration) -> io::Result<()> {
        let bytes_max = self.segment_weight();
        let last = self.last()?;
        let is_long = at.duration_since(last.after.at).abs() > keep / SEGMENTS as i32;
        if last.weight() > bytes_max || last.has_entries && is_long {
            // Only the last segment is checked at a start.
            last.sync()?;
            self.begin_segment()?;
        }
        Ok(())
    }

    /// Makes durable all that was appended, and how far that reaches.
    pub fn sync(&mut self) -> io::Result<()> {
        self.write()?;
        self.add_line(&Line::Reached(self.reached))?;
        self.write()?;
        self.last()?.sync()?;
        File::open(&self.directory)?.sync_all()
    }

    fn begin_segment(&mut self) -> io::Result<()> {
        let number = self.segments.back().map_or(0, |last| last.last_number() + 1);
        self.remove(number)?;
        let header = Header { after: self.reached, key: self.keys.current_id(), thinning: None };
        let segment = HistorySegment::open(&self.directory, number, header, &self.keys)?;
        let key = segment.key_id();
        self.segments.push_back(HistorySegment { has_entries: false, ..segment });
        self.add_line(&Line::begins(self.reached, key, None))?;
        // A full disk must not keep the server from starting. `flush` tries again and reports the error.
        let _ = self.write();
        Ok(())
    }

    fn remove_oldest(&mut self) -> io::Result<()> {
        self.segments.front().map_or(Ok(()), |oldest| self.remove(oldest.number))?;
        self.segments.pop_front();
        Ok(())
    }

    fn remove(&self, number: u64) -> io::Result<()> {
        self.remove_except(number, &["index"])?;
        self.remove_except(number, &[])
    }

    /// Removes the files of a segment, except those whose names end so.
    fn remove_except(&self, number: u64, kept: &[&str]) -> io::Result<()> {
        let prefix = format!("{number:016}.");
        for entry in fs::read_dir(&self.directory)?.flatten() {
            if entry.file_name().to_string_lossy().strip_prefix(&prefix).is_some_and(|end| !kept.contains(&end)) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}
