//! Captures busy files by staging only the blocks that the receiver is missing: those that are rewritten in place
//! (`in_place.rs`), and all large ones if their copies would not fit on the disk.
//!
//! A database changes a few pages in each of its files. Without reflinks, a copy of every changed file is a copy of the
//! whole database. Sending the files ahead in ordinary chunks does not help either: chunks are so large that random writes
//! soon touch all of them.
//!
//! So these files are sent ahead in small blocks of a fixed size, and then again the blocks that have changed meanwhile,
//! until few are left. A pass compares each block with the one that was sent, and stages it only if it differs. To the
//! receiver a block is a chunk like any other, so every release can store and restore such a backup.
//!
//! A standby already has the blocks of its last round, and its mirror knows their tags. Its large files are also captured
//! this way whenever their pages can be traced, because a copy would cost their size in every round.

use std::{
    collections::HashMap,
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;

use super::{
    WRITE_BACK_BYTES,
    block_list::{BlockList, joined, overlaps},
};
use crate::{
    ContentId, ProgressCheck, StagingDirectory,
    block_tags::{BlockTag, BlockTagger},
    chunks::content_id,
    copy::{BLOCK_BYTES, extents_of, forgo_read_ahead, in_stripes, prefetch_pages, read_blocks, write_back},
    file_status::FileStatus,
    sender::TreeSender,
};

/// A smaller file is a single chunk, and is copied whole.
pub(crate) const BLOCKWISE_BYTES_MIN: u64 = 128 << 10;

/// Staged blocks are written in steps of this size, for each of which there must be room.
const STAGING_STEP_BYTES: u64 = 256 << 10;

/// The disk is asked for data this far ahead of a complete read.
const PREFETCH_BYTES: u64 = 4 << 20;

/// One block of a file, as it was when it was read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileBlock {
    pub offset: u64,
    pub length: u32,
    pub tag: BlockTag,
    /// Its CRC-32C, by which a standby verifies its own copy.
    pub sum: u32,
    /// What the receiver knows it by. Without one, the block is in the file's staged copy, at the same offset.
    pub id: Option<ContentId>,
}

impl FileBlock {
    pub fn range(&self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.length)
    }
}

type BlockSink<'a> = &'a mut dyn FnMut(&mut FileBlock, &[u8]) -> io::Result<()>;

/// The blocks of the files that are captured this way, in the order of their offsets.
pub(crate) struct BlockwiseFiles {
    /// The block size of the files that are rewritten in place, by device and inode.
    in_place: HashMap<(u64, u64), u64>,
    /// That of all other large files, if they are captured this way too.
    other_block_bytes: Option<u64>,
    tagger: BlockTagger,
    /// What was last sent of each file, by device and inode.
    sent: HashMap<(u64, u64), Vec<FileBlock>>,
    /// What a pass has found, by the number of the staged copy.
    captured: HashMap<u32, BlockList>,
}

impl BlockwiseFiles {
    /// Prepares for files with these block sizes.
    pub fn new(in_place: HashMap<(u64, u64), u64>, other_block_bytes: Option<u64>) -> io::Result<BlockwiseFiles> {
        let tagger = BlockTagger::new(&BlockTagger::new_key()?)?;
        Ok(BlockwiseFiles { in_place, other_block_bytes, tagger, sent: HashMap::new(), captured: HashMap::new() })
    }

    /// Prepares for a receiver that has blocks of this size.
    pub fn with(block_bytes: u64, tagger: BlockTagger) -> BlockwiseFiles {
        let other_block_bytes = Some(block_bytes);
        BlockwiseFiles {
            in_place: HashMap::new(),
            other_block_bytes,
            tagger,
            sent: HashMap::new(),
            captured: HashMap::new(),
        }
    }

    /// Returns whether a file is captured this way.
    pub fn covers(&self, found: &FileStatus) -> bool {
        found.space() >= BLOCKWISE_BYTES_MIN && self.block_bytes(found).is_some()
    }

    fn block_bytes(&self, found: &FileStatus) -> Option<u64> {
        self.in_place.get(&(found.device, found.inode)).copied().or(self.other_block_bytes)
    }

    /// Records the blocks that the receiver has of a file.
    pub fn note_sent(&mut self, found: &FileStatus, blocks: Vec<FileBlock>) {
        self.sent.insert((found.device, found.inode), blocks);
    }

    /// Returns whether the receiver has an earlier version of a file.
    pub fn was_sent(&self, found: &FileStatus) -> bool {
        self.sent.contains_key(&(found.device, found.inode))
    }

