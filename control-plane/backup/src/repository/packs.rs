//! Packs: files with many sealed pieces, so that a million small files are not a million requests to a store.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    thread::{self, JoinHandle},
};

use copepod_archive::{PackId, PackRange, about, malformed};
use copepod_base::{lock, task};

use super::{BackupRepository, StoredStream};
use crate::{hex, restore::Concatenation};

/// A pack is stored when it has this size. One is in memory while another is on its way.
const PACK_BYTES: usize = 16 << 20;

/// The size of the pieces of a stream before they are compressed.
const PIECE_BYTES: usize = 4 << 20;

/// Reading so much in vain costs less than another request.
const GAP_BYTES_MAX: u32 = 64 << 10;

/// A request ends with the piece that crosses a multiple of this. Short ones can run side by side, and reuse memory.
const RUN_BYTES: u32 = 4 << 20;

const READS_AT_ONCE: usize = 8;

fn place(pack: &PackId, offset: u32) -> Vec<u8> {
    [&pack[..], &offset.to_le_bytes()].concat()
}

/// Sorts the ranges, and divides them into those that one request reads.
fn runs_of(ranges: &mut Vec<PackRange>) -> Vec<&[PackRange]> {
    ranges.sort_unstable();
    ranges.dedup();
    let is_near = |one: &PackRange, next: &PackRange| {
        one.pack == next.pack
            && one.offset / RUN_BYTES == next.offset / RUN_BYTES
            && next.offset.saturating_sub(one.offset) <= one.length.saturating_add(GAP_BYTES_MAX)
    };
    ranges.chunk_by(is_near).collect()
}

pub(super) struct PackWriter {
    repository: BackupRepository,
    pack: PackId,
    bytes: Vec<u8>,
    upload: Option<JoinHandle<io::Result<()>>>,
}

impl PackWriter {
    pub fn new(repository: &BackupRepository) -> PackWriter {
        PackWriter { repository: repository.clone(), pack: rand::random(), bytes: Vec::new(), upload: None }
    }

    pub fn add(&mut self, piece: Vec<u8>) -> io::Result<PackRange> {
        let offset = self.bytes.len() as u32;
        let sealed = self.repository.cipher.seal(&place(&self.pack, offset), piece)?;
        let range = PackRange { pack: self.pack, offset, length: sealed.len() as u32 };
        if self.bytes.is_empty() {
            // Pages that stay unused cost nothing, and growing would copy the pack again and again.
            self.bytes.reserve_exact(PACK_BYTES + PIECE_BYTES);
        }
        self.bytes.extend_from_slice(&sealed);
        if self.bytes.len() >= PACK_BYTES {
            self.begin_upload()?;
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
        let name = self.repository.name_of(&std::mem::replace(&mut self.pack, rand::random()));
        lock(&self.repository.new_packs).push(name.clone());
        let (store, bytes) = (self.repository.store.clone(), std::mem::take(&mut self.bytes));
        self.upload = Some(task::isolated_thread("pack upload", move || store.put(&name, bytes))?);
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
    /// The pieces of an earlier stream, which this one shares as long as it is the same.
    earlier: Vec<PackRange>,
}

impl StreamPacker {
    pub fn new(repository: &BackupRepository) -> StreamPacker {
        StreamPacker {
            packs: PackWriter::new(repository),
            piece: Vec::new(),
            stored: StoredStream::default(),
            earlier: Vec::new(),
        }
    }

    pub fn sharing(mut self, earlier: Option<&StoredStream>) -> StreamPacker {
        self.earlier = earlier.map(StoredStream::ranges).unwrap_or_default();
        self
    }

    /// Where the earlier stream has the present piece, if it has it in the same position and undamaged.
    fn shared(&mut self) -> Option<PackRange> {
        let range = *self.earlier.get(self.stored.0.len())?;
        if self.packs.repository.read_stream_piece(range).is_ok_and(|read| read == self.piece) {
            return Some(range);
        }
        self.earlier.clear();
        None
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
            let range = match self.shared() {
                Some(range) => range,
                None => self.packs.add(zstd::bulk::compress(&self.piece, zstd::DEFAULT_COMPRESSION_LEVEL)?)?,
            };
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
        let mut pieces = Vec::new();
        for runs in runs.chunks(READS_AT_ONCE) {
            let read: Vec<_> = thread::scope(|scope| {
                let readers: Vec<_> = runs.iter().map(|run| scope.spawn(move || self.read_run(run, keep))).collect();
                readers.into_iter().map(|reader| reader.join().unwrap_or_else(|_| Err(has_panicked()))).collect()
            });
            for run in read {
                pieces.extend(run?);
            }
        }
        Ok(pieces)
    }

    /// Reads pieces of one pack, sorted by their offsets, with one request.
    fn read_run<T>(&self, run: &[PackRange], keep: fn(Vec<u8>) -> T) -> io::Result<Vec<T>> {
        let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(Vec::new()) };
        let name = self.name_of(&first.pack);
        let bytes =
            self.store.get(&name, Some(first.offset.into()..u64::from(last.offset) + u64::from(last.length)))?;
        let open = |range: &PackRange| {
            let start = (range.offset - first.offset) as usize;
            let sealed =
                bytes.get(start..start + range.length as usize).ok_or_else(|| malformed("the pack is cut off"));
            let piece = sealed.and_then(|sealed| self.cipher.open(&place(&range.pack, range.offset), sealed));
            piece.map(keep).map_err(|error| about(format!("{name} at offset {}", range.offset))(error))
        };
        run.iter().map(open).collect()
    }
}
