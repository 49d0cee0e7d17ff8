//! Turns a captured snapshot into the records of a backup or of a mirror, or into a clone.

use std::{fs::File, io, path::Path};

use super::{
    BlockwiseFiles, FileBlock, KeptContent, KeptFile, TreeSnapshot, blocks::send_in_blocks, in_place::stored_block_size,
};
use crate::{
    ArchiveRecord, TreeEntry, TreeEntryKind, TreeExtractor, VolumeLink, about,
    checker::shown,
    copy::checksum,
    descriptors::{open_directory, open_tree, pin},
    sender::TreeSender,
    walk::{fingerprint, open_pinned},
};

/// A file as it was captured.
pub(crate) struct CapturedFile<'a> {
    snapshot: &'a TreeSnapshot,
    kept: KeptFile,
    path: &'a [Vec<u8>],
}

/// A file of which only the blocks were staged that the receiver is missing.
pub(crate) struct CapturedBlocks<'a> {
    pub blocks: Vec<FileBlock>,
    file: &'a CapturedFile<'a>,
    blockwise: &'a BlockwiseFiles,
    staged: File,
}

impl CapturedBlocks<'_> {
    /// Reads a block as it was captured. One that was not staged is needed only if the file has got another name.
    pub fn read(&self, block: &FileBlock) -> io::Result<Vec<u8>> {
        let CapturedFile { snapshot, path, .. } = self.file;
        let bytes = match block.id {
            None => self.blockwise.read_block(&self.staged, block)?,
            Some(_) => self.blockwise.read_block(&open_below(&snapshot.root, path)?, block)?,
        };
        snapshot.check_kept()?;
        bytes.ok_or_else(|| io::Error::other("it changed before it was read"))
    }
}

impl CapturedFile<'_> {
    /// Returns the blocks of a file whose entry has this size, if it was captured in blocks.
    pub fn blocks(&self, size: u64) -> io::Result<Option<CapturedBlocks<'_>>> {
        let (KeptContent::Blocks(copy), Some(blockwise)) = (self.kept.content, &self.snapshot.blockwise) else {
            return Ok(None);
        };
        let staged = File::open(self.snapshot.path_of(copy))?;
        Ok(Some(CapturedBlocks { blocks: blockwise.captured(copy.number, size)?, file: self, blockwise, staged }))
    }

    /// Fails if the file has no copy, and has changed since the capture.
    pub fn read(&self, read: &mut dyn FnMut(&File) -> io::Result<()>) -> io::Result<()> {
        if let Some(copy) = self.kept.copy() {
            let outcome = read(&File::open(self.snapshot.path_of(copy))?);
            return self.snapshot.check_kept().and(outcome);
        }
        let changed = || {
            let shortage = self.snapshot.shortage().map(|why| format!(", and {why}")).unwrap_or_default();
            io::Error::other(format!("it changed before it was read{shortage}"))
        };
        let file = open_below(&self.snapshot.root, self.path).map_err(|_| changed())?;
        read(&file)?;
        let has_sum = match self.kept.content {
            KeptContent::Live(Some(sum)) => sum == checksum(&file, &|| Ok(()))?,
            _ => true,
        };
        if has_sum && fingerprint(&file.metadata()?) == self.kept.version { Ok(()) } else { Err(changed()) }
    }
}

