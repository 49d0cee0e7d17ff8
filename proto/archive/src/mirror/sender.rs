//! The side of a mirror that has the tree.

use std::{
    collections::{HashSet, VecDeque},
    fs::{File, OpenOptions},
    io::{self, BufReader, BufWriter, Seek, Write},
    ops::Range,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use nix::libc;

use super::{FileStep, MirrorProgress, outbox::PassOutbox, refuse_note};
use crate::{
    ArchiveRecord, ContentId, FileTime, KnownIds, ProgressCheck, RecordReader, RecordWriter, TreeEntry, TreeEntryKind,
    TreeSnapshot, VolumeLink, about,
    block_tags::{BlockTag, BlockTagger},
    copy::{read_blocks, write_back},
    file_status::FileStatus,
    malformed,
    snapshot::{BlockwiseFiles, CapturedBlocks, FileBlock, settling_seconds},
    staging::space_of,
    walk::{ExtendedAttributes, WalkObserver, walk, walk_with},
};

/// A database that changes a page costs a block. A manifest takes 32 bytes for each, which is 0.2% of the data.
const BLOCK_BYTES: usize = 16 << 10;

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// One checksum covers so many unchanged blocks at most.
const VERIFIED_BLOCKS_MAX: usize = 8;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Of the digests in a manifest.
pub type MirrorKey = [u8; 16];

pub struct TreeMirror {
    root: PathBuf,
    /// The directory for manifests, which have no names.
    scratch: PathBuf,
    key: MirrorKey,
    /// Of the last pass.
    manifest: Option<File>,
}

impl TreeMirror {
    pub fn new(root: &Path, scratch: &Path) -> io::Result<TreeMirror> {
        let key = BlockTagger::new_key()?;
        Ok(TreeMirror { root: root.to_owned(), scratch: scratch.to_owned(), key, manifest: None })
    }

    /// Goes on after the pass whose manifest was saved. Fails if that is damaged.
    pub fn resume(root: &Path, scratch: &Path, key: MirrorKey, manifest: File) -> io::Result<TreeMirror> {
        let mirror = TreeMirror { root: root.to_owned(), scratch: scratch.to_owned(), key, manifest: Some(manifest) };
        let mut records = mirror.last_pass()?;
        while records.take_if(|_| true)?.is_some() {}
        Ok(mirror)
    }

    /// Writes the manifest of the last pass, and returns its key.
    pub fn save(&self, to: &mut impl Write) -> io::Result<MirrorKey> {
        let mut manifest = self.manifest.as_ref().ok_or_else(|| io::Error::other("no pass was completed"))?;
        manifest.rewind()?;
        io::copy(&mut manifest, to).map(|_| self.key)
    }

    fn last_pass(&self) -> io::Result<ManifestReader> {
        let mut manifest = self.manifest.as_ref().map(File::try_clone).transpose()?;
        manifest.as_mut().map_or(Ok(()), Seek::rewind)?;
        ManifestReader::new(manifest)
    }

    /// The fingerprints of the settled files that the receiver has.
    pub fn known_files(&self) -> io::Result<KnownIds> {
        let mut records = self.last_pass()?;
        let known = KnownIds::default();
        while let Some(record) = records.take_if(|_| true)? {
            if let ArchiveRecord::Entry(TreeEntry { kind: TreeEntryKind::File { fingerprint: Some(id), .. }, .. }) =
                record
            {
                known.insert(id);
            }
        }
        Ok(known)
    }

    /// Whether the tree has a file with the path, the size and the time that one had in the last pass. Times are
    /// compared in whole seconds, because `tar` and some file systems keep no more.
    pub fn shares_a_file(&self) -> io::Result<bool> {
        let (mut old, mut paths, mut is_shared) = (self.last_pass()?, WalkPaths::default(), false);
        let size_and_time = |entry: &TreeEntry| match entry.kind {
            TreeEntryKind::File { size, .. } => Some((size, entry.attributes.modified.seconds)),
            _ => None,
        };
        walk(&self.root, i64::MIN, &mut |record, _| {
            if let Some(listed) = paths.file_of(&record).filter(|_| !is_shared) {
                is_shared = old.find(&listed.name)?.is_some_and(|old| size_and_time(&old) == size_and_time(&listed));
            }
            Ok(())
        })?;
        Ok(is_shared)
    }

    /// Plans a snapshot for the next pass. It will stage only the blocks that differ from the last pass, if the pages of
    /// the large changed files can be traced, or if copies of those files would take too much room.
    pub fn plan_snapshot(&self, snapshot: &mut TreeSnapshot, check: ProgressCheck<'_>) -> io::Result<()> {
        let mut changed = snapshot.plan_and_list_large(check)?;
        if self.manifest.is_none() {
            snapshot.forgo_trace("the standby needs a complete copy");
            return Ok(());
        }
        if changed.is_empty() && !snapshot.is_cramped() {
            return Ok(());
        }

        let mut walk = SentBlocksWalk {
            blockwise: BlockwiseFiles::with(BLOCK_BYTES as u64, BlockTagger::new(&self.key)?),
            wanted: changed.iter().map(|found| found.inode).collect(),
            old: self.last_pass()?,
            paths: WalkPaths::default(),
            check,
        };
        walk_with(&self.root, i64::MIN, &mut walk)?;

        // All blocks of a new file would be staged, whereas its reflink takes no room.
        changed.retain(|found| !snapshot.has_reflinks() || walk.blockwise.was_sent(found));
        if snapshot.trace_pages(changed) || snapshot.is_cramped() {
            snapshot.plan_blockwise(walk.blockwise, check)?;
        }
        Ok(())
    }

    /// Sends what has changed since the last pass, all but its end. During the last one, nothing may change.
    pub fn send_pass(&mut self, link: &mut VolumeLink, progress: &mut MirrorProgress, is_last: bool) -> io::Result<()> {
        let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64);
        let settled = settling_seconds(&self.root)?.map_or(i64::MIN, |seconds| now - seconds);
        let root = self.root.clone();
        self.pass(link, progress, is_last, |pass| {
            walk_with(&root, settled, &mut SendingWalk { pass, settled, name: Vec::new() })
        })
    }

    /// The same for the tree as it was captured.
    pub fn send_snapshot(
        &mut self,
        snapshot: TreeSnapshot,
        link: &mut VolumeLink,
        progress: &mut MirrorProgress,
    ) -> io::Result<()> {
        self.pass(link, progress, true, |pass| {
            snapshot.replay(&mut |record, file| match (pass.list(record)?, file) {
                (Some(wanted), Some(file)) => match file.blocks(wanted.size)? {
                    Some(blocks) => pass.send_blocks(&blocks, wanted),
                    None => file.read(&mut |file| pass.send_file(file, wanted)),
                },
                _ => Ok(()),
            })
        })
    }

    fn pass(
        &mut self,
        link: &mut VolumeLink,
        progress: &mut MirrorProgress,
        is_last: bool,
        send: impl FnOnce(&mut MirrorPass<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let file =
            OpenOptions::new().read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(&self.scratch);
        let file = file.map_err(about(self.scratch.display()))?;
        let mut pass = MirrorPass {
            outbox: PassOutbox::new(link)?,
            progress,
            is_last,
            tagger: BlockTagger::new(&self.key)?,
            old: self.last_pass()?,
            new: RecordWriter::new(BufWriter::new(file.try_clone()?)),
            paths: WalkPaths::default(),
            sealed: Vec::new(),
            reported: Instant::now(),
        };
        // After a failure, nobody knows what the receiver has.
        self.manifest = None;
        send(&mut pass)?;
        pass.new.write(&ArchiveRecord::End)?;
        pass.new.get_mut().flush()?;
        pass.outbox.report(pass.progress)?;
        self.manifest = Some(file);
        Ok(())
    }
}

/// The paths of the open directories. A zero ends each name, so that paths sort in the order of the walk.
#[derive(Default)]
struct WalkPaths(Vec<Vec<u8>>);

impl WalkPaths {
    /// Takes each record of a walk. Returns the entry of a file as a manifest has it.
    fn file_of(&mut self, record: &ArchiveRecord) -> Option<TreeEntry> {
        if *record == ArchiveRecord::Up {
            self.0.pop();
        }
        let ArchiveRecord::Entry(entry) = record else { return None };
        let mut listed = TreeEntry { name: self.path_of(&entry.name), ..entry.clone() };
        listed.attributes.accessed = FileTime::default();
        match entry.kind {
            TreeEntryKind::File { .. } => return Some(listed),
            TreeEntryKind::Directory => self.0.push(listed.name),
            _ => (),
        }
        None
    }

    /// Returns the path of an entry of the present directory.
    fn path_of(&self, name: &[u8]) -> Vec<u8> {
        [self.0.last().map_or(&[][..], Vec::as_slice), name, &[0]].concat()
    }
}

/// Finds the blocks that the receiver has of some files. It opens no others.
struct SentBlocksWalk<'a> {
    blockwise: BlockwiseFiles,
    /// The numbers of their inodes.
    wanted: HashSet<u64>,
    old: ManifestReader,
    paths: WalkPaths,
    check: ProgressCheck<'a>,
}

