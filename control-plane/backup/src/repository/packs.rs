//! Packs: files with many sealed pieces, so that a million small files are not a million requests to a store.

use std::{
    collections::{BTreeMap, HashMap},
    io::{self, Read, Write},
    thread::JoinHandle,
};

use copepod_archive::{ContentId, PackId, PackRange, about, malformed};
use copepod_base::{lock, task};

use super::{
    BackupRepository, StoredStream, sha256,
    tree_cache::TreeCache,
    uploads::{NewPack, PackOwner, RECORDED_BYTES_MIN, UploadRecord},
};
use crate::{hex, restore::Concatenation, store::if_found};

/// A pack is stored when it has this size. One is in memory while another is on its way.
const PACK_BYTES: usize = 16 << 20;

/// The size of the pieces of a stream before they are compressed.
const PIECE_BYTES: usize = 4 << 20;

/// Reading so much in vain costs less than another request. The blocks that a backup needs of an old pack are that far apart.
const GAP_BYTES_MAX: u32 = 256 << 10;

/// A request ends with the piece that crosses a multiple of this. Short ones can run side by side, and reuse memory.
const RUN_BYTES: u32 = 4 << 20;

fn place(pack: &PackId, offset: u32) -> Vec<u8> {
    [&pack[..], &offset.to_le_bytes()].concat()
}

/// Sorts the ranges, and divides them into those that one request reads.
fn runs_of(ranges: &mut Vec<PackRange>) -> Vec<&[PackRange]> {
    ranges.sort_unstable();
    ranges.dedup();
    ranges.chunk_by(is_near).collect()
}

/// Whether one request reads both pieces, and what is between them.
pub(super) fn is_near(one: &PackRange, next: &PackRange) -> bool {
    one.pack == next.pack
        && one.offset / RUN_BYTES == next.offset / RUN_BYTES
        && next.offset.saturating_sub(one.offset) <= one.length.saturating_add(GAP_BYTES_MAX)
}

pub(super) fn end_of(piece: &PackRange) -> u64 {
    u64::from(piece.offset) + u64::from(piece.length)
}

/// Stored pieces of streams, by the SHA-256 of their content.
pub(super) type KnownPieces = HashMap<ContentId, PackRange>;

pub(super) struct PackWriter {
    repository: BackupRepository,
    pack: PackId,
    bytes: Vec<u8>,
    /// Whose chunks the pack has, and the content of its upload record.
    owner: Option<PackOwner>,
    entries: Vec<u8>,
    cache: Option<TreeCache>,
    upload: Option<JoinHandle<io::Result<()>>>,
}

impl PackWriter {
    pub fn new(repository: &BackupRepository) -> PackWriter {
        PackWriter {
            repository: repository.clone(),
            pack: rand::random(),
            bytes: Vec::new(),
            owner: None,
            entries: Vec::new(),
            cache: None,
            upload: None,
        }
    }

    /// Adds a chunk that a later attempt can reuse. The owner may change only after `end_pack`.
    pub fn add_reusable(
        &mut self,
        owner: &PackOwner,
        id: &ContentId,
        length: u32,
        piece: Vec<u8>,
    ) -> io::Result<PackRange> {
        let range = self.add(piece)?;
        self.owner.get_or_insert_with(|| owner.clone());
        UploadRecord::append(&mut self.entries, id, length, range);
        Ok(range)
    }

    fn add(&mut self, piece: Vec<u8>) -> io::Result<PackRange> {
        if self.bytes.len() >= PACK_BYTES {
            self.begin_upload()?;
        }

        let offset = self.bytes.len() as u32;
        let sealed = self.repository.keys.seal(&place(&self.pack, offset), piece)?;
        let range = PackRange { pack: self.pack, offset, length: sealed.len() as u32 };
        if self.bytes.is_empty() {
            // Pages that stay unused cost nothing, and growing would copy the pack again and again.
            self.bytes.reserve_exact(PACK_BYTES + PIECE_BYTES);
        }
        self.bytes.extend_from_slice(&sealed);

        if let Some(cache) = &self.cache {
            cache.put(&range, &sealed);
        }
        Ok(range)
    }