type CaptureVisitor<'a> = &'a mut dyn FnMut(ArchiveRecord, Option<CapturedFile<'_>>) -> io::Result<()>;

impl TreeSnapshot {
    /// Passes on the records of the tree. Only files that were settled have a fingerprint.
    pub(crate) fn replay(mut self, visit: CaptureVisitor<'_>) -> io::Result<()> {
        self.end_trace();
        let mut path = Vec::new();
        for listed in self.records() {
            let (mut record, kept) = listed?;
            match (&mut record, kept) {
                (
                    ArchiveRecord::Entry(TreeEntry { name, kind: TreeEntryKind::File { fingerprint, .. }, .. }),
                    Some(kept),
                ) => {
                    *fingerprint = kept.is_settled.then_some(kept.version);
                    path.push(name.clone());
                    let file = CapturedFile { snapshot: &self, kept, path: &path[1..] };
                    visit(record, Some(file)).map_err(|error| about(shown(&path[1..]))(error))?;
                    // As long as a reflink exists, the writers of its file copy each block that they change.
                    kept.staged().into_iter().for_each(|copy| self.remove(copy));
                    path.pop();
                    continue;
                }
                (ArchiveRecord::Entry(TreeEntry { kind: TreeEntryKind::Directory, name, .. }), _) => {
                    path.push(name.clone());
                }
                (ArchiveRecord::Up, _) => _ = path.pop(),
                _ => (),
            }
            visit(record, None)?;
        }
        Ok(())
    }

    /// Sends the tree, all but its end. Returns the first file that had no copy and has changed since the capture.
    pub fn send(mut self, link: &mut VolumeLink, deduplicates: bool) -> io::Result<Option<String>> {
        self.end_trace();
        let mut sender = TreeSender::new(link, self.known.clone(), deduplicates)?;
        let (mut path, mut first_change) = (Vec::new(), None);
        for listed in self.records() {
            let (mut record, kept) = listed?;
            match (&mut record, kept) {
                (ArchiveRecord::Entry(entry), Some(kept)) => {
                    path.push(entry.name.clone());
                    let change = self.send_file(&mut sender, entry.clone(), kept, &path[1..], deduplicates);
                    self.check_kept()?;
                    kept.staged().into_iter().for_each(|copy| self.remove(copy));
                    if let Some(what) = change? {
                        let text = format!("{} {what}", shown(&path[1..]));
                        first_change.get_or_insert_with(|| text.clone());
                        sender.send(ArchiveRecord::Note { is_loss: false, text }, None)?;
                    }
                    path.pop();
                    continue;
                }
                (ArchiveRecord::Entry(TreeEntry { kind: TreeEntryKind::Directory, name, .. }), _) => {
                    path.push(name.clone());
                }
                (ArchiveRecord::Up, _) => _ = path.pop(),
                _ => (),
            }
            sender.send(record, None)?;
        }
        sender.finish().map(|()| first_change)
    }

    /// Returns what has happened to the file, if it is not as it was.
    fn send_file(
        &self,
        sender: &mut TreeSender<'_>,
        mut entry: TreeEntry,
        kept: KeptFile,
        path: &[Vec<u8>],
        deduplicates: bool,
    ) -> io::Result<Option<&'static str>> {
        let is_same = |file: &File| file.metadata().is_ok_and(|found| fingerprint(&found) == kept.version);
        let (file, is_as_kept) = match kept.content {
            KeptContent::Known => (None, true),
            KeptContent::Blocks(_) => {
                return send_blocks(sender, entry, &CapturedFile { snapshot: self, kept, path }).map(|()| None);
            }
            KeptContent::Copy(copy) => (Some(File::open(self.path_of(copy))?), true),
            KeptContent::Live(_) => {
                let file = open_below(&self.root, path).ok();
                let is_as_kept = file.as_ref().is_some_and(is_same);
                (file, is_as_kept)
            }
        };
        if let TreeEntryKind::File { fingerprint, .. } = &mut entry.kind {
            *fingerprint = (kept.is_settled && is_as_kept).then_some(kept.version);
        }

        // A file that began to change only after the others were sent ahead must keep its blocks too.
        let size = if let TreeEntryKind::File { size, .. } = entry.kind { size } else { 0 };
        let stored = || stored_block_size(file.as_ref().filter(|_| deduplicates)?, size, &self.known);
        let block_bytes = kept.block_kib.map(|kib| u64::from(kib) << 10).or_else(stored);
        if let (Some(file), Some(block_bytes)) = (&file, block_bytes) {
            sender.send_entry(entry)?;
            send_in_blocks(sender, file, size, block_bytes)?;
        } else if file.is_some() || is_as_kept || entry.inode != 0 {
            // Other names of a file that is gone still refer to its entry.
            sender.send(ArchiveRecord::Entry(entry), file.as_ref())?;
        }
        let KeptContent::Live(sum) = kept.content else { return Ok(None) };
        let Some(file) = file else { return Ok(Some("was removed before it was read")) };
        let is_same = is_same(&file) && (sum.is_none() || sum == Some(checksum(&file, &|| Ok(()))?));
        Ok((!is_same).then_some("changed before it was read to its end"))
    }

    /// Builds the tree in `to`, to be committed. The copies are moved there, so they must be on its file system.
    pub fn into_tree(self, to: &Path) -> io::Result<TreeExtractor> {
        let mut tree = TreeExtractor::begin(to)?;
        for listed in self.records() {
            let (record, kept) = &listed?;
            match (record, kept.map(|kept| kept.copy())) {
                (ArchiveRecord::Note { is_loss: true, text }, _) => return Err(io::Error::other(text.clone())),
                (_, Some(Some(copy))) => tree.adopt(record, self.path_of(copy))?,
                (_, Some(None)) => {
                    return Err(io::Error::other(self.shortage().unwrap_or_else(|| "a file has no copy".to_owned())));
                }
                (_, None) => _ = tree.write(record)?,
            }
        }
        self.check_kept().map(|()| tree)
    }
}

fn send_blocks(sender: &mut TreeSender<'_>, mut entry: TreeEntry, file: &CapturedFile<'_>) -> io::Result<()> {
    let lost = || io::Error::other("the snapshot has lost track of a file");
    let TreeEntryKind::File { size, .. } = entry.kind else { return Err(lost()) };
    let captured = file.blocks(size)?.ok_or_else(lost)?;

    entry.kind = TreeEntryKind::File { size, fingerprint: file.kept.is_settled.then_some(file.kept.version) };
    sender.send_entry(entry)?;
    for block in &captured.blocks {
        match block.id {
            Some(id) => sender.push_known_chunk(block.offset, block.length, id)?,
            None => sender.push_chunk(block.offset, captured.read(block)?.into())?,
        }
    }
    Ok(())
}

fn open_below(root: &Path, path: &[Vec<u8>]) -> io::Result<File> {
    let Some((name, parents)) = path.split_last() else { return Err(io::ErrorKind::NotFound.into()) };
    let parent = parents.iter().try_fold(open_tree(root)?.0, |parent, name| open_directory(parent, name))?;
    let inode = File::from(pin(parent, name)?);
    if inode.metadata()?.is_file() { open_pinned(&inode) } else { Err(io::ErrorKind::NotFound.into()) }
}