impl WalkObserver for SentBlocksWalk<'_> {
    fn recall(&mut self, found: &FileStatus, _: &ContentId) -> Option<ExtendedAttributes> {
        (!self.wanted.contains(&found.inode)).then(Vec::new)
    }

    fn visit(&mut self, record: ArchiveRecord, file: Option<&File>) -> io::Result<()> {
        (self.check)()?;
        if let (Some(listed), Some(file)) = (self.paths.file_of(&record), file)
            && self.old.find(&listed.name)?.is_some()
        {
            self.blockwise.note_sent(&FileStatus::from(&file.metadata()?), self.old.all_blocks()?);
        }
        Ok(())
    }
}

/// Sends the live tree. A file that the receiver has costs one system call, which matters while the pods are stopped.
struct SendingWalk<'a, 'b> {
    pass: &'a mut MirrorPass<'b>,
    settled: i64,
    /// Of the entry that comes next.
    name: Vec<u8>,
}

impl WalkObserver for SendingWalk<'_, '_> {
    fn arrive(&mut self, path: &[Vec<u8>]) {
        self.name.clear();
        self.name.extend(path.last().into_iter().flatten());
    }

    fn can_recall_by_name(&self) -> bool {
        self.pass.old.next != ArchiveRecord::End
    }

    fn recall(&mut self, found: &FileStatus, version: &ContentId) -> Option<ExtendedAttributes> {
        // A manifest that cannot be read fails the pass when the entry is looked up again.
        let old = self.pass.old.peek(&self.pass.paths.path_of(&self.name)).ok()??;

        // A file with several names may get another number than before, and is then compared.
        let kind = TreeEntryKind::File { size: found.size, fingerprint: Some(*version) };
        if old.kind != kind || old.inode != 0 || found.changed.seconds >= self.settled {
            return None;
        }
        self.pass.progress.n_seen += found.space();
        Some(old.attributes.extended.clone())
    }

