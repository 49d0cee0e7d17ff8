//! Cuts files into chunks where their content says so. An insertion then changes the chunks around it, and not all
//! that follow.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt};

use bytes::{Bytes, BytesMut};
use nix::{
    errno::Errno,
    unistd::{Whence, lseek},
};
use ring::digest::{SHA256, digest};

use crate::ContentId;

/// Chunks have 384 KiB on average. A database that changes a page costs a chunk, and each chunk costs memory.
const CHUNK_BYTES_MIN: usize = 128 << 10;
const BOUNDARY_BITS: u32 = 18;
pub(crate) const CHUNK_BYTES_MAX: usize = 2 << 20;

/// The hash has shifted out all that came before so many bytes.
const HASHED_BYTES: usize = 64;

/// Each step of the hash waits for the one before, so a processor is faster with several stretches side by side.
const N_LANES: usize = 4;
const LANE_BYTES: usize = 2 << 10;
const BLOCK_BYTES: usize = N_LANES * LANE_BYTES;

/// What is left after the last boundary of a read is copied, so a read holds several chunks.
const READ_BYTES: u64 = 2 << 20;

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

#[inline(always)]
fn roll(hash: u64, byte: u8) -> u64 {
    (hash << 1).wrapping_add(GEAR[byte as usize])
}

#[inline(always)]
fn is_boundary(hash: u64) -> bool {
    hash < 1 << (64 - BOUNDARY_BITS)
}

/// The hash of a chunk's first `length` bytes. It begins at the shortest length that a chunk can have.
fn hash_at(bytes: &[u8], length: usize) -> u64 {
    bytes[(length - HASHED_BYTES).max(CHUNK_BYTES_MIN)..length].iter().fold(0, |hash, byte| roll(hash, *byte))
}

/// Whether a whole block follows `start`, and has no boundary.
fn can_skip_block(bytes: &[u8], start: usize) -> bool {
    let Some(block) = bytes[start..].first_chunk::<BLOCK_BYTES>() else { return false };
    let mut hashes: [u64; N_LANES] = std::array::from_fn(|lane| hash_at(bytes, start + lane * LANE_BYTES));
    // Plain loops, since tests run this unoptimised on hundreds of megabytes.
    let mut index = 0;
    while index < LANE_BYTES {
        let mut lane = 0;
        while lane < N_LANES {
            hashes[lane] = roll(hashes[lane], block[lane * LANE_BYTES + index]);
            if is_boundary(hashes[lane]) {
                return false;
            }
            lane += 1;
        }
        index += 1;
    }
    true
}

/// The length of the first chunk, if it ends within these bytes. The first `n_searched` are known to have no boundary.
fn boundary(bytes: &[u8], n_searched: usize) -> Option<usize> {
    let bytes = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
    let mut length = n_searched.max(CHUNK_BYTES_MIN);
    if length >= bytes.len() {
        return None;
    }
    while can_skip_block(bytes, length) {
        length += BLOCK_BYTES;
    }
    let mut hash = hash_at(bytes, length);
    while length < bytes.len() {
        hash = roll(hash, bytes[length]);
        length += 1;
        if is_boundary(hash) {
            return Some(length);
        }
    }
    (length == CHUNK_BYTES_MAX).then_some(length)
}

/// The next range of a file that is no hole. A file of exabytes that is all holes costs one call.
pub(crate) fn next_extent(file: &File, within: Range<u64>) -> io::Result<Option<Range<u64>>> {
    if within.is_empty() {
        return Ok(None);
    }

    let seek = |from: u64, whence| lseek(file, from as i64, whence).map(|found| (found as u64).min(within.end));
    let extent = seek(within.start, Whence::SeekData).and_then(|start| Ok(start..seek(start, Whence::SeekHole)?));
    match extent {
        // A hole was punched between the two calls. Reading a byte of it makes sure of progress.
        Ok(extent) if extent.start < within.end => Ok(Some(extent.start..extent.end.max(extent.start + 1))),
        Ok(_) | Err(Errno::ENXIO) => Ok(None),
        Err(Errno::EINVAL | Errno::EOPNOTSUPP) => Ok(Some(within)),
        Err(error) => Err(error.into()),
    }
}

