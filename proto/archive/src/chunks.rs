//! Cuts files into chunks where their content says so. An insertion then changes the chunks around it, and not all
//! that follow.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt};

use nix::{
    errno::Errno,
    unistd::{Whence, lseek},
};
use ring::digest::{SHA256, digest};

use crate::{ChunkContent, ContentId, FileChunk, malformed};

/// Chunks have 384 KiB on average. A database that changes a page costs a chunk, and each chunk costs memory.
const CHUNK_BYTES_MIN: usize = 128 << 10;
const BOUNDARY_BITS: u32 = 18;
pub(crate) const CHUNK_BYTES_MAX: usize = 2 << 20;

/// The numbers of the rolling hash (a gear hash), from SplitMix64. With other numbers nothing is found again.
static GEAR: [u64; 256] = {
    let (mut table, mut byte) = ([0; 256], 0);
    while byte < 256 {
        let mut mixed = (byte as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        table[byte] = mixed ^ (mixed >> 31);
        byte += 1;
    }
    table
};

/// The length of the first chunk.
fn boundary(bytes: &[u8]) -> usize {
    let (mut hash, mut length) = (0_u64, CHUNK_BYTES_MIN);
    let end = bytes.len().min(CHUNK_BYTES_MAX);
    while length < end {
        hash = (hash << 1).wrapping_add(GEAR[bytes[length] as usize]);
        length += 1;
        if hash >> (64 - BOUNDARY_BITS) == 0 {
            break;
        }
    }
    length.min(end)
}

/// The next range of a file that is no hole. A file of exabytes that is all holes costs one call.
pub(crate) fn next_extent(file: &File, within: Range<u64>) -> io::Result<Option<Range<u64>>> {
    let seek = |from: u64, whence| lseek(file, from as i64, whence).map(|found| (found as u64).min(within.end));
    let extent = seek(within.start, Whence::SeekData).and_then(|start| Ok(start..seek(start, Whence::SeekHole)?));
    match extent {
        // A hole was punched between the two calls. Reading a byte of it makes sure of progress.
        Ok(extent) if extent.start < within.end => Ok(Some(extent.start..extent.end.max(extent.start + 1))),
        Ok(_) | Err(Errno::ENXIO) => Ok(None),
        Err(Errno::EINVAL | Errno::EOPNOTSUPP) => Ok(Some(within).filter(|rest| !rest.is_empty())),
        Err(error) => Err(error.into()),
    }
}

/// Passes on the chunks in the first `size` bytes, each with its offset. So a file that keeps growing has an end.
pub(crate) fn read_chunks(
    file: &File,
    size: u64,
    take: &mut dyn FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let (mut buffer, mut position) = (Vec::new(), 0);
    while let Some(extent) = next_extent(file, position..size)? {
        let mut unread = extent.clone();
        while !unread.is_empty() || !buffer.is_empty() {
            while buffer.len() < CHUNK_BYTES_MAX && !unread.is_empty() {
                let mut more = vec![0; (unread.end - unread.start).min(CHUNK_BYTES_MAX as u64) as usize];
                match file.read_at(&mut more, unread.start)? {
                    // It has shrunk.
                    0 => unread.end = unread.start,
                    n_read => {
                        buffer.extend_from_slice(&more[..n_read]);
                        unread.start += n_read as u64;
                    }
                }
            }
            let length = boundary(&buffer);
            if length > 0 {
                take(unread.start - buffer.len() as u64, &buffer[..length])?;
                buffer.drain(..length);
            }
        }
        position = extent.end;
    }
    Ok(())
}

pub(crate) fn content_id(bytes: &[u8]) -> ContentId {
    let mut id = [0; 32];
    id.copy_from_slice(digest(&SHA256, bytes).as_ref());
    id
}

impl FileChunk {
    /// The bytes of a chunk that carries them, if they are those that its id names.
    pub fn verified(&self) -> io::Result<Vec<u8>> {
        let ChunkContent::Compressed(compressed) = &self.content else {
            return Err(malformed("a chunk has no data"));
        };
        let bytes = zstd::bulk::decompress(compressed, (self.length as usize).min(CHUNK_BYTES_MAX)).ok();
        let bytes = bytes.filter(|bytes| bytes.len() == self.length as usize && content_id(bytes) == self.id);
        bytes.ok_or_else(|| malformed(format!("the chunk at offset {} of a file is damaged", self.offset)))
    }
}
