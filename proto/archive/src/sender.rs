//! Sends the records of a tree with the chunks that the other side lacks. Several cores hash and compress them.

use std::{
    collections::HashSet,
    fs::File,
    io,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use copepod_base::lock;
use zstd::{bulk::Compressor, zstd_safe::CParameter};

use crate::{
    ArchiveRecord, ChunkContent, ContentId, FileChunk, TreeEntry, TreeEntryKind, VolumeLink,
    chunks::{content_id, read_chunks},
    ordered_work::OrderedWork,
};

/// Compression is most of the work of a backup. On programs, libraries and text, zstd's default level takes over twice
/// as long as this one with these matches, and stores about 3 % less.
const COMPRESSION_LEVEL: i32 = 1;
const MATCH_BYTES_MIN: u32 = 6;

pub(crate) fn new_compressor() -> io::Result<Compressor<'static>> {
    let mut compressor = Compressor::new(COMPRESSION_LEVEL)?;
    compressor.set_parameter(CParameter::MinMatch(MATCH_BYTES_MIN))?;
    Ok(compressor)
}

/// The chunks and fingerprints that the other side has. Clones share them.
///
/// There are two for each file, so only the first half of each is kept. The receiver looks up the complete id, and would
/// fail the transfer if two ever had the same half.
#[derive(Clone)]
pub struct KnownIds {
    /// The last byte of an id selects its set. A single set would need its old and its new memory at once to grow.
    sets: Arc<[Mutex<HashSet<[u8; 16]>>]>,
}

impl Default for KnownIds {
    fn default() -> KnownIds {
        KnownIds { sets: (0..=u8::MAX).map(|_| Mutex::default()).collect() }
    }
}

impl KnownIds {
    #[cfg(test)]
    pub(crate) fn new(ids: HashSet<ContentId>) -> KnownIds {
        let known = KnownIds::default();
        ids.into_iter().for_each(|id| _ = known.insert(id));
        known
    }

    pub(crate) fn contains(&self, id: &ContentId) -> bool {
        lock(&self.sets[usize::from(id[31])]).contains(&first_half(id))
    }

    /// Returns whether it is new.
    pub(crate) fn insert(&self, id: ContentId) -> bool {
        lock(&self.sets[usize::from(id[31])]).insert(first_half(&id))
    }
}

fn first_half(id: &ContentId) -> [u8; 16] {
    id.as_chunks().0[0]
}

enum Outgoing {
    Record(ArchiveRecord),
    Chunk { offset: u64, bytes: Bytes, id: Option<ContentId> },
}

/// What it was given may not reach the link before `finish`.
pub(crate) struct TreeSender<'a> {
    link: &'a mut VolumeLink,
    known: KnownIds,
    deduplicates: bool,
    work: OrderedWork<Outgoing, io::Result<ArchiveRecord>>,
}