    /// Sends the blocks of a file that the receiver is missing, while the file may change. Returns their size.
    pub fn send_ahead(
        &mut self,
        sender: &mut TreeSender<'_>,
        file: &File,
        found: &FileStatus,
        check: ProgressCheck<'_>,
    ) -> io::Result<u64> {
        let mut n_sent = 0;
        let blocks = self.read(file, found, 0..found.size, check, &mut |block, bytes| {
            sender.keep_alive()?;
            if block.id.is_some() {
                return Ok(());
            }

            let id = content_id(bytes);
            block.id = Some(id);
            if sender.has_sent(&id) {
                return Ok(());
            }
            n_sent += bytes.len() as u64;
            sender.push_hashed_chunk(block.offset, Bytes::copy_from_slice(bytes), Some(id))
        })?;

        if n_sent > 0 {
            sender.end_chunks_ahead()?;
        }
        self.note_sent(found, blocks);
        Ok(n_sent)
    }

    /// Writes the blocks that the receiver is missing to the copy `number`, which is new or has an earlier version. If
    /// `changed` says where the file can differ from that, the rest is not read.
    ///
    /// Returns how many bytes were read, or `None` if the blocks do not fit. After any failure the copy has no blocks.
    pub fn stage(
        &mut self,
        (place, number): (&StagingDirectory, u32),
        (file, found): (&File, &FileStatus),
        changed: Option<Vec<Range<u64>>>,
        is_last: bool,
        check: ProgressCheck<'_>,
    ) -> io::Result<Option<u64>> {
        let earlier = self.captured.remove(&number);
        let n_staged = AtomicU64::new(0);
        let block_bytes = self.block_bytes(found).unwrap_or(BLOCKWISE_BYTES_MIN);
        let staged = place.open(number.into()).and_then(|copy| {
            let write = |block: &mut FileBlock, bytes: &[u8]| {
                if block.id.is_some() || earlier.as_ref().and_then(|list| list.find(block.offset)) == Some(*block) {
                    return Ok(());
                }

                let n_before = n_staged.fetch_add(block_bytes, Ordering::Relaxed);
                if n_before.is_multiple_of(STAGING_STEP_BYTES) && place.room() < STAGING_STEP_BYTES {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                copy.write_all_at(bytes, block.offset)
            };

            let read = match earlier.as_ref().zip(changed) {
                Some((earlier, changed)) => {
                    let extents = joined(extents_of(file, found.size)?.into_iter());
                    let outdated = earlier.outdated(changed, &extents);
                    let ranges = outdated.iter().flat_map(|run| overlaps(&extents, run));
                    let blocks = self.read_ranges(file, found, ranges, check, &mut { write })?;
                    (blocks, Some((outdated, extents)))
                }
                None => {
                    (in_stripes(found.size, &|it| self.read(file, found, it, check, &mut { write }))?.concat(), None)
                }
            };
            if !is_last && n_staged.load(Ordering::Relaxed) > WRITE_BACK_BYTES {
                write_back(&copy)?;
            }
            Ok(read)
        });

        let Some((blocks, part)) = place.unless_full(number.into(), staged)? else { return Ok(None) };
        let n_read = blocks.iter().map(|block| u64::from(block.length)).sum();
        let list = match earlier.zip(part) {
            Some((mut list, (outdated, extents))) => {
                list.update(&outdated, blocks, extents);
                list
            }
            None => BlockList::new(block_bytes, blocks),
        };
        self.captured.insert(number, list);
        Ok(Some(n_read))
    }

    /// Returns whether the copy `number` has blocks.
    pub fn has(&self, number: u32) -> bool {
        self.captured.contains_key(&number)
    }

    /// Forgets the blocks of a copy that has been removed.
    pub fn forget(&mut self, number: u32) {
        self.captured.remove(&number);
    }

    /// Returns whether a file still has the blocks of the copy `number`.
    pub fn is_unchanged(&self, number: u32, file: &File, check: ProgressCheck<'_>) -> io::Result<bool> {
        let found = FileStatus::from(&file.metadata()?);
        let stripes = in_stripes(found.size, &|range| self.read(file, &found, range, check, &mut |_, _| Ok(())))?;
        Ok(self.captured.get(&number).map(BlockList::to_vec) == Some(stripes.concat()))
    }

    /// Returns the blocks of the copy `number`, for a file whose entry has this size.
    pub fn captured(&self, number: u32, size: u64) -> io::Result<Vec<FileBlock>> {
        let list = self.captured.get(&number).ok_or_else(|| io::Error::other("the snapshot has lost a file"))?;

        // A file is longer than its entry only if it grew during the capture, which is reported as a change.
        let mut blocks = list.to_vec();
        blocks.retain(|block| block.range().end <= size);
        Ok(blocks)
    }

    /// Reads a block from a file. `None` if the file has other data there.
    pub fn read_block(&self, file: &File, block: &FileBlock) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = vec![0; block.length as usize];
        match file.read_exact_at(&mut bytes, block.offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        Ok((self.tagger.tag(&bytes, &mut Vec::new())? == block.tag).then_some(bytes))
    }

    /// Passes each block in a range to `take`, and returns them all. A block that is as it was sent comes with its id.
    fn read(
        &self,
        file: &File,
        found: &FileStatus,
        range: Range<u64>,
        check: ProgressCheck<'_>,
        take: BlockSink<'_>,
    ) -> io::Result<Vec<FileBlock>> {
        let mut blocks = Vec::new();
        forgo_read_ahead(file);
        prefetch_pages(file, range.start..range.end.min(range.start + PREFETCH_BYTES));
        read_blocks(file, range.clone(), check, &mut |offset, bytes| {
            let ahead = offset + PREFETCH_BYTES;
            prefetch_pages(file, ahead..range.end.min(ahead + bytes.len() as u64));
            self.cut(found, offset, bytes, &mut blocks, take)
        })?;
        Ok(blocks)
    }

    /// Does the same for ranges that have no holes, without a search for holes in each. If the file has shrunk, the
    /// rest counts as zeros until the next pass.
    fn read_ranges(
        &self,
        file: &File,
        found: &FileStatus,
        ranges: impl Iterator<Item = Range<u64>>,
        check: ProgressCheck<'_>,
        take: BlockSink<'_>,
    ) -> io::Result<Vec<FileBlock>> {
        let mut blocks = Vec::new();
        let mut buffer = vec![0; BLOCK_BYTES as usize];
        forgo_read_ahead(file);
        for mut range in ranges {
            while !range.is_empty() {
                check()?;
                let length = (range.end - range.start).min(BLOCK_BYTES - range.start % BLOCK_BYTES);
                let bytes = &mut buffer[..length as usize];
                match file.read_exact_at(bytes, range.start) {
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => bytes.fill(0),
                    read => read?,
                }
                self.cut(found, range.start, bytes, &mut blocks, take)?;
                range.start += length;
            }
        }
        Ok(blocks)
    }

    /// Cuts data of a file into blocks, passes each to `take`, and appends it to `blocks`.
    fn cut(
        &self,
        found: &FileStatus,
        mut offset: u64,
        mut rest: &[u8],
        blocks: &mut Vec<FileBlock>,
        take: BlockSink<'_>,
    ) -> io::Result<()> {
        let sent = self.sent.get(&(found.device, found.inode)).map_or(&[][..], Vec::as_slice);
        let block_bytes = self.block_bytes(found).unwrap_or(BLOCKWISE_BYTES_MIN);
        let mut scratch = Vec::new();

        while !rest.is_empty() {
            let length = (block_bytes - offset % block_bytes).min(rest.len() as u64);
            let (bytes, later) = rest.split_at(length as usize);
            let tag = self.tagger.tag(bytes, &mut scratch)?;

            let earlier = sent.binary_search_by_key(&offset, |block| block.offset).ok().map(|index| sent[index]);
            let id = earlier.filter(|earlier| earlier.tag == tag).and_then(|same| same.id);
            let mut block = FileBlock { offset, length: length as u32, tag, sum: crc32c::crc32c(bytes), id };
            take(&mut block, bytes)?;
            blocks.push(block);

            offset += length;
            rest = later;
        }
        Ok(())
    }
}

/// Sends the first `size` bytes of a file in blocks. The sender leaves out those that the receiver has.
pub(super) fn send_in_blocks(sender: &mut TreeSender<'_>, file: &File, size: u64, block_bytes: u64) -> io::Result<()> {
    read_blocks(file, 0..size, &|| Ok(()), &mut |mut offset, bytes| {
        let mut rest = Bytes::copy_from_slice(bytes);
        while !rest.is_empty() {
            let length = (block_bytes - offset % block_bytes).min(rest.len() as u64);
            sender.push_chunk(offset, rest.split_to(length as usize))?;
            offset += length;
        }
        Ok(())
    })
}
