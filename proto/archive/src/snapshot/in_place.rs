//! Decides which files are stored in blocks of a fixed size, instead of chunks that are cut by content.
//!
//! A database rewrites single pages, and each would cost a complete chunk. But blocks are wrong for a dump that is written
//! anew, because one inserted byte shifts all of them. And each change of form stores the file again, so the choice must
//! be stable. It therefore rests on what the repository has of the file:
//!
//! 1. A file of which the repository has blocks keeps them.
//! 2. A file that consists of pages gets blocks if it was modified long after its creation, or follows a file with blocks.
//!    A database creates indexes and log segments quickly, and rewrites them only later.
//! 3. Any other file that was modified late gets them if chunks after a change are still at their old offsets.

use std::{
    fs::{File, Metadata},
    io,
    os::unix::fs::FileExt,
    time::Duration,
};

use super::blocks::BLOCKWISE_BYTES_MIN;
use crate::{
    ContentId,
    chunks::{content_id, read_chunks},
    file_status::FileStatus,
    sender::KnownIds,
};

/// A block is as small as possible, because a changed page costs a block. But each block also costs memory on both
/// sides, and a record in every tree, so they grow once there would be more than `BLOCKS_WANTED`.
const BLOCK_SIZES: [u64; 4] = [16 << 10, 32 << 10, 64 << 10, 128 << 10];
const BLOCKS_WANTED: u64 = 256 << 10;

/// Beyond this total, even the largest blocks would approach `CHUNKS_MAX`.
pub(super) const IN_PLACE_BYTES_MAX: u64 = 512 << 30;

const PAGE_BYTES: u64 = 4096;

/// An upload is usually complete within this time after its creation.
const REWRITTEN_AFTER: Duration = Duration::from_secs(5);

/// One block is looked up for each so many bytes of a file, up to `SAMPLES_MAX`.
const SAMPLE_DISTANCE: u64 = 1 << 20;
const SAMPLES_MAX: u64 = 16;

/// The search for unchanged chunks ends if there is none in this many bytes.
const SEARCHED_BYTES_MAX: u64 = 64 << 20;

/// So many chunks must be at their old offsets for each one that is not. Equal chunks, such as zeros, look as if they moved.
const STAYED_PER_MOVED: u64 = 8;

/// Returns whether a chunk has the size and offset of a block.
pub fn is_block(offset: u64, length: u32) -> bool {
    BLOCK_SIZES.contains(&length.into()) && offset.is_multiple_of(length.into())
}

/// Returns the id by which a repository tells a node that it has this chunk at this offset.
pub fn placement_id(mut chunk: ContentId, offset: u64) -> ContentId {
    chunk.iter_mut().zip(offset.to_le_bytes()).for_each(|(byte, mask)| *byte ^= mask);
    chunk
}

/// Returns the size of blocks for files of this total size.
pub(super) fn block_size_for(n_bytes: u64) -> u64 {
    (n_bytes / BLOCKS_WANTED).next_power_of_two().clamp(BLOCK_SIZES[0], BLOCK_SIZES[BLOCK_SIZES.len() - 1])
}

pub(super) fn has_pages(found: &FileStatus) -> bool {
    found.space() >= BLOCKWISE_BYTES_MIN && found.size.is_multiple_of(PAGE_BYTES)
}

pub(super) fn is_modified_late(file: &Metadata) -> bool {
    let Ok(modified) = file.modified() else { return false };
    file.created().ok().is_none_or(|created| modified > created + REWRITTEN_AFTER)
}

/// Returns the size of the blocks that the repository has of a file, if it has any.
pub(super) fn stored_block_size(file: &File, size: u64, known: &KnownIds) -> Option<u64> {
    if size < BLOCKWISE_BYTES_MIN {
        return None;
    }
    BLOCK_SIZES.into_iter().find(|block_bytes| has_known_blocks(file, size, *block_bytes, known))
}

/// A changed file that is stored in blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InPlaceFile {
    /// The size of the blocks that the repository has of it.
    stored_block_bytes: Option<u64>,
}