    /// Returns when all pieces are durable.
    pub fn finish(&mut self) -> io::Result<()> {
        self.end_pack()?;
        self.wait()
    }

    /// The next piece begins another pack.
    pub fn end_pack(&mut self) -> io::Result<()> {
        if self.bytes.is_empty() { Ok(()) } else { self.begin_upload() }
    }

    fn begin_upload(&mut self) -> io::Result<()> {
        self.wait()?;

        let repository = self.repository.clone();
        let pack = std::mem::replace(&mut self.pack, rand::random());
        let name = repository.name_of(&pack);
        let bytes = std::mem::take(&mut self.bytes);
        let entries = std::mem::take(&mut self.entries);
        let owner = self.owner.take().filter(|_| bytes.len() >= RECORDED_BYTES_MIN);
        let record = owner.map(|owner| UploadRecord { attempt: repository.attempt.clone(), owner, pack });
        lock(&repository.new_packs).push(NewPack { id: pack, name: name.clone(), record: record.clone() });

        self.upload = Some(task::isolated_thread("pack upload", move || {
            repository.store.put(&name, bytes)?;
            record.map_or(Ok(()), |record| repository.write_sealed(&record.name(), entries))
        })?);
        Ok(())
    }

    fn wait(&mut self) -> io::Result<()> {
        self.upload.take().map_or(Ok(()), |upload| upload.join().unwrap_or_else(|_| Err(has_panicked())))
    }
}

impl Drop for PackWriter {
    fn drop(&mut self) {
        // Whoever drops it early has an error to report already.
        let _ = self.wait();
    }
}

pub(super) fn has_panicked() -> io::Error {
    io::Error::other("internal error in a request to the repository")
}

/// Compresses a stream into packs of its own.
pub(super) struct StreamPacker {
    packs: PackWriter,
    piece: Vec<u8>,
    stored: StoredStream,
    /// The pieces that it shares instead of storing them again.
    known: KnownPieces,
    owner: Option<PackOwner>,
}

impl StreamPacker {
    pub fn new(repository: &BackupRepository) -> StreamPacker {
        StreamPacker {
            packs: PackWriter::new(repository),
            piece: Vec::new(),
            stored: StoredStream::default(),
            known: KnownPieces::new(),
            owner: None,
        }
    }

    /// Makes the stream's packs reusable by a later attempt.
    pub fn resumable(self, owner: PackOwner, known: KnownPieces) -> StreamPacker {
        StreamPacker { owner: Some(owner), known, ..self }
    }

    /// Makes this the tree that follows one with the pieces `known`.
    pub fn continue_tree(&mut self, known: KnownPieces, cache: Option<TreeCache>) {
        self.known = known;
        self.packs.cache = cache;
    }

    fn store_piece(&mut self) -> io::Result<PackRange> {
        let id = sha256(&self.piece);
        if let Some(range) = self.known.get(&id) {
            return Ok(*range);
        }

        let compressed = zstd::bulk::compress(&self.piece, zstd::DEFAULT_COMPRESSION_LEVEL)?;
        match &self.owner {
            Some(owner) => self.packs.add_reusable(owner, &id, self.piece.len() as u32, compressed),
            None => self.packs.add(compressed),
        }
    }

    pub fn finish(&mut self) -> io::Result<StoredStream> {
        self.flush()?;
        self.packs.finish()?;
        Ok(std::mem::take(&mut self.stored))
    }
}

impl Write for StreamPacker {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.piece.len() == PIECE_BYTES {
            self.flush()?;
        }
        let length = bytes.len().min(PIECE_BYTES - self.piece.len());
        self.piece.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.piece.is_empty() {
            let range = self.store_piece()?;
            self.stored.0.push((range.pack, range.offset, range.length));
            self.piece.clear();
        }
        Ok(())
    }
}

