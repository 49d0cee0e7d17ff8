//! Reads a tree that others may change meanwhile, and may have built to mislead whoever reads it.

use std::{
    collections::HashMap,
    fs::{File, Metadata, OpenOptions},
    io,
    os::unix::{
        ffi::OsStringExt,
        fs::{FileTypeExt, MetadataExt, OpenOptionsExt},
    },
    path::Path,
};

use nix::{errno::Errno, fcntl::readlinkat, libc};

use crate::{
    ArchiveRecord, ContentId, FileTime, InodeAttributes, TreeEntry, TreeEntryKind, about,
    checker::{DEPTH_MAX, ENTRIES_MAX, STAGING, shown, too_many_entries},
    chunks::content_id,
    consistency::CHANGED_WHILE_READ,
    descriptors::{names, open_root, path_of, pin},
};

/// Of one inode. XFS sets no bound on them.
const EXTENDED_BYTES_MAX: usize = 1 << 20;

/// Gets the records of a tree but for its chunks. With the entry of a file comes the file, to be read at once.
pub(crate) type TreeVisitor<'a> = &'a mut dyn FnMut(ArchiveRecord, Option<&File>) -> io::Result<()>;

pub(crate) type ExtendedAttributes = Vec<(Vec<u8>, Vec<u8>)>;

/// What an earlier walk has read of files, by their fingerprints.
pub(crate) type RememberedFiles = HashMap<ContentId, (InodeIdentity, ExtendedAttributes)>;

/// Files that were last changed before the second `settled` get a fingerprint.
pub(crate) fn walk(root: &Path, settled: i64, visit: TreeVisitor<'_>) -> io::Result<()> {
    walk_again(root, settled, &RememberedFiles::new(), visit)
}

/// The same, but remembered files are not opened: their entries come without them.
pub(crate) fn walk_again(
    root: &Path,
    settled: i64,
    remembered: &RememberedFiles,
    visit: TreeVisitor<'_>,
) -> io::Result<()> {
    let root = File::from(open_root(root)?);
    let mut walk = Walk { visit, settled, remembered, path: Vec::new(), inodes: HashMap::new(), n_entries: 0 };
    let names = walk.sorted_names(&root)?;
    walk.directory(&root, &root.metadata()?, names)
}

struct Walk<'a> {
    visit: TreeVisitor<'a>,
    settled: i64,
    remembered: &'a RememberedFiles,
    path: Vec<Vec<u8>>,
    /// The numbers of the inodes with several names.
    inodes: HashMap<InodeIdentity, u32>,
    n_entries: u64,
}