type ChunkVisitor<'a> = &'a mut dyn FnMut(u64, Bytes) -> io::Result<()>;

/// Passes on the chunks in the first `size` bytes, each with its offset. So a file that keeps growing has an end.
pub(crate) fn read_chunks(file: &File, size: u64, take: ChunkVisitor<'_>) -> io::Result<()> {
    let mut position = 0;
    while let Some(extent) = next_extent(file, position..size)? {
        position = extent.end;
        cut_extent(file, extent, take)?;
    }
    Ok(())
}

fn cut_extent(file: &File, mut unread: Range<u64>, take: ChunkVisitor<'_>) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    let mut offset = unread.start;
    while !unread.is_empty() {
        let mut n_searched = buffer.len();
        buffer.resize(n_searched + (unread.end - unread.start).min(READ_BYTES) as usize, 0);
        let n_read = file.read_at(&mut buffer[n_searched..], unread.start)?;
        buffer.truncate(n_searched + n_read);
        if n_read == 0 {
            // It has shrunk.
            break;
        }
        unread.start += n_read as u64;
        while let Some(length) = boundary(&buffer, n_searched) {
            take(offset, buffer.split_to(length).freeze())?;
            offset += length as u64;
            n_searched = 0;
        }
    }
    if buffer.is_empty() { Ok(()) } else { take(offset, buffer.freeze()) }
}

pub(crate) fn content_id(bytes: &[u8]) -> ContentId {
    let mut id = [0; 32];
    id.copy_from_slice(digest(&SHA256, bytes).as_ref());
    id
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::tests::noise;

    /// The rule by which all releases have cut, byte by byte.
    fn lengths_by_definition(mut bytes: &[u8]) -> Vec<usize> {
        let mut lengths = Vec::new();
        while !bytes.is_empty() {
            let end = bytes.len().min(2 << 20);
            let mut hash = 0_u64;
            let last = (128 << 10..end).find(|index| {
                hash = (hash << 1).wrapping_add(GEAR[bytes[*index] as usize]);
                hash >> 46 == 0
            });
            let length = last.map_or(end, |last| last + 1);
            lengths.push(length);
            bytes = &bytes[length..];
        }
        lengths
    }

    #[test]
    fn files_are_cut_where_earlier_releases_cut_them() {
        let mixed = [noise(5 << 20), vec![7; 4 << 20], noise(1 << 20)].concat();
        for size in [0, 1, CHUNK_BYTES_MIN, CHUNK_BYTES_MIN + 1, READ_BYTES as usize, mixed.len()] {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&mixed[..size]).unwrap();
            let mut chunks = Vec::new();
            read_chunks(&file, size as u64, &mut |offset, bytes| {
                assert_eq!(offset as usize, chunks.iter().map(Bytes::len).sum::<usize>());
                chunks.push(bytes);
                Ok(())
            })
            .unwrap();
            assert_eq!(chunks.iter().map(Bytes::len).collect::<Vec<_>>(), lengths_by_definition(&mixed[..size]));
            assert!(chunks.concat() == mixed[..size]);
        }
    }

    #[test]
    fn a_boundary_is_found_at_the_edges_of_lanes_blocks_and_reads() {
        let noise = noise(CHUNK_BYTES_MAX);
        let first = lengths_by_definition(&noise)[0];
        let mark = &noise[first - HASHED_BYTES..first];
        let edges = (1..=N_LANES + 1).map(|lane| CHUNK_BYTES_MIN + lane * LANE_BYTES);
        for length in edges.flat_map(|edge| [edge - 1, edge, edge + 1, edge + HASHED_BYTES - 1]) {
            let mut bytes = vec![7; CHUNK_BYTES_MIN + 3 * BLOCK_BYTES];
            bytes[length - HASHED_BYTES..length].copy_from_slice(mark);
            assert_eq!(boundary(&bytes[..length - 1], 0), None);
            assert_eq!([boundary(&bytes, 0), boundary(&bytes, length - 1)], [Some(length); 2]);
        }
    }
}