    fn visit(&mut self, record: ArchiveRecord, file: Option<&File>) -> io::Result<()> {
        match (self.pass.list(record)?, file) {
            (Some(wanted), Some(file)) => {
                if wanted.is_settled && !self.pass.is_last {
                    write_back(file)?;
                }
                self.pass.send_file(file, wanted)
            }
            // The file was recalled, so only its attributes differ, for example because its owner is mapped differently.
            (Some(_), None) => self.pass.keep_blocks(),
            (None, Some(file)) => file.metadata().map(|found| self.pass.progress.n_seen += space_of(&found)),
            (None, None) => Ok(()),
        }
    }
}

/// A file whose data has to follow its entry.
#[derive(Clone, Copy)]
struct WantedFile {
    size: u64,
    /// The receiver has an earlier version.
    is_patch: bool,
    is_settled: bool,
}

/// An `Entry` of a manifest has its whole path as its name, and is followed by `Known` records with its blocks.
struct ManifestReader {
    records: Option<RecordReader<BufReader<File>>>,
    next: ArchiveRecord,
    /// Of the present entry.
    blocks: VecDeque<ContentId>,
    is_damaged: bool,
}

impl ManifestReader {
    fn new(file: Option<File>) -> io::Result<ManifestReader> {
        let mut records = file.map(|file| RecordReader::new(BufReader::new(file), 0));
        let next = records.as_mut().map_or(Ok(ArchiveRecord::End), RecordReader::read)?;
        Ok(ManifestReader { records, next, blocks: VecDeque::new(), is_damaged: false })
    }

