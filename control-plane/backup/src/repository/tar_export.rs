//! Writes selected files of a saved volume as a tar archive, and downloads only their chunks.

use std::{
    collections::{BTreeMap, VecDeque},
    ffi::OsStr,
    io::{self, Read, Write},
    os::unix::ffi::OsStrExt,
};

use copepod_api::backups::BackupFileKind;
use copepod_archive::{ChunkContent, FileChunk, PackRange, malformed};
use tar::{Builder, EntryType, Header};

use super::{
    BackupRepository,
    files::{SelectedFiles, StoredFile},
    sha256,
};
use crate::restore::Concatenation;

/// About this many entries and chunks are read ahead, so that small files share requests.
const BATCH_RECORDS: usize = 2048;

/// About this much data is downloaded at once.
const WINDOW_BYTES: usize = 8 << 20;

/// Holes are written as zeros, in pieces of this size.
const HOLE_PIECE_BYTES: u64 = 256 << 10;

impl SelectedFiles {
    /// Writes the archive, with owners, modes and modification times. Every chunk is verified.
    pub fn write_tar(mut self, out: &mut dyn Write) -> io::Result<()> {
        // A builder that is dropped writes the end marker, which a failed archive must not have.
        let mut archive = std::mem::ManuallyDrop::new(Builder::new(out));
        loop {
            let batch = self.next_batch()?;
            if batch.is_empty() {
                return archive.finish();
            }

            let ranges = batch.iter().flat_map(|file| &file.inode.chunks).map(range_of);
            let upcoming = ranges.collect::<io::Result<_>>()?;
            let mut window = ChunkWindow { repository: &self.repository, upcoming, pieces: BTreeMap::new() };
            for file in batch.iter().filter(|file| !file.path.is_empty()) {
                append(&mut archive, file, &mut window)?;
            }
        }
    }

    fn next_batch(&mut self) -> io::Result<Vec<StoredFile>> {
        let mut batch = Vec::new();
        let mut n_records = 0;
        while n_records < BATCH_RECORDS
            && let Some(file) = self.next_file()?
        {
            n_records += 1 + file.inode.chunks.len();
            batch.push(file);
        }
        Ok(batch)
    }
}

/// Downloads the chunks of a batch, which must be read in their order.
struct ChunkWindow<'a> {
    repository: &'a BackupRepository,
    upcoming: VecDeque<PackRange>,
    pieces: BTreeMap<PackRange, Vec<u8>>,
}

impl ChunkWindow<'_> {
    fn read(&mut self, chunk: &FileChunk) -> io::Result<Vec<u8>> {
        let range = range_of(chunk)?;
        if !self.pieces.contains_key(&range) {
            self.download()?;
        }
        self.upcoming.pop_front();

        let data = self.pieces.get(&range).and_then(|piece| zstd::bulk::decompress(piece, chunk.length as usize).ok());
        data.filter(|data| data.len() == chunk.length as usize && sha256(data) == chunk.id)
            .ok_or_else(|| malformed(format!("the chunk at offset {} of a file is damaged", chunk.offset)))
    }

    fn download(&mut self) -> io::Result<()> {
        let mut ranges = Vec::new();
        let mut n_bytes = 0;
        for range in &self.upcoming {
            ranges.push(*range);
            n_bytes += range.length as usize;
            if n_bytes >= WINDOW_BYTES {
                break;
            }
        }

        self.pieces.clear();
        self.pieces = self.repository.read_pieces(ranges)?;
        Ok(())
    }

    /// Returns the bytes of a file, with zeros where it has no chunk.
    fn content(&mut self, chunks: &[FileChunk], size: u64) -> impl Read {
        let mut chunks = chunks.iter().peekable();
        let mut offset = 0;
        Concatenation::of(move || {
            if offset == size {
                return Ok(None);
            }

            let piece = match chunks.next_if(|chunk| chunk.offset == offset) {
                Some(chunk) => self.read(chunk)?,
                None => {
                    let hole_end = chunks.peek().map_or(size, |chunk| chunk.offset);
                    vec![0; (hole_end - offset).min(HOLE_PIECE_BYTES) as usize]
                }
            };
            offset += piece.len() as u64;
            Ok(Some(piece))
        })
    }
}

fn range_of(chunk: &FileChunk) -> io::Result<PackRange> {
    match chunk.content {
        ChunkContent::Stored(range) => Ok(range),
        _ => Err(malformed("a chunk is in no pack")),
    }
}

fn append(archive: &mut Builder<&mut dyn Write>, file: &StoredFile, window: &mut ChunkWindow<'_>) -> io::Result<()> {
    let inode = &file.inode;
    let (kind, size) = match inode.kind {
        BackupFileKind::File { size } => (EntryType::Regular, size),
        BackupFileKind::Directory => (EntryType::Directory, 0),
        BackupFileKind::Symlink { .. } => (EntryType::Symlink, 0),
        BackupFileKind::Fifo => (EntryType::Fifo, 0),
    };

    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(inode.attributes.mode);
    header.set_uid(inode.attributes.uid.into());
    header.set_gid(inode.attributes.gid.into());
    header.set_mtime(inode.attributes.modified.seconds.max(0).unsigned_abs());

    let path = OsStr::from_bytes(&file.path);
    if kind == EntryType::Symlink {
        archive.append_link(&mut header, path, OsStr::from_bytes(&inode.target))
    } else {
        archive.append_data(&mut header, path, window.content(&inode.chunks, size))
    }
}
