//! The tree as the passes of a snapshot saw it. It is compressed in memory: a pause must not wait for a disk, and the
//! disk may be full.
//!
//! Each pass adds a layer, which replaces the paths that the pass has selected. Layers are merged only when they are read,
//! after the pause. Any name of a hard link may be the first one then, so a layer can have a complete entry for each.

use std::{collections::HashMap, io};

use super::kept_files::{FileSlot, KeptFile, KeptFiles};
use crate::{ArchiveRecord, ContentId, InodeAttributes, TreeEntry, TreeEntryKind, malformed, selection::TreeSelection};

/// Records are compressed in blocks of at least this size, which is that of some hundred entries.
const BLOCK_BYTES: usize = 64 << 10;

/// zstd's fastest regular level.
const COMPRESSION_LEVEL: i32 = 1;

/// In place of the slot of a record that is no file.
const NO_SLOT: FileSlot = FileSlot::MAX;

/// The records of one pass, in place of everything that earlier layers have in `selection`.
pub(super) struct ListingLayer {
    pub selection: TreeSelection,
    pub records: PackedRecords,
}

/// Each record follows its slot, its depth, its name and its length. The depths imply each `Up`. A fingerprint, which
/// would not shrink, is left out if the slot has it.
#[derive(Default)]
pub(super) struct PackedRecords {
    /// With their lengths before compression.
    blocks: Vec<(Box<[u8]>, usize)>,
    /// What is not compressed yet.
    rest: Vec<u8>,
}

impl PackedRecords {
    pub fn push(
        &mut self,
        path: &[Vec<u8>],
        mut record: ArchiveRecord,
        slot: Option<FileSlot>,
        files: &KeptFiles,
    ) -> io::Result<()> {
        if matches!(record, ArchiveRecord::Up) {
            return Ok(());
        }
        if let Some((fingerprint, kept)) = fingerprint_in(&mut record).zip(slot.and_then(|slot| files.get(slot))) {
            fingerprint.take_if(|version| *version == kept.version);
        }

        let name = path.last().map_or(&[][..], Vec::as_slice);
        for number in [slot.unwrap_or(NO_SLOT), path.len() as u32, name.len() as u32] {
            self.rest.extend_from_slice(&number.to_le_bytes());
        }
        self.rest.extend_from_slice(name);

        self.rest.extend_from_slice(&[0; 4]);
        let start = self.rest.len();
        record.encode(&mut self.rest);
        let length = (self.rest.len() - start) as u32;
        self.rest[start - 4..start].copy_from_slice(&length.to_le_bytes());

        if self.rest.len() >= BLOCK_BYTES {
            let block = zstd::bulk::compress(&self.rest, COMPRESSION_LEVEL)?;
            self.blocks.push((Box::from(&block[..]), self.rest.len()));
            self.rest.clear();
        }
        Ok(())
    }
}

/// The records that one walk would have given, each with what is kept of it if it is a file.
pub(super) struct ListedRecords<'a> {
    readers: Vec<LayerReader<'a>>,
    files: &'a KeptFiles,
    n_open_directories: usize,
    /// The numbers of hard links in the order of their appearance, by their numbers in the layers.
    links: HashMap<u32, u32>,
}