impl BackupRepository {
    fn name_of(&self, pack: &PackId) -> String {
        format!("{}/{}", self.folder, hex(pack))
    }

    pub(super) fn read_stream(&self, stored: &StoredStream) -> Box<dyn Read + Send> {
        let (repository, mut ranges) = (self.clone(), stored.ranges().into_iter());
        Box::new(Concatenation::of(move || ranges.next().map(|range| repository.read_stream_piece(range)).transpose()))
    }

    /// Reads a piece of a tree from the cache, or else from the store into the cache.
    pub(super) fn read_tree_piece(&self, range: PackRange, cache: Option<&TreeCache>) -> io::Result<Vec<u8>> {
        let Some(cache) = cache else { return self.read_stream_piece(range) };
        if let Some(piece) = cache.get(&range).and_then(|sealed| self.open_piece(&range, &sealed).ok()) {
            return zstd::bulk::decompress(&piece, PIECE_BYTES);
        }

        let piece = self.read_run(&[range], |piece| piece)?.pop().unwrap_or_default();
        let content = zstd::bulk::decompress(&piece, PIECE_BYTES)?;
        cache.put(&range, &self.keys.seal(&place(&range.pack, range.offset), piece)?);
        Ok(content)
    }

    fn read_stream_piece(&self, range: PackRange) -> io::Result<Vec<u8>> {
        zstd::bulk::decompress(&self.read_run(&[range], |piece| piece)?.pop().unwrap_or_default(), PIECE_BYTES)
    }

    /// Fails unless all these pieces are sound. It keeps none of them.
    pub(super) fn check_pieces(&self, mut ranges: Vec<PackRange>) -> io::Result<()> {
        self.read_runs(&runs_of(&mut ranges), drop).map(drop)
    }

    /// Reads pieces with few requests.
    pub(super) fn read_pieces(&self, mut ranges: Vec<PackRange>) -> io::Result<BTreeMap<PackRange, Vec<u8>>> {
        let pieces = self.read_runs(&runs_of(&mut ranges), |piece| piece)?;
        Ok(ranges.into_iter().zip(pieces).collect())
    }

    fn read_runs<T: Send>(&self, runs: &[&[PackRange]], keep: fn(Vec<u8>) -> T) -> io::Result<Vec<T>> {
        Ok(self.request_each(runs, |run| self.read_run(run, keep))?.into_iter().flatten().collect())
    }

    /// Reads pieces of one pack, sorted by their offsets, with one request.
    fn read_run<T>(&self, run: &[PackRange], keep: fn(Vec<u8>) -> T) -> io::Result<Vec<T>> {
        let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(Vec::new()) };
        let name = self.name_of(&first.pack);
        let bytes = self.store.get(&name, Some(first.offset.into()..end_of(last)))?;

        let mut pieces = Vec::new();
        for range in run {
            match self.open_piece(range, bytes.get((range.offset - first.offset) as usize..).unwrap_or_default()) {
                Ok(piece) => pieces.push(keep(piece)),
                Err(error) => {
                    self.record_damage(*range);
                    return Err(about(format!("{name} at offset {}", range.offset))(error));
                }
            }
        }
        Ok(pieces)
    }

    /// Reads a piece, and returns whether it passes its integrity check. Fails only if the store does.
    pub(super) fn is_intact(&self, range: PackRange) -> io::Result<bool> {
        let bytes = if_found(self.store.get(&self.name_of(&range.pack), Some(range.offset.into()..end_of(&range))))?;
        Ok(bytes.is_some_and(|bytes| self.open_piece(&range, &bytes).is_ok()))
    }

    /// Opens the piece with which `bytes` begin.
    fn open_piece(&self, range: &PackRange, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let sealed = bytes.get(..range.length as usize).ok_or_else(|| malformed("the pack is cut off"))?;
        self.keys.open(&place(&range.pack, range.offset), sealed)
    }
}
