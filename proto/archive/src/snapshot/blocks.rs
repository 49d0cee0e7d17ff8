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
//! A standby already has the blocks of its last round, and its mirror knows their tags.

use std::{
    collections::HashMap,
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;

use crate::{
    ContentId, ProgressCheck, StagingDirectory,
    block_tags::{BlockTag, BlockTagger},
    chunks::content_id,
    copy::{in_stripes, read_blocks},
    file_status::FileStatus,
    sender::TreeSender,
};

/// A smaller file is a single chunk, and is copied whole.
pub(crate) const BLOCKWISE_BYTES_MIN: u64 = 128 << 10;

/// Staged blocks are written in steps of this size, for each of which there must be room.
const STAGING_STEP_BYTES: u64 = 256 << 10;

/// One block of a file, as it was when it was read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileBlock {
    pub offset: u64,
    pub length: u32,
    pub tag: BlockTag,
    /// What the receiver knows it by. Without one, the block is in the file's staged copy, at the same offset.
    pub id: Option<ContentId>,
}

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
    captured: HashMap<u32, Vec<FileBlock>>,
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

    /// Writes the blocks that the receiver is missing to the new copy `number`. Returns whether they fit.
    pub fn stage(
        &mut self,
        (place, number): (&StagingDirectory, u32),
        file: &File,
        found: &FileStatus,
        check: ProgressCheck<'_>,
    ) -> io::Result<bool> {
        let n_staged = AtomicU64::new(0);
        let block_bytes = self.block_bytes(found).unwrap_or(BLOCKWISE_BYTES_MIN);
        let staged = place.open(number.into()).and_then(|copy| {
            in_stripes(found.size, &|range| {
                self.read(file, found, range, check, &mut |block, bytes| {
                    if block.id.is_some() {
                        return Ok(());
                    }

                    let n_before = n_staged.fetch_add(block_bytes, Ordering::Relaxed);
                    if n_before.is_multiple_of(STAGING_STEP_BYTES) && place.room() < STAGING_STEP_BYTES {
                        return Err(io::ErrorKind::StorageFull.into());
                    }
                    copy.write_all_at(bytes, block.offset)
                })
            })
        });

        let Some(stripes) = place.unless_full(number.into(), staged)? else { return Ok(false) };
        self.captured.insert(number, stripes.concat());
        Ok(true)
    }

    /// Forgets the blocks of a copy that has been removed.
    pub fn forget(&mut self, number: u32) {
        self.captured.remove(&number);
    }

    /// Returns whether a file still has the blocks of the copy `number`.
    pub fn is_unchanged(&self, number: u32, file: &File, check: ProgressCheck<'_>) -> io::Result<bool> {
        let found = FileStatus::from(&file.metadata()?);
        let stripes = in_stripes(found.size, &|range| self.read(file, &found, range, check, &mut |_, _| Ok(())))?;
        Ok(self.captured.get(&number) == Some(&stripes.concat()))
    }

    /// Returns the blocks of the copy `number`, for a file whose entry has this size.
    pub fn captured(&self, number: u32, size: u64) -> io::Result<&[FileBlock]> {
        let blocks = self.captured.get(&number).ok_or_else(|| io::Error::other("the snapshot has lost a file"))?;

        // A file is longer than its entry only if it grew during the capture, which is reported as a change.
        Ok(&blocks[..blocks.partition_point(|block| block.offset + u64::from(block.length) <= size)])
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
        take: &mut dyn FnMut(&mut FileBlock, &[u8]) -> io::Result<()>,
    ) -> io::Result<Vec<FileBlock>> {
        let sent = self.sent.get(&(found.device, found.inode)).map_or(&[][..], Vec::as_slice);
        let block_bytes = self.block_bytes(found).unwrap_or(BLOCKWISE_BYTES_MIN);
        let mut blocks = Vec::new();
        let mut scratch = Vec::new();

        read_blocks(file, range, check, &mut |mut offset, mut rest| {
            while !rest.is_empty() {
                let length = (block_bytes - offset % block_bytes).min(rest.len() as u64);
                let (bytes, later) = rest.split_at(length as usize);
                let tag = self.tagger.tag(bytes, &mut scratch)?;

                let earlier = sent.binary_search_by_key(&offset, |block| block.offset).ok().map(|index| sent[index]);
                let same = earlier.filter(|earlier| earlier.tag == tag);
                let mut block = FileBlock { offset, length: length as u32, tag, id: same.and_then(|same| same.id) };
                take(&mut block, bytes)?;
                blocks.push(block);

                offset += length;
                rest = later;
            }
            Ok(())
        })?;
        Ok(blocks)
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