impl<'a> ListedRecords<'a> {
    /// Merges layers, of which the oldest comes first.
    pub fn of(layers: &'a [ListingLayer], files: &'a KeptFiles) -> ListedRecords<'a> {
        let readers = layers.iter().enumerate().map(|(index, layer)| LayerReader {
            records: &layer.records,
            later: &layers[index + 1..],
            n_blocks_read: 0,
            block: Vec::new(),
            position: 0,
            path: Vec::new(),
            next: None,
        });
        ListedRecords { readers: readers.collect(), files, n_open_directories: 0, links: HashMap::new() }
    }

    fn read(&mut self) -> io::Result<Option<(ArchiveRecord, Option<KeptFile>)>> {
        loop {
            self.readers.iter_mut().try_for_each(LayerReader::fill)?;
            let unfinished = self.readers.iter_mut().filter(|reader| reader.next.is_some());
            let first = unfinished.min_by(|one, other| one.path.cmp(&other.path));

            let depth = first.as_ref().map_or(0, |reader| reader.path.len());
            if depth < self.n_open_directories {
                self.n_open_directories -= 1;
                return Ok(Some((ArchiveRecord::Up, None)));
            }

            // A deeper record is below a directory that a later pass has replaced with a note.
            let Some((record, slot)) = first.and_then(|reader| reader.next.take()) else { return Ok(None) };
            if depth == self.n_open_directories {
                return self.complete(record, slot).map(Some);
            }
        }
    }

    /// Numbers a hard link, and adds what is kept of a file.
    fn complete(&mut self, mut record: ArchiveRecord, slot: FileSlot) -> io::Result<(ArchiveRecord, Option<KeptFile>)> {
        if let ArchiveRecord::Entry(entry) = &mut record {
            self.n_open_directories += usize::from(entry.kind == TreeEntryKind::Directory);
            if entry.inode != 0 {
                let unused = self.links.len() as u32 + 1;
                entry.inode = *self.links.entry(entry.inode).or_insert(unused);
                if entry.inode != unused {
                    entry.kind = TreeEntryKind::HardLink;
                    entry.attributes = InodeAttributes::default();
                }
            }
        }

        let Some(fingerprint) = fingerprint_in(&mut record) else { return Ok((record, None)) };
        let kept = self.files.get(slot).ok_or_else(|| io::Error::other("the snapshot has lost track of a file"))?;
        fingerprint.get_or_insert(kept.version);
        Ok((record, Some(kept)))
    }
}

impl Iterator for ListedRecords<'_> {
    type Item = io::Result<(ArchiveRecord, Option<KeptFile>)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}

/// Reads the records of one layer that no later layer replaces.
struct LayerReader<'a> {
    records: &'a PackedRecords,
    later: &'a [ListingLayer],
    n_blocks_read: usize,
    block: Vec<u8>,
    position: usize,
    /// The path of `next`.
    path: Vec<Vec<u8>>,
    next: Option<(ArchiveRecord, FileSlot)>,
}

impl LayerReader<'_> {
    /// Sets `next`, unless the layer has ended.
    fn fill(&mut self) -> io::Result<()> {
        while self.next.is_none() && self.fill_block()? {
            let mut rest = &self.block[self.position..];
            let slot = take_number(&mut rest)?;
            let depth = take_number(&mut rest)? as usize;
            let name = take_bytes(&mut rest)?;
            let encoded = take_bytes(&mut rest)?;
            self.position = self.block.len() - rest.len();

            self.path.resize(depth, Vec::new());
            if let Some(last) = self.path.last_mut() {
                name.clone_into(last);
            }
            if !self.later.iter().any(|layer| layer.selection.contains(&self.path)) {
                self.next = Some((ArchiveRecord::decode(encoded)?, slot));
            }
        }
        Ok(())
    }

    /// Returns whether there is another record.
    fn fill_block(&mut self) -> io::Result<bool> {
        while self.position == self.block.len() {
            self.block = match self.records.blocks.get(self.n_blocks_read) {
                Some((block, length)) => zstd::bulk::decompress(block, *length)?,
                None if self.n_blocks_read == self.records.blocks.len() => self.records.rest.clone(),
                None => return Ok(false),
            };
            self.n_blocks_read += 1;
            self.position = 0;
        }
        Ok(true)
    }
}

fn fingerprint_in(record: &mut ArchiveRecord) -> Option<&mut Option<ContentId>> {
    match record {
        ArchiveRecord::Entry(TreeEntry { kind: TreeEntryKind::File { fingerprint, .. }, .. }) => Some(fingerprint),
        _ => None,
    }
}

fn take_number(block: &mut &[u8]) -> io::Result<u32> {
    let (number, rest) = block.split_first_chunk().ok_or_else(|| malformed("a listing is cut"))?;
    *block = rest;
    Ok(u32::from_le_bytes(*number))
}

fn take_bytes<'a>(block: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    let length = take_number(block)? as usize;
    block.split_off(..length).ok_or_else(|| malformed("a listing is cut"))
}
