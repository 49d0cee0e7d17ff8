//! The side of a mirror that has the copy. It changes files in place, so nobody may use them before the last pass.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::FileExt,
    },
    path::Path,
};

use copepod_base::removal::remove_entry;
use nix::{
    fcntl::{AtFlags, OFlag, openat},
    sys::stat::{Mode, fstatat},
    unistd::{linkat, mkfifoat, symlinkat, syncfs},
};

use super::FileStep;
use crate::{
    ArchiveRecord, DiskSpace, InodeAttributes, RoomClaim, ScratchDirectory, TreeChecker, TreeEntry, TreeEntryKind,
    VolumeLink, about,
    attributes::AttributeTarget,
    checker::STAGING,
    chunks::CHUNK_BYTES_MAX,
    copy::punch_hole,
    descriptors::{names, open_directory, open_root, path_of, pin},
    extract::{OpenFile, make_directory},
    malformed, space_of_record,
};

const FILE_FLAGS: OFlag = OFlag::O_RDWR.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// Applies a pass to `root`, from its `first` record to the end of its root, and makes it durable. Documents, which
/// tell the progress, are sent back.
pub fn receive_pass(link: &mut VolumeLink, first: ArchiveRecord, root: &Path, room: &RoomClaim) -> io::Result<()> {
    let _links = ScratchDirectory::create(root.join(STAGING))?;
    let mut copy = MirrorCopy::open(root)?;
    link.give_way_for(room);

    let mut record = first;
    loop {
        match &record {
            ArchiveRecord::Document(_) => link.send(&record)?,
            ArchiveRecord::Failed(why) => {
                // The leader gets the reason at once, because removing a large tree takes long.
                let _ = link.send(&record);
                return Err(io::Error::other(why.clone()));
            }
            _ => {
                room.spend(copy.space_for(&record)?)?;
                if !copy.take(&record)? {
                    return Ok(());
                }
            }
        }
        record = link.reader.read()?;
    }
}

struct MirroredDirectory {
    descriptor: OwnedFd,
    attributes: InodeAttributes,
    /// Its entries of the last pass that this one has not reached, in order.
    unseen: VecDeque<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryPrefix {
    Unchanged,
    Patch,
}

pub(super) struct MirrorCopy {
    root: OwnedFd,
    /// Has a name for each inode with several, which is its number.
    links: OwnedFd,
    directories: Vec<MirroredDirectory>,
    file: Option<OpenFile>,
    precedes: Option<EntryPrefix>,
    checker: TreeChecker,
    decompressor: zstd::bulk::Decompressor<'static>,
    /// For the data that is written, and for that which is read back.
    unpacked: Vec<u8>,
    buffer: Vec<u8>,
}

impl MirrorCopy {
    /// The root must have an empty staging directory.
    pub fn open(root: &Path) -> io::Result<MirrorCopy> {
        Ok(MirrorCopy {
            root: open_root(root)?,
            links: open_root(&root.join(STAGING))?,
            directories: Vec::new(),
            file: None,
            precedes: None,
            checker: TreeChecker::default(),
            decompressor: zstd::bulk::Decompressor::new()?,
            unpacked: Vec::new(),
            buffer: Vec::new(),
        })
    }

    /// Returns whether the tree goes on after this record. After its last one, the copy is durable.
    pub fn take(&mut self, record: &ArchiveRecord) -> io::Result<bool> {
        let goes_on = self.write(record).map_err(|error| about(self.checker.path())(error))?;
        if !goes_on {
            syncfs(&self.root)?;
        }
        Ok(goes_on)
    }

    /// Returns the most that writing this record can take of the disk.
    fn space_for(&self, record: &ArchiveRecord) -> io::Result<DiskSpace> {
        match record {
            ArchiveRecord::Entry(_) if self.precedes.is_none() => Ok(space_of_record(record)),
            ArchiveRecord::Piece(piece) => match FileStep::parse(piece)? {
                (FileStep::Data, range, _) => Ok(DiskSpace { n_bytes: range.end - range.start, n_files: 0 }),
                _ => Ok(DiskSpace::default()),
            },
            _ => Ok(DiskSpace::default()),
        }
    }

    fn write(&mut self, record: &ArchiveRecord) -> io::Result<bool> {
        match record {
            ArchiveRecord::Unchanged => self.precedes = Some(EntryPrefix::Unchanged),
            ArchiveRecord::Piece(piece) => self.step(piece)?,
            ArchiveRecord::Entry(_) | ArchiveRecord::Up => {
                if let Some(mut open) = self.file.take() {
                    open.finish()?;
                    AttributeTarget::Open(&open.file).replace(&open.attributes)?;
                }
                self.checker.check(record)?;
                if let ArchiveRecord::Entry(entry) = record {
                    self.entry(entry)?
                } else {
                    self.close_directory()?
                }
                return Ok(!self.directories.is_empty());
            }
            _ => return Err(malformed("a record is out of place")),
        }
        Ok(true)
    }