impl<'a> TreeSender<'a> {
    pub fn new(link: &'a mut VolumeLink, known: KnownIds, deduplicates: bool) -> io::Result<TreeSender<'a>> {
        let known_chunks = deduplicates.then(|| known.clone());
        let work = OrderedWork::new(move || {
            let known = known_chunks.clone();
            let mut compressor = new_compressor()?;
            Ok(Box::new(move |outgoing| match outgoing {
                Outgoing::Record(record) => Ok(record),
                Outgoing::Chunk { offset, bytes, id } => {
                    let id = id.unwrap_or_else(|| content_id(&bytes));
                    let content = match known.as_ref().is_some_and(|known| known.contains(&id)) {
                        true => ChunkContent::Known,
                        false => ChunkContent::Compressed(compressor.compress(&bytes)?),
                    };
                    Ok(ArchiveRecord::Chunk(FileChunk { offset, length: bytes.len() as u32, id, content }))
                }
            }))
        })?;
        Ok(TreeSender { link, known, deduplicates, work })
    }

    /// A file whose fingerprint the other side knows is not read.
    pub fn send(&mut self, record: ArchiveRecord, file: Option<&File>) -> io::Result<()> {
        let ArchiveRecord::Entry(TreeEntry { kind: TreeEntryKind::File { size, fingerprint }, .. }) = record else {
            return self.push_record(record);
        };
        self.push_record(record)?;
        if fingerprint.is_some_and(|fingerprint| self.known.contains(&fingerprint)) {
            return self.push_record(ArchiveRecord::Unchanged);
        }
        let Some(file) = file else { return Ok(()) };
        read_chunks(file, size, &mut |offset, bytes| self.push_chunk(offset, bytes))
    }

    /// Sends the data of a file ahead of its tree, for as long as the file `is_same`. Returns whether it was so to its
    /// end. Then the other side knows it by its fingerprint.
    pub fn send_ahead(
        &mut self,
        file: &File,
        size: u64,
        fingerprint: ContentId,
        is_same: &dyn Fn() -> bool,
    ) -> io::Result<bool> {
        let mut has_changed = false;
        let read = read_chunks(file, size, &mut |offset, bytes| {
            has_changed = offset > 0 && !is_same();
            if has_changed { Err(io::ErrorKind::Interrupted.into()) } else { self.push_chunk(offset, bytes) }
        });
        if !has_changed {
            read?;
        }
        let is_whole = !has_changed && is_same();
        if is_whole {
            self.known.insert(fingerprint);
        }
        self.push_record(ArchiveRecord::Known(Vec::from_iter(is_whole.then_some(fingerprint))))?;
        Ok(is_whole)
    }

    /// Returns whether the other side has this chunk.
    pub fn has_sent(&self, id: &ContentId) -> bool {
        self.known.contains(id)
    }

    /// Ends chunks that were sent ahead and are no version of a file. The other side keeps them for the tree.
    pub fn end_chunks_ahead(&mut self) -> io::Result<()> {
        self.push_record(ArchiveRecord::Known(Vec::new()))
    }

    /// Sends the entry of a file whose chunks the caller sends.
    pub fn send_entry(&mut self, entry: TreeEntry) -> io::Result<()> {
        self.push_record(ArchiveRecord::Entry(entry))
    }

    /// Refers to a chunk that the other side has.
    pub fn push_known_chunk(&mut self, offset: u64, length: u32, id: ContentId) -> io::Result<()> {
        self.push_record(ArchiveRecord::Chunk(FileChunk { offset, length, id, content: ChunkContent::Known }))
    }

    /// For a long stretch without anything to send.
    pub fn keep_alive(&mut self) -> io::Result<()> {
        self.link.keep_alive()
    }

    pub fn finish(mut self) -> io::Result<()> {
        while let Some(record) = self.work.next_of_all()? {
            self.queue(record?)?;
        }
        Ok(())
    }

    fn push_record(&mut self, record: ArchiveRecord) -> io::Result<()> {
        let n_bytes = record.n_bytes_in_memory();
        self.push(Outgoing::Record(record), n_bytes)
    }

    pub fn push_chunk(&mut self, offset: u64, bytes: Bytes) -> io::Result<()> {
        self.push_hashed_chunk(offset, bytes, None)
    }

    /// Sends a chunk whose id the caller may have computed already.
    pub fn push_hashed_chunk(&mut self, offset: u64, bytes: Bytes, id: Option<ContentId>) -> io::Result<()> {
        let n_bytes = size_of::<ArchiveRecord>() + bytes.len();
        self.push(Outgoing::Chunk { offset, bytes, id }, n_bytes)
    }

    fn push(&mut self, outgoing: Outgoing, n_bytes: usize) -> io::Result<()> {
        self.work.push(outgoing, n_bytes);
        while let Some(record) = self.work.next_ready()? {
            self.queue(record?)?;
        }
        Ok(())
    }

    /// Only here does a chunk become known, so the first of equal chunks has the data, whichever was hashed first.
    fn queue(&mut self, mut record: ArchiveRecord) -> io::Result<()> {
        if let ArchiveRecord::Chunk(chunk) = &mut record
            && self.deduplicates
            && !self.known.insert(chunk.id)
        {
            chunk.content = ChunkContent::Known;
        }
        self.link.queue(&record).map(drop)
    }
}
