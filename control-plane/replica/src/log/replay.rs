//! Reads the log when a server starts, and tells whole frames from torn ones and from damage.

use std::{collections::VecDeque, io};

use prost::Message as _;
use raft::prelude::{Entry, HardState};

use super::{
    DiskLog, ENTRY, EntryLocation, FRAME_HEADER_BYTES, FRAME_MAGIC, HARD_STATE, HEADER, LogError, LogReserve, Segment,
    place, segment_name,
};
use crate::{
    crc32c,
    disk::{ReplicaDisk, is_log_file},
    encrypted_files,
    synced_position::{self, SyncedPosition, SyncedPositionWriter},
};

impl<D: ReplicaDisk> DiskLog<D> {
    /// Reads the log. `before` is the index and term of the snapshot; entries up to it are dropped.
    pub fn open(disk: D, before: (u64, u64)) -> Result<DiskLog<D>, LogError> {
        let names = disk.list().map_err(|error| LogError::Io { path: disk.place(""), error })?;
        let names: Vec<String> = names.into_iter().filter(|name| is_log_file(name)).collect();
        let mut log = DiskLog {
            keys: disk.keys(),
            reserve: LogReserve::new(disk.reserve_bytes()),
            disk,
            segments: VecDeque::new(),
            next: 1,
            places: VecDeque::new(),
            terms: VecDeque::new(),
            tail: VecDeque::new(),
            tail_bytes: 0,
            before,
            hard_state: HardState::default(),
            has_unwritten_hard_state: false,
            bytes: 0,
            frame: Vec::new(),
            position_writer: SyncedPositionWriter::default(),
        };
        let failed = |disk: &D, name: &str, error| LogError::Io { path: disk.place(name), error };
        let synced =
            SyncedPosition::read(&log.disk).map_err(|error| failed(&log.disk, synced_position::FILE, error))?;
        for (place, name) in names.iter().enumerate() {
            let content = log.disk.read(name).map_err(|error| failed(&log.disk, name, error))?;
            let is_last = place + 1 == names.len();
            let good = log.read_segment(name, &content, is_last, synced)?;
            if good.bytes < content.len() as u64 {
                tracing::warn!(
                    file = %log.disk.place(name).display(), offset = good.bytes,
                    "truncated an incomplete write at the end of the Raft log, left by a crash; it was never \
                     acknowledged"
                );
                let cut = log.disk.truncate(name, good.bytes);
                cut.map_err(|error| failed(&log.disk, name, error))?;
            }
            if is_last && (SyncedPosition { segment: good.number, bytes: good.bytes }) > synced {
                log.make_durable(&good, &content, synced).map_err(|error| failed(&log.disk, name, error))?;
            }
            log.next = good.number + 1;
            log.segments.push_back(good);
        }
        if log.next <= synced.segment {
            let what = "the file is missing, although it was synced to disk";
            let path = log.disk.place(&segment_name(synced.segment));
            return Err(LogError::Damaged { path, offset: 0, what });
        }
        Ok(log)
    }

    /// Writes the end of the log once more and synchronises it, before anybody relies on it. A process that was killed
    /// may have written this data without synchronising it, and then the next power failure could lose it. And after a
    /// failed sync the kernel may take data for written that is not.
    fn make_durable(&mut self, segment: &Segment, content: &[u8], synced: SyncedPosition) -> io::Result<()> {
        let from = if synced.segment == segment.number { synced.bytes } else { 0 };
        let loose = content.get(from as usize..segment.bytes as usize).unwrap_or_default();
        self.disk.write_at(&segment.name, from, loose)?;
        self.disk.sync(&segment.name)?;
        self.position_writer.write(&mut self.disk, SyncedPosition { segment: segment.number, bytes: segment.bytes });
        Ok(())
    }