impl Walk<'_> {
    fn sorted_names(&mut self, directory: &File) -> io::Result<Vec<Vec<u8>>> {
        let room = ENTRIES_MAX.saturating_sub(self.n_entries) as usize;
        let mut names = names(directory)?.take(room + 1).collect::<io::Result<Vec<_>>>()?;
        self.n_entries += names.len() as u64;
        names.sort_unstable();
        // A name that is made again while the directory is read may be listed twice.
        names.dedup();
        Ok(names)
    }

    fn directory(&mut self, directory: &File, found: &Metadata, names: Vec<Vec<u8>>) -> io::Result<()> {
        if self.n_entries > ENTRIES_MAX {
            return Err(too_many_entries());
        }
        self.entry(directory, found, TreeEntryKind::Directory, None)?;
        for name in names {
            let pinned = pin(directory, &name);
            let is_staging = self.path.is_empty() && name == STAGING.as_bytes();
            self.path.push(name);
            match pinned {
                Err(Errno::ENOENT) => (),
                _ if is_staging => self.note(false, "is left out: the name is kept for restores")?,
                Ok(inode) => self.inode(&File::from(inode))?,
                Err(Errno::EXDEV) => self.note(false, "is left out: another file system is mounted there")?,
                Err(error) => self.unreadable(error.into())?,
            }
            self.path.pop();
        }
        (self.visit)(ArchiveRecord::Up, None)
    }

    fn inode(&mut self, inode: &File) -> io::Result<()> {
        let found = match inode.metadata() {
            Ok(found) => found,
            Err(error) => return self.unreadable(error),
        };
        let kind = found.file_type();
        if let Some(&number) = self.inodes.get(&identity(&found)) {
            let (name, attributes) = (self.name(), InodeAttributes::default());
            let entry = TreeEntry { name, kind: TreeEntryKind::HardLink, inode: number, attributes };
            (self.visit)(ArchiveRecord::Entry(entry), None)
        } else if kind.is_dir() && self.path.len() > DEPTH_MAX {
            self.note(true, &format!("is left out: directories may be {DEPTH_MAX} deep"))
        } else if kind.is_dir() {
            match self.sorted_names(inode) {
                Ok(names) => self.directory(inode, &found, names),
                Err(error) => self.unreadable(error),
            }
        } else if kind.is_file() {
            self.file(inode, &found)
        } else if kind.is_symlink() {
            match readlinkat(inode, "") {
                Ok(target) => self.entry(inode, &found, TreeEntryKind::Symlink(target.into_vec()), None),
                Err(error) => self.unreadable(error.into()),
            }
        } else if kind.is_fifo() {
            self.entry(inode, &found, TreeEntryKind::Fifo, None)
        } else if kind.is_socket() {
            // It means nothing without the process that listens on it.
            Ok(())
        } else {
            self.note(false, "is left out: it is a device")
        }
    }

    fn file(&mut self, inode: &File, found: &Metadata) -> io::Result<()> {
        let before = fingerprint(found);
        let kind =
            TreeEntryKind::File { size: found.len(), fingerprint: (found.ctime() < self.settled).then_some(before) };
        if let Some((_, extended)) = self.remembered.get(&before).filter(|(inode, _)| *inode == identity(found)) {
            return self.entry_with(found, kind, extended.clone(), None);
        }
        let file = match open_pinned(inode) {
            Ok(file) => file,
            Err(error) => return self.unreadable(error),
        };
        self.entry(inode, found, kind, Some(&file))?;
        match file.metadata() {
            Ok(after) if self::fingerprint(&after) == before => Ok(()),
            _ => self.note(false, CHANGED_WHILE_READ),
        }
    }

    fn entry(&mut self, inode: &File, found: &Metadata, kind: TreeEntryKind, file: Option<&File>) -> io::Result<()> {
        let extended = match extended_attributes(inode) {
            Ok(extended) => extended,
            Err(error) => {
                self.note(true, &format!("is saved without its extended attributes: {error}"))?;
                Vec::new()
            }
        };
        self.entry_with(found, kind, extended, file)
    }

    fn entry_with(
        &mut self,
        found: &Metadata,
        kind: TreeEntryKind,
        extended: ExtendedAttributes,
        file: Option<&File>,
    ) -> io::Result<()> {
        let attributes = InodeAttributes {
            mode: found.mode() & 0o7777,
            uid: found.uid(),
            gid: found.gid(),
            modified: FileTime { seconds: found.mtime(), nanoseconds: found.mtime_nsec() as u32 },
            accessed: FileTime { seconds: found.atime(), nanoseconds: found.atime_nsec() as u32 },
            extended,
        };
        let mut number = 0;
        if found.nlink() > 1 && !found.is_dir() {
            number = self.inodes.len() as u32 + 1;
            self.inodes.insert(identity(found), number);
        }
        let entry = TreeEntry { name: self.name(), kind, inode: number, attributes };
        (self.visit)(ArchiveRecord::Entry(entry), file).map_err(|error| about(shown(&self.path))(error))
    }

    fn name(&self) -> Vec<u8> {
        self.path.last().cloned().unwrap_or_default()
    }

    fn unreadable(&mut self, error: io::Error) -> io::Result<()> {
        match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => self.note(true, &format!("cannot be read: {error}")),
        }
    }

    fn note(&mut self, is_loss: bool, what: &str) -> io::Result<()> {
        (self.visit)(ArchiveRecord::Note { is_loss, text: format!("{} {what}", shown(&self.path)) }, None)
    }
}

/// Opens a regular file for reading.
pub(crate) fn open_pinned(inode: &File) -> io::Result<File> {
    // Without O_NONBLOCK, whoever holds a lease on the file decides when it opens.
    let open = |flags| OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | flags).open(path_of(inode));
    open(libc::O_NOATIME).or_else(|_| open(0))
}

/// An inode that is deleted passes its number on, so the time of birth is part of it.
pub(crate) type InodeIdentity = (u64, u64, Option<std::time::SystemTime>);

pub(crate) fn identity(found: &Metadata) -> InodeIdentity {
    (found.dev(), found.ino(), found.created().ok())
}

/// What tells this version of a file from all others. Nobody can set the time of a change. The device's number is left
/// out, as it may be another after a reboot.
pub(crate) fn fingerprint(found: &Metadata) -> ContentId {
    let times = [found.ctime(), found.ctime_nsec(), found.mtime(), found.mtime_nsec()].map(i64::to_le_bytes);
    let numbers = [found.ino(), found.len()].map(u64::to_le_bytes);
    content_id(&[b"fingerprint", times.as_flattened(), numbers.as_flattened()].concat())
}

fn extended_attributes(inode: &File) -> io::Result<ExtendedAttributes> {
    let path = path_of(inode);
    let names = match xattr::list_deref(&path) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(Vec::new()),
        names => names?,
    };
    let (mut extended, mut n_bytes) = (Vec::new(), 0);
    for name in names {
        let Some(value) = xattr::get_deref(&path, &name)? else { continue };
        n_bytes += name.len() + value.len();
        if n_bytes > EXTENDED_BYTES_MAX {
            return Err(io::Error::other(format!("they have more than {EXTENDED_BYTES_MAX} bytes")));
        }
        extended.push((name.into_vec(), value));
    }
    extended.sort();
    Ok(extended)
}