impl InPlaceFile {
    /// Returns `None` for a file that is cut by content. `may_be_rewritten` is false for a file that was written once.
    pub fn examine(
        (file, found): (&File, &FileStatus),
        may_be_rewritten: bool,
        known: &KnownIds,
        check: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<Option<InPlaceFile>> {
        if found.space() < BLOCKWISE_BYTES_MIN || !(may_be_rewritten || has_pages(found)) {
            return Ok(None);
        }

        let stored_block_bytes = stored_block_size(file, found.size, known);
        let is_in_place = stored_block_bytes.is_some()
            || may_be_rewritten && (has_pages(found) || has_changes_in_place(file, found.size, known, check)?);
        Ok(is_in_place.then_some(InPlaceFile { stored_block_bytes }))
    }

    /// Returns the size of its blocks. It keeps a size that is close to the wanted one, so that a volume whose size
    /// hovers around a limit is not stored again and again.
    pub fn block_bytes(self, wanted: u64) -> u64 {
        self.stored_block_bytes.filter(|stored| *stored >= wanted / 2).unwrap_or(wanted)
    }
}

/// Looks up a sample of the file's blocks. Those of one repeated byte prove nothing, because any file may have them.
fn has_known_blocks(file: &File, size: u64, block_bytes: u64, known: &KnownIds) -> bool {
    let n_samples = (size / SAMPLE_DISTANCE).clamp(2, SAMPLES_MAX);
    let n_blocks = size / block_bytes;
    let mut block = vec![0; block_bytes as usize];

    // The first block is left out, because a header changes with every write.
    let mut offsets = (0..n_samples).map(|sample| n_blocks * (2 * sample + 1) / (2 * n_samples) * block_bytes);
    offsets.any(|offset| {
        file.read_exact_at(&mut block, offset).is_ok()
            && block.iter().any(|byte| *byte != block[0])
            && known.contains(&content_id(&block))
    })
}

/// Returns whether the known chunks that follow a changed one are at their old offsets. Appending leaves no such chunks.
fn has_changes_in_place(
    file: &File,
    size: u64,
    known: &KnownIds,
    check: &mut dyn FnMut() -> io::Result<()>,
) -> io::Result<bool> {
    let mut n_changed = 0;
    let mut n_stayed = 0;
    let mut n_moved = 0;
    let mut n_unknown_bytes = 0;
    let mut is_decided = false;

    let read = read_chunks(file, size, &mut |offset, bytes| {
        check()?;
        let id = content_id(&bytes);
        if !known.contains(&id) {
            n_changed += 1;
            n_unknown_bytes += bytes.len() as u64;
        } else if !known.contains(&placement_id(id, offset)) {
            n_moved += 1;
        } else if n_changed > 0 {
            n_stayed += 1;
            n_unknown_bytes = 0;
        }

        is_decided = n_unknown_bytes > SEARCHED_BYTES_MAX || n_moved > n_stayed + STAYED_PER_MOVED;
        if is_decided { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    });
    if !is_decided {
        read?;
    }
    Ok(n_stayed > n_moved * STAYED_PER_MOVED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::noise;

    fn file_with(bytes: &[u8]) -> File {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        file
    }

    fn stored_in_chunks(bytes: &[u8]) -> KnownIds {
        let known = KnownIds::default();
        read_chunks(&file_with(bytes), bytes.len() as u64, &mut |offset, chunk| {
            known.insert(content_id(&chunk));
            known.insert(placement_id(content_id(&chunk), offset));
            Ok(())
        })
        .unwrap();
        known
    }

    fn stored_in_blocks(bytes: &[u8], block_bytes: usize) -> KnownIds {
        KnownIds::new(bytes.chunks(block_bytes).map(content_id).collect())
    }

    #[test]
    fn only_a_file_that_is_rewritten_in_place_gets_blocks() {
        let paged = noise(3 << 20);
        let odd = &paged[..paged.len() - 7];
        let updated = [&odd[..5000], b"row", &odd[5003..]].concat();
        let shifted = [&odd[..5000], b"row", &odd[5000..]].concat();
        let appended = [odd, b"row"].concat();
        let in_chunks = stored_in_chunks(odd);
        let in_blocks = stored_in_blocks(&paged, 32 << 10);
        let nothing = KnownIds::default();

        for (case, bytes, is_late, known, expected_kib) in [
            ("a new database", &paged[..], true, &nothing, Some(16)),
            ("an upload", &paged, false, &nothing, None),
            ("a slow upload", odd, true, &nothing, None),
            ("a restored database", &paged, false, &in_blocks, Some(32)),
            ("a database without pages", &updated, true, &in_chunks, Some(16)),
            ("the same in its next backup", &updated, true, &in_blocks, Some(32)),
            ("a dump", &shifted, true, &in_chunks, None),
            ("a log", &appended, true, &in_chunks, None),
            ("a small database", &paged[..64 << 10], true, &nothing, None),
        ] {
            let file = file_with(bytes);
            let found = FileStatus::from(&file.metadata().unwrap());
            let examined = InPlaceFile::examine((&file, &found), is_late, known, &mut || Ok(())).unwrap();
            assert_eq!(examined.map(|it| it.block_bytes(16 << 10) >> 10), expected_kib, "{case}");
        }
    }

    #[test]
    fn blocks_grow_only_when_the_volume_has_doubled_since_their_limit() {
        let stored = InPlaceFile { stored_block_bytes: Some(16 << 10) };
        let kib_at = |gib: u64| stored.block_bytes(block_size_for(gib << 30)) >> 10;
        assert_eq!([1, 4, 5, 8, 9, 500].map(kib_at), [16, 16, 16, 16, 64, 128]);
    }
}
