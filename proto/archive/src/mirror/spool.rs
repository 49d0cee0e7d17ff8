//! Receives a pass for a copy that has to be whole at every instant.
//!
//! `spool_pass` writes the pass to a file and leaves the copy alone. It finds out meanwhile what could make the pass fail
//! later: a copy that is not what the sender takes it for, attributes that the file system refuses, and a lack of room.
//! `apply_spool` then changes the copy, and may be cut off and repeated at any point.

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Write},
    ops::Range,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::{FileExt, MetadataExt},
    },
    path::Path,
};

use copepod_base::removal::remove_entry;

use super::{
    FileStep,
    receiver::{EntryPrefix, MirrorCopy, replace_attributes},
};
use crate::{
    ArchiveRecord, DiskSpace, InodeAttributes, RecordReader, RecordWriter, RoomClaim, ScratchDirectory, TreeChecker,
    TreeEntry, TreeEntryKind, VolumeLink, about,
    checker::STAGING,
    chunks::CHUNK_BYTES_MAX,
    descriptors::{open_directory, open_root, pin},
    malformed,
    walk::{ExtendedAttributes, open_pinned},
};

/// What a new name may take of the disk.
const ENTRY_BYTES: u64 = 4096;

#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    /// Only a pass that sends everything can mend that.
    #[error("the copy is damaged: {0} is not as the last pass left it")]
    Damaged(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Writes a pass for the copy at `root` to the new file `spool`, from its `first` record to the end of its root, and syncs
/// it. Documents, which tell the progress, are sent back. `room` keeps what applying the pass will take.
pub fn spool_pass(
    link: &mut VolumeLink,
    first: ArchiveRecord,
    root: &Path,
    spool: &Path,
    room: &RoomClaim,
) -> Result<(), SpoolError> {
    let probe = ScratchDirectory::create(spool.with_extension("probe"))?;
    let mut trial = PassTrial {
        root: open_root(root)?,
        probe: open_root(probe.path())?,
        probed: Vec::new(),
        directories: Vec::new(),
        file: None,
        precedes: None,
        changes: Vec::new(),
        needed: DiskSpace::default(),
        checker: TreeChecker::default(),
        decompressor: zstd::bulk::Decompressor::new()?,
    };
    let mut writer = RecordWriter::new(BufWriter::new(File::create_new(spool)?));
    link.give_way_for(room);
    let mut record = first;
    loop {
        match &record {
            ArchiveRecord::Document(_) => link.send(&record)?,
            ArchiveRecord::Failed(why) => return Err(io::Error::other(why.clone()).into()),
            _ => {
                if trial.take(&record)? {
                    room.spend_bytes(writer.write(&record)? as u64)?;
                }
                room.defer(std::mem::take(&mut trial.needed))?;
                if trial.directories.is_empty() {
                    break;
                }
            }
        }
        record = link.reader.read()?;
    }
    trial.checker.check(&ArchiveRecord::End)?;
    writer.get_mut().flush()?;
    Ok(writer.get_mut().get_ref().sync_all()?)
}

/// Makes the changes of a spooled pass in `root`, durably.
pub fn apply_spool(spool: &Path, root: &Path) -> io::Result<()> {
    apply_records(RecordReader::new(BufReader::new(File::open(spool)?), 0), root)
}

fn apply_records(mut records: RecordReader<impl io::Read>, root: &Path) -> io::Result<()> {
    // An attempt that was cut off has left its links.
    remove_entry(open_root(root)?.as_fd(), STAGING.as_bytes())?;
    std::fs::create_dir(root.join(STAGING))?;
    let mut copy = MirrorCopy::open(root)?;
    while copy.take(&records.read()?)? {}
    Ok(())
}

/// The file that the records are about.
struct TriedFile {
    /// What the copy has of it, if it is changed in place.
    before: Option<File>,
    size: u64,
    /// Data below this offset takes the place of other data.
    n_allocated: u64,
}

/// Goes through a pass without writing to the copy.
struct PassTrial {
    root: OwnedFd,
    /// A directory on which attributes are tried, and those that it took last.
    probe: OwnedFd,
    probed: ExtendedAttributes,
    /// The open ones; `None` for one that the copy lacks.
    directories: Vec<Option<OwnedFd>>,
    file: Option<TriedFile>,
    precedes: Option<EntryPrefix>,
    /// The data since the last checksum, with its offsets.
    changes: Vec<(u64, Vec<u8>)>,
    /// What the copy grows by with the last record.
    needed: DiskSpace,
    checker: TreeChecker,
    decompressor: zstd::bulk::Decompressor<'static>,
}

impl PassTrial {
    /// Returns whether the record is needed to apply the pass.
    fn take(&mut self, record: &ArchiveRecord) -> Result<bool, SpoolError> {
        match record {
            ArchiveRecord::Unchanged => self.precedes = Some(EntryPrefix::Unchanged),
            ArchiveRecord::Piece(piece) => return self.step(piece),
            ArchiveRecord::Entry(_) | ArchiveRecord::Up if self.changes.is_empty() => {
                self.checker.check(record)?;
                self.file = None;
                match record {
                    ArchiveRecord::Entry(entry) => self.entry(entry)?,
                    _ => drop(self.directories.pop()),
                }
            }
            _ => return Err(malformed("a record is out of place").into()),
        }
        Ok(true)
    }

    fn entry(&mut self, entry: &TreeEntry) -> Result<(), SpoolError> {
        let precedes = self.precedes.take();
        if precedes != Some(EntryPrefix::Unchanged) {
            self.try_attributes(&entry.attributes)?;
        }
        let Some(parent) = self.directories.last() else {
            self.directories.push(Some(self.root.try_clone()?));
            return Ok(());
        };
        let found = parent.as_ref().and_then(|parent| pin(parent, &entry.name).ok()).map(File::from);
        if found.is_none() {
            self.needed.n_files += 1;
            self.needed.n_bytes += ENTRY_BYTES;
        }
        match (&entry.kind, precedes) {
            (TreeEntryKind::Directory, None) => {
                let directory = parent.as_ref().and_then(|parent| open_directory(parent, &entry.name).ok());
                self.directories.push(directory);
            }
            (TreeEntryKind::File { size, .. }, None) => {
                self.file = Some(TriedFile { before: None, size: *size, n_allocated: 0 });
            }
            (TreeEntryKind::File { size, .. }, Some(prefix)) => {
                let inode = found.ok_or_else(|| self.damaged())?;
                let before = inode.metadata()?;
                if !before.is_file() || prefix == EntryPrefix::Unchanged && before.len() != *size {
                    return Err(self.damaged());
                }
                if prefix == EntryPrefix::Patch {
                    let is_sparse = before.blocks() * 512 < before.len();
                    let n_allocated = if is_sparse { 0 } else { before.len() };
                    self.file = Some(TriedFile { before: Some(open_pinned(&inode)?), size: *size, n_allocated });
                }
            }
            (_, None) => (),
            (_, Some(_)) => return Err(malformed("a record is out of place").into()),
        }
        Ok(())
    }

    fn try_attributes(&mut self, attributes: &InodeAttributes) -> io::Result<()> {
        if !attributes.extended.is_empty() && attributes.extended != self.probed {
            let accessible = InodeAttributes { mode: 0o700, ..attributes.clone() };
            replace_attributes(&self.probe, &accessible).map_err(about(self.checker.path()))?;
            self.probed = accessible.extended;
        }
        Ok(())
    }

    fn step(&mut self, piece: &[u8]) -> Result<bool, SpoolError> {
        let (step, range, payload) = FileStep::parse(piece)?;
        let length = (range.end - range.start) as usize;
        let n_held: usize = self.changes.iter().map(|(_, bytes)| bytes.len()).sum();
        match (step, self.file.as_ref().filter(|file| range.end <= file.size)) {
            (FileStep::Patch, _) => self.precedes = Some(EntryPrefix::Patch),
            (FileStep::Hole, Some(_)) => (),
            (FileStep::Data, Some(file)) if length > 0 && length <= CHUNK_BYTES_MAX.saturating_sub(n_held) => {
                self.needed.n_bytes += range.end.saturating_sub(range.start.max(file.n_allocated));
                self.changes.push((range.start, self.decompressor.decompress(payload, length)?));
            }
            (FileStep::Verify, Some(file)) if length <= CHUNK_BYTES_MAX => {
                let bytes = file.after(range, &self.changes)?;
                self.changes.clear();
                return if payload == crc32c::crc32c(&bytes).to_le_bytes() { Ok(false) } else { Err(self.damaged()) };
            }
            _ => return Err(malformed("a piece lies outside of its file").into()),
        }
        Ok(true)
    }

    fn damaged(&self) -> SpoolError {
        SpoolError::Damaged(self.checker.path())
    }
}

impl TriedFile {
    /// What a range will hold once it has these changes.
    fn after(&self, range: Range<u64>, changes: &[(u64, Vec<u8>)]) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        if let Some(before) = &self.before {
            let n_present = before.metadata()?.len().clamp(range.start, range.end) - range.start;
            before.read_exact_at(&mut bytes[..n_present as usize], range.start)?;
        }
        for (offset, data) in changes {
            let start = offset.checked_sub(range.start).map(|start| start as usize);
            let place = start.and_then(|start| bytes.get_mut(start..start + data.len()));
            place.ok_or_else(|| malformed("a piece lies outside of its checksum"))?.copy_from_slice(data);
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests;