    fn take_if(&mut self, is_wanted: impl Fn(&ArchiveRecord) -> bool) -> io::Result<Option<ArchiveRecord>> {
        match &mut self.records {
            Some(records) if self.next != ArchiveRecord::End && is_wanted(&self.next) => {
                Ok(Some(std::mem::replace(&mut self.next, records.read()?)))
            }
            _ => Ok(None),
        }
    }

    /// Skips to the entry with this path, if there is one, and leaves it to be found.
    fn peek(&mut self, path: &[u8]) -> io::Result<Option<&TreeEntry>> {
        if self.is_damaged {
            return Err(malformed("the manifest of the last pass cannot be read"));
        }

        let is_reached = |record: &ArchiveRecord| matches!(record, ArchiveRecord::Entry(it) if it.name[..] >= *path);
        while self.take_if(|record| !is_reached(record)).inspect_err(|_| self.is_damaged = true)?.is_some() {}
        match &self.next {
            ArchiveRecord::Entry(entry) if entry.name == path => Ok(Some(entry)),
            _ => Ok(None),
        }
    }

    /// Makes the entry with this path the present one, if there is one.
    fn find(&mut self, path: &[u8]) -> io::Result<Option<TreeEntry>> {
        self.blocks.clear();
        let is_listed = self.peek(path)?.is_some();
        match self.take_if(|_| is_listed)? {
            Some(ArchiveRecord::Entry(entry)) => Ok(Some(entry)),
            _ => Ok(None),
        }
    }

    fn next_blocks(&mut self) -> io::Result<Option<ArchiveRecord>> {
        self.take_if(|record| matches!(record, ArchiveRecord::Known(_)))
    }

    /// Reads the blocks of the present entry. A manifest does not have their lengths, which their tags cover.
    fn all_blocks(&mut self) -> io::Result<Vec<FileBlock>> {
        let mut blocks = Vec::new();
        while let Some(ArchiveRecord::Known(ids)) = self.next_blocks()? {
            for id in ids {
                let offset = u64::from_be_bytes(std::array::from_fn(|index| id[index]));
                let tag = std::array::from_fn(|index| id[16 + index]);
                blocks.push(FileBlock { offset, length: 0, tag, sum: 0, id: Some(id) });
            }
        }
        Ok(blocks)
    }

    /// Whether the present entry has this block. Blocks are asked for in the order of their offsets.
    fn has(&mut self, block: &ContentId) -> io::Result<bool> {
        loop {
            match self.blocks.front() {
                Some(old) if old[..8] < block[..8] => _ = self.blocks.pop_front(),
                Some(old) => return Ok(old == block),
                None => match self.next_blocks()? {
                    Some(ArchiveRecord::Known(blocks)) => self.blocks = blocks.into(),
                    _ => return Ok(false),
                },
            }
        }
    }
}

struct MirrorPass<'a> {
    outbox: PassOutbox<'a>,
    progress: &'a mut MirrorProgress,
    is_last: bool,
    tagger: BlockTagger,
    old: ManifestReader,
    new: RecordWriter<BufWriter<File>>,
    paths: WalkPaths,
    sealed: Vec<u8>,
    reported: Instant,
}