    fn entry(&mut self, entry: &TreeEntry) -> io::Result<()> {
        let (name, precedes) = (&entry.name[..], self.precedes.take());
        let Some(MirroredDirectory { descriptor: parent, unseen, .. }) = self.directories.last_mut() else {
            return self.open_directory(self.root.try_clone()?, entry);
        };
        let (parent, mut exists) = (&*parent, false);
        while unseen.front().is_some_and(|old| old[..] <= *name)
            && let Some(old) = unseen.pop_front()
        {
            exists = old == name;
            if !exists {
                remove_entry(parent.as_fd(), &old)?;
            }
        }
        let is_directory = entry.kind == TreeEntryKind::Directory;
        let directory = (exists && is_directory).then(|| open_directory(parent, name).ok()).flatten();
        if exists && directory.is_none() && precedes.is_none() {
            remove_entry(parent.as_fd(), name)?;
        }
        let (number, private) = (entry.inode.to_string(), Mode::S_IRUSR | Mode::S_IWUSR);
        match &entry.kind {
            TreeEntryKind::Directory => {
                let directory = directory.map_or_else(|| make_directory(parent, name), Ok)?;
                return self.open_directory(directory, entry);
            }
            TreeEntryKind::HardLink => return Ok(linkat(&self.links, &*number, parent, name, AtFlags::empty())?),
            TreeEntryKind::File { size, .. } if precedes == Some(EntryPrefix::Unchanged) => {
                if fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW)?.st_size as u64 != *size {
                    return Err(malformed("the copy has another size than the file"));
                }
            }
            TreeEntryKind::File { size, .. } if precedes == Some(EntryPrefix::Patch) => {
                let file = File::from(openat(parent, name, FILE_FLAGS, private)?);
                file.set_len(*size)?;
                self.file = Some(OpenFile::new(file, *size, *size, entry.attributes.clone()));
            }
            TreeEntryKind::File { size, .. } => {
                // Reading the data back would otherwise write the inode once more.
                let flags = FILE_FLAGS | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOATIME;
                let file = File::from(openat(parent, name, flags, private)?);
                self.file = Some(OpenFile::new(file, 0, *size, entry.attributes.clone()));
            }
            TreeEntryKind::Symlink(target) => symlinkat(&target[..], parent, name)?,
            TreeEntryKind::Fifo => mkfifoat(parent, name, private)?,
        }
        if entry.inode != 0 {
            linkat(parent, name, &self.links, &*number, AtFlags::empty())?;
        }
        match entry.kind {
            TreeEntryKind::File { .. } => Ok(()),
            _ => replace_attributes(pin(parent, name)?, &entry.attributes),
        }
    }

    fn open_directory(&mut self, descriptor: OwnedFd, entry: &TreeEntry) -> io::Result<()> {
        let mut unseen = names(&descriptor)?.collect::<io::Result<Vec<_>>>()?;
        unseen.retain(|name| !self.directories.is_empty() || name != STAGING.as_bytes());
        unseen.sort_unstable();
        let attributes = entry.attributes.clone();
        self.directories.push(MirroredDirectory { descriptor, attributes, unseen: unseen.into() });
        Ok(())
    }

    fn close_directory(&mut self) -> io::Result<()> {
        let Some(MirroredDirectory { descriptor, attributes, mut unseen }) = self.directories.pop() else {
            return Ok(());
        };
        unseen.extend(self.directories.is_empty().then(|| STAGING.as_bytes().to_vec()));
        unseen.iter().try_for_each(|name| remove_entry(descriptor.as_fd(), name))?;
        AttributeTarget::Open(&descriptor.into()).replace(&attributes)
    }

    fn step(&mut self, piece: &[u8]) -> io::Result<()> {
        let (step, range, payload) = FileStep::parse(piece)?;
        let length = (range.end - range.start) as usize;
        match (step, self.file.as_mut().filter(|open| range.end <= open.size)) {
            (FileStep::Patch, _) => self.precedes = Some(EntryPrefix::Patch),
            (FileStep::Hole, Some(open)) => punch_hole(&open.file, range)?,
            (FileStep::Data, Some(open)) if length <= CHUNK_BYTES_MAX => {
                self.unpacked.clear();
                self.unpacked.reserve(length);
                if self.decompressor.decompress_to_buffer(payload, &mut self.unpacked)? != length {
                    return Err(malformed("a piece has another length than its range"));
                }
                open.write(&self.unpacked, range.start)?;
            }
            (FileStep::Verify, Some(open)) if length <= CHUNK_BYTES_MAX => {
                if self.buffer.len() < length {
                    self.buffer = vec![0; length];
                }
                open.file.read_exact_at(&mut self.buffer[..length], range.start)?;
                if payload != crc32c::crc32c(&self.buffer[..length]).to_le_bytes() {
                    return Err(malformed(format!("the copy differs from the file after offset {}", range.start)));
                }
            }
            _ => return Err(malformed("a piece lies outside of its file")),
        }
        Ok(())
    }
}

pub(super) fn replace_attributes(inode: impl AsFd, attributes: &InodeAttributes) -> io::Result<()> {
    AttributeTarget::Pinned(path_of(&inode)).replace(attributes)
}
