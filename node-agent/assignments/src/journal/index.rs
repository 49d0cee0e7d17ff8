//! Where the journal's current values are in its file.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt};

use super::format::{self, HEAD_BYTES};

/// The deletion of this key marks a file that was rewritten with values missing.
pub const DAMAGED: &str = "damaged";

#[derive(Clone, Default)]
pub struct JournalIndex {
    /// The offset of the next record.
    pub end: u64,
    pub values: BTreeMap<String, ValuePosition>,
    /// The size that the file would have after a rewrite.
    pub needed: u64,
    pub is_damaged: bool,
    pub n_unreadable: usize,
}

#[derive(Clone, Copy)]
pub struct ValuePosition {
    at: u64,
    length: u32,
    checksum: u32,
}

impl ValuePosition {
    /// `None` if the file no longer has what was written.
    pub fn read(self, file: &File) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = vec![0; self.length as usize];
        match file.read_exact_at(&mut bytes, self.at) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read.map(|()| (crc32c::crc32c(&bytes) == self.checksum).then_some(bytes)),
        }
    }
}

impl JournalIndex {
    /// Reads all valid records. `end` is the end of the last one.
    pub fn of(content: &[u8]) -> JournalIndex {
        let mut index = JournalIndex::default();
        loop {
            let rest = &content[index.end as usize..];
            let next = (0..rest.len()).find_map(|n_skipped| Some((n_skipped, format::body(&rest[n_skipped..])?)));
            let Some((n_skipped, body)) = next else {
                index.n_unreadable += if format::is_cut_off(rest) { 0 } else { rest.len() };
                index.is_damaged |= index.n_unreadable > 0;
                return index;
            };
            index.n_unreadable += n_skipped;
            index.end += n_skipped as u64;
            index.take(body);
        }
    }

    /// Adds the record at `end`.
    pub fn take(&mut self, body: &[u8]) {
        self.end += (HEAD_BYTES + body.len()) as u64;
        let mut rest = body;
        while let Some(((key, value), after)) = format::entry(rest) {
            self.is_damaged |= key == DAMAGED;
            let position = value.map(|value| ValuePosition {
                at: self.end - (after.len() + value.len()) as u64,
                length: value.len() as u32,
                checksum: crc32c::crc32c(value),
            });
            let former = match position {
                Some(position) => self.values.insert(key.to_owned(), position),
                None => self.values.remove(key),
            };
            let size = |position: ValuePosition| (2 * HEAD_BYTES + key.len()) as u64 + u64::from(position.length);
            self.needed = self.needed - former.map_or(0, size) + position.map_or(0, size);
            rest = after;
        }
    }
}