impl MirrorPass<'_> {
    /// Sends a record of the tree, and says if its data is needed.
    fn list(&mut self, record: ArchiveRecord) -> io::Result<Option<WantedFile>> {
        if !matches!(record, ArchiveRecord::Entry(_) | ArchiveRecord::Up) {
            return refuse_note(&record, self.is_last).map(|()| None);
        }
        let Some(listed @ TreeEntry { kind: TreeEntryKind::File { size, fingerprint }, .. }) =
            self.paths.file_of(&record)
        else {
            return self.queue(record).map(|()| None);
        };
        let old = self.old.find(&listed.name)?;
        let is_unchanged = fingerprint.is_some() && old.as_ref() == Some(&listed);
        self.new.write(&ArchiveRecord::Entry(listed))?;
        if is_unchanged {
            self.keep_blocks()?;
            self.queue(ArchiveRecord::Unchanged)?;
        } else if old.is_some() {
            self.queue(FileStep::Patch.record(0..0, &[]))?;
        }
        self.queue(record)?;
        Ok((!is_unchanged).then_some(WantedFile { size, is_patch: old.is_some(), is_settled: fingerprint.is_some() }))
    }

    /// Carries the blocks of the present file over to the new manifest.
    fn keep_blocks(&mut self) -> io::Result<()> {
        while let Some(blocks) = self.old.next_blocks()? {
            self.new.write(&blocks)?;
        }
        Ok(())
    }

    fn send_file(&mut self, file: &File, WantedFile { size, is_patch, .. }: WantedFile) -> io::Result<()> {
        let mut position = 0;
        read_blocks(file, 0..size, &|| Ok(()), &mut |offset, bytes| {
            self.send_hole(position..offset, is_patch)?;
            position = offset + bytes.len() as u64;
            self.send_data(offset, bytes, is_patch)
        })?;
        self.send_hole(position..size, is_patch)
    }

    /// Does the same for a file that was captured in blocks.
    fn send_blocks(&mut self, captured: &CapturedBlocks<'_>, wanted: WantedFile) -> io::Result<()> {
        let mut position = 0;
        let mut unchanged = Vec::new();
        for block in &captured.blocks {
            let is_unchanged = wanted.is_patch && self.old.has(&block_id(block.offset, &block.tag))?;
            if !is_unchanged || position < block.offset || unchanged.len() == VERIFIED_BLOCKS_MAX {
                self.keep_run(&std::mem::take(&mut unchanged))?;
            }
            self.send_hole(position..block.offset, wanted.is_patch)?;
            position = block.range().end;

            if is_unchanged {
                unchanged.push(*block);
            } else {
                self.send_data(block.offset, &captured.read(block)?, wanted.is_patch)?;
            }
        }
        self.keep_run(&unchanged)?;
        self.send_hole(position..wanted.size, wanted.is_patch)
    }

    /// Lists adjacent blocks that the receiver has, and lets it verify them.
    fn keep_run(&mut self, blocks: &[FileBlock]) -> io::Result<()> {
        let Some((first, last)) = blocks.first().zip(blocks.last()) else { return Ok(()) };
        let range = first.offset..last.range().end;
        self.new
            .write(&ArchiveRecord::Known(blocks.iter().map(|block| block_id(block.offset, &block.tag)).collect()))?;
        self.progress.n_seen += range.end - range.start;

        // A CRC is linear, so zeros can stand in for the data of a block whose sum is known.
        let sum = blocks.iter().fold(0, |sum, block| {
            let zeros = &ZEROS[..block.length as usize];
            crc32c::crc32c_append(sum, zeros) ^ crc32c::crc32c(zeros) ^ block.sum
        });
        self.queue(FileStep::Verify.record(range, &sum.to_le_bytes()))
    }

    fn send_hole(&mut self, range: Range<u64>, is_patch: bool) -> io::Result<()> {
        if is_patch && !range.is_empty() { self.queue(FileStep::Hole.record(range, &[])) } else { Ok(()) }
    }

    fn send_data(&mut self, offset: u64, bytes: &[u8], is_patch: bool) -> io::Result<()> {
        let (mut blocks, mut changed) = (Vec::new(), Vec::<Range<usize>>::new());
        for start in (0..bytes.len()).step_by(BLOCK_BYTES) {
            let end = bytes.len().min(start + BLOCK_BYTES);
            let block = block_id(offset + start as u64, &self.tagger.tag(&bytes[start..end], &mut self.sealed)?);
            blocks.push(block);
            if is_patch && self.old.has(&block)? {
                continue;
            }
            match changed.last_mut() {
                Some(run) if run.end == start => run.end = end,
                _ => changed.push(start..end),
            }
        }
        self.new.write(&ArchiveRecord::Known(blocks))?;
        for run in changed {
            self.progress.n_sent += run.len() as u64;
            self.outbox.push_data(offset + run.start as u64, &bytes[run])?;
        }
        self.progress.n_seen += bytes.len().next_multiple_of(4096) as u64;
        self.queue(FileStep::Verify.record(offset..offset + bytes.len() as u64, &crc32c::crc32c(bytes).to_le_bytes()))
    }

    fn queue(&mut self, record: ArchiveRecord) -> io::Result<()> {
        if self.reported.elapsed() > PROGRESS_INTERVAL {
            self.outbox.report(self.progress)?;
            self.reported = Instant::now();
        }
        self.outbox.push_record(record)
    }
}

/// Returns what a manifest has of a block: its offset and its tag.
fn block_id(offset: u64, tag: &BlockTag) -> ContentId {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&offset.to_be_bytes());
    id[16..].copy_from_slice(tag);
    id
}