    fn read_segment(
        &mut self,
        name: &str,
        content: &[u8],
        is_last: bool,
        synced: SyncedPosition,
    ) -> Result<Segment, LogError> {
        let mut segment = Segment::open(&self.disk, name, content)?;
        let number = segment.number;
        let path = self.disk.place(name);
        let damaged = |offset: usize, what: &'static str| LogError::Damaged { path: path.clone(), offset, what };
        while segment.bytes < content.len() as u64 {
            let offset = segment.bytes as usize;
            let Some(records) = frame_at(content, offset) else {
                let was_synced = SyncedPosition { segment: number, bytes: segment.bytes } < synced;
                let good_follows = || (offset + 1..content.len()).any(|later| frame_at(content, later).is_some());
                if was_synced || !is_last || good_follows() {
                    return Err(damaged(offset, "frame checksum mismatch"));
                }
                break;
            };
            self.read_records(records, &mut segment).map_err(|what| damaged(offset, what))?;
            segment.bytes += (FRAME_HEADER_BYTES + records.len()) as u64;
        }
        if number == synced.segment && segment.bytes < synced.bytes {
            return Err(damaged(segment.bytes as usize, "the file is shorter than when it was synced to disk"));
        }
        Ok(segment)
    }

    fn read_records(&mut self, frame: &[u8], segment: &mut Segment) -> Result<(), &'static str> {
        for record in segment.records(frame)? {
            match record {
                LogRecord::Entry(entry, place) => {
                    segment.last = segment.last.max(entry.index);
                    self.read_entry(entry, place)?;
                }
                LogRecord::HardState(hard_state) => self.hard_state = hard_state,
            }
        }
        Ok(())
    }

    fn read_entry(&mut self, entry: Entry, place: EntryLocation) -> Result<(), &'static str> {
        if entry.index <= self.before.0 {
            // The snapshot holds this entry. Later indexes that were read before it are from an earlier leader, and
            // were replaced when this entry was written.
            self.forget();
            return Ok(());
        }
        if entry.index > self.last_index() + 1 {
            return Err("an entry is missing before this one");
        }
        self.push(entry, place);
        Ok(())
    }
}

pub(super) enum LogRecord {
    Entry(Entry, EntryLocation),
    HardState(HardState),
}

impl Segment {
    /// Reads the header of a file. `bytes` is then the offset of its first frame.
    pub(super) fn open(disk: &impl ReplicaDisk, name: &str, content: &[u8]) -> Result<Segment, LogError> {
        let damaged = |what: &'static str| LogError::Damaged { path: disk.place(name), offset: 0, what };
        let key = disk.keys().get(encrypted_files::key_named(content));
        let key = key.map_err(|_| LogError::Key { path: disk.place(name) })?;
        if key.is_none() && !content.starts_with(HEADER) {
            return Err(damaged("unsupported log header"));
        }
        let number = name.trim_end_matches(".log").parse().map_err(|_| damaged("the file name is not a number"))?;
        let header = if key.is_some() { encrypted_files::HEADER_BYTES } else { HEADER.len() };
        Ok(Segment { name: name.to_owned(), number, bytes: header as u64, last: 0, key })
    }

    /// Decodes the content of the frame at the offset `bytes`.
    pub(super) fn records(&self, frame: &[u8]) -> Result<Vec<LogRecord>, &'static str> {
        const BAD: &str = "unreadable record";
        let mut records = Vec::new();
        let mut rest = frame;
        while let [kind, a, b, c, d, after @ ..] = rest {
            let length = u32::from_le_bytes([*a, *b, *c, *d]) as usize;
            let (bytes, after) = after.split_at_checked(length).ok_or(BAD)?;
            records.push(match *kind {
                ENTRY => {
                    let from = FRAME_HEADER_BYTES + frame.len() - after.len() - length;
                    LogRecord::Entry(self.decode(bytes).ok_or(BAD)?, place(self.number, self.bytes, from, bytes))
                }
                HARD_STATE => LogRecord::HardState(HardState::decode(bytes).map_err(|_| BAD)?),
                _ => return Err("unknown record type, possibly from a newer version"),
            });
            rest = after;
        }
        if rest.is_empty() { Ok(records) } else { Err(BAD) }
    }
}

/// The content of the frame at `offset`, if there is a good one.
pub(super) fn frame_at(content: &[u8], offset: usize) -> Option<&[u8]> {
    let header = content.get(offset..offset + FRAME_HEADER_BYTES)?;
    let word = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    if header[..4] != FRAME_MAGIC {
        return None;
    }
    let start = offset + FRAME_HEADER_BYTES;
    let records = content.get(start..start.checked_add(word(4) as usize)?)?;
    (crc32c(records) == word(8)).then_some(records)
}
