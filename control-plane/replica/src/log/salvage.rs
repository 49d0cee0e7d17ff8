//! Reads what can be read of a damaged log, and changes nothing.

use raft::prelude::Entry;

use super::{
    FRAME_HEADER_BYTES, LogError, Segment,
    replay::{LogRecord, frame_at},
};
use crate::{
    disk::{ReplicaDisk, is_log_file},
    synced_position::SyncedPosition,
};

#[derive(Default)]
pub struct SalvagedLog {
    /// The entries that follow the snapshot without a gap.
    pub kept: Vec<Entry>,
    /// Intact entries behind a gap. They build on what is missing, so they cannot be applied.
    pub stranded: Vec<Entry>,
    /// Whether `kept` has every entry that may have been acknowledged.
    pub is_whole: bool,
    /// Something that was written after the last kept entry cannot be read.
    has_gap: bool,
}

/// `snapshot_index` is the last index that the snapshot holds.
pub fn salvage(disk: &impl ReplicaDisk, snapshot_index: u64) -> Result<SalvagedLog, LogError> {
    let failed = |name: &str, error| LogError::Io { path: disk.place(name), error };
    let mut log = SalvagedLog::default();
    let synced = SyncedPosition::read(disk).map_err(|error| failed("", error))?;
    // Where the last good frame ends, and whether something unreadable lies before it.
    let mut end = SyncedPosition::default();
    let mut has_gap_before_end = false;
    for name in disk.list().map_err(|error| failed("", error))?.iter().filter(|name| is_log_file(name)) {
        let content = disk.read(name).map_err(|error| failed(name, error))?;
        let Ok(mut segment) = Segment::open(disk, name, &content) else {
            // A segment appears whole or not at all, so this is no torn write.
            log.has_gap = true;
            has_gap_before_end = true;
            continue;
        };
        while segment.bytes < content.len() as u64 {
            let Some(frame) = frame_at(&content, segment.bytes as usize) else {
                log.has_gap = true;
                segment.bytes += 1;
                continue;
            };
            let records = segment.records(frame);
            log.has_gap |= records.is_err();
            for record in records.into_iter().flatten() {
                if let LogRecord::Entry(entry, _) = record {
                    log.add(entry, snapshot_index);
                }
            }
            segment.bytes += (FRAME_HEADER_BYTES + frame.len()) as u64;
            end = SyncedPosition { segment: segment.number, bytes: segment.bytes };
            has_gap_before_end = log.has_gap;
        }
    }
    // A bad end that was never synced is a torn write, which nobody has acknowledged.
    log.is_whole = !has_gap_before_end && end >= synced;
    Ok(log)
}

impl SalvagedLog {
    fn add(&mut self, entry: Entry, snapshot_index: u64) {
        let next = snapshot_index + self.kept.len() as u64 + 1;
        let follows = match self.has_gap {
            false => entry.index <= next,
            // What cannot be read did no harm if it held no entry, or only those that the snapshot has too. Another term may
            // have replaced entries there.
            true => {
                let is_same_term = self.kept.last().is_some_and(|last| last.term == entry.term);
                entry.index <= snapshot_index + 1 || entry.index == next && is_same_term
            }
        };
        self.has_gap = !follows || !self.stranded.is_empty();
        if self.has_gap {
            return self.stranded.push(entry);
        }
        self.kept.truncate(entry.index.saturating_sub(snapshot_index + 1) as usize);
        if entry.index > snapshot_index {
            self.kept.push(entry);
        }
    }
}
