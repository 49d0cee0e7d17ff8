//! The side of a mirror that has the copy. It changes files in place, so nobody may use them before the last pass.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{ffi::OsStrExt, fs::FileExt},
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
    attributes::set_attributes,
    checker::STAGING,
    chunks::CHUNK_BYTES_MAX,
    copy::punch_hole,
    descriptors::{names, open_directory, open_root, path_of, pin},
    extract::make_directory,
    malformed, space_of_record,
};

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
    /// With its size.
    file: Option<(File, u64, InodeAttributes)>,
    precedes: Option<EntryPrefix>,
    checker: TreeChecker,
    decompressor: zstd::bulk::Decompressor<'static>,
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
                if let Some((file, _, attributes)) = self.file.take() {
                    replace_attributes(&file, &attributes)?;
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
            TreeEntryKind::File { size, .. } => {
                let new = if precedes.is_none() { OFlag::O_CREAT | OFlag::O_EXCL } else { OFlag::empty() };
                let flags = OFlag::O_RDWR | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC | new;
                let file = File::from(openat(parent, name, flags, private)?);
                file.set_len(*size)?;
                self.file = Some((file, *size, entry.attributes.clone()));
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
        replace_attributes(&descriptor, &attributes)
    }

    fn step(&mut self, piece: &[u8]) -> io::Result<()> {
        let (step, range, payload) = FileStep::parse(piece)?;
        let length = (range.end - range.start) as usize;
        let file = self.file.as_ref().filter(|(_, size, _)| range.end <= *size).map(|(file, ..)| file);
        match (step, file) {
            (FileStep::Patch, _) => self.precedes = Some(EntryPrefix::Patch),
            (FileStep::Hole, Some(file)) => punch_hole(file, range)?,
            (FileStep::Data, Some(file)) if length <= CHUNK_BYTES_MAX => {
                file.write_all_at(&self.decompressor.decompress(payload, length)?, range.start)?;
            }
            (FileStep::Verify, Some(file)) if length <= CHUNK_BYTES_MAX => {
                if self.buffer.len() < length {
                    self.buffer = vec![0; length];
                }
                file.read_exact_at(&mut self.buffer[..length], range.start)?;
                if payload != crc32c::crc32c(&self.buffer[..length]).to_le_bytes() {
                    return Err(malformed(format!("the copy differs from the file after offset {}", range.start)));
                }
            }
            _ => return Err(malformed("a piece lies outside of its file")),
        }
        Ok(())
    }
}

/// Unlike a restore, a move fails for an attribute that the file system refuses: the original is still there.
pub(super) fn replace_attributes(inode: impl AsFd, attributes: &InodeAttributes) -> io::Result<()> {
    let path = path_of(&inode);
    // Of an earlier pass, or inherited from the directory. A node with SELinux labels all files.
    for name in xattr::list_deref(&path).into_iter().flatten().filter(|name| name != "security.selinux") {
        if !attributes.extended.iter().any(|(wanted, _)| wanted == name.as_bytes()) {
            xattr::remove_deref(&path, &name)?;
        }
    }
    let mut outcome = Ok(());
    set_attributes(&inode, attributes, &mut |what, error| {
        outcome = Err(io::Error::other(format!("failed to set the {what}: {error}")));
    });
    outcome
}
