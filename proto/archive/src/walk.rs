//! Reads a tree that others may change meanwhile, and may have built to mislead whoever reads it.

use std::{
    collections::HashMap,
    ffi::OsStr,
    fs::{File, Metadata, OpenOptions},
    io,
    os::unix::{
        ffi::OsStringExt,
        fs::{FileTypeExt, MetadataExt, OpenOptionsExt},
    },
    path::Path,
};

use nix::{
    errno::Errno,
    fcntl::{AtFlags, readlinkat},
    libc,
    sys::stat::{FileStat, fstatat},
};
use xattr::{FileExt, XAttrs};

use crate::{
    ArchiveRecord, ContentId, FileTime, InodeAttributes, TreeEntry, TreeEntryKind, about,
    checker::{DEPTH_MAX, ENTRIES_MAX, STAGING, shown, too_many_entries},
    consistency::CHANGED_WHILE_READ,
    descriptors::{ListedEntry, listed_entries, open_tree, path_of, pin, reopen_directory},
    file_status::FileStatus,
    selection::TreeSelection,
};

/// Of one inode. XFS sets no bound on them.
const EXTENDED_BYTES_MAX: usize = 1 << 20;

/// Gets the records of a tree but for its chunks. With the entry of a file comes the file, to be read at once.
pub(crate) type TreeVisitor<'a> = &'a mut dyn FnMut(ArchiveRecord, Option<&File>) -> io::Result<()>;

pub(crate) type ExtendedAttributes = Vec<(Vec<u8>, Vec<u8>)>;

/// The numbers of the inodes with several names.
pub(crate) type LinkNumbers = HashMap<InodeIdentity, u32>;

/// A visitor that can do without opening some files.
pub(crate) trait WalkObserver {
    /// Is asked before the entry of each file. If it gives the extended attributes, the entry comes without the file,
    /// which then mostly costs one system call.
    fn recall(&mut self, found: &FileStatus, version: &ContentId) -> Option<ExtendedAttributes>;

    /// Gets the path that the following entry and notes are about, unless that is the root.
    fn arrive(&mut self, _path: &[Vec<u8>]) {}

    /// Reads the status of a pinned inode, before the walk reads anything else of it.
    fn status_of(&mut self, inode: &File) -> io::Result<Metadata> {
        inode.metadata()
    }

    /// Returns numbers that outlast the walk. With them, every name of an inode gets a complete entry, and none is a
    /// `HardLink`.
    fn link_numbers(&mut self) -> Option<&mut LinkNumbers> {
        None
    }

    /// Whether `recall` should be asked before a file is pinned.
    fn can_recall_by_name(&self) -> bool {
        true
    }

    /// Is asked about a file that was not recalled. If not, its entry comes without it, which spares opening it.
    fn needs_file(&mut self, _found: &FileStatus, _version: &ContentId) -> bool {
        true
    }

    fn visit(&mut self, record: ArchiveRecord, file: Option<&File>) -> io::Result<()>;
}

impl WalkObserver for TreeVisitor<'_> {
    fn recall(&mut self, _: &FileStatus, _: &ContentId) -> Option<ExtendedAttributes> {
        None
    }

    fn can_recall_by_name(&self) -> bool {
        false
    }

    fn visit(&mut self, record: ArchiveRecord, file: Option<&File>) -> io::Result<()> {
        (**self)(record, file)
    }
}

/// Files that were last changed before the second `settled` get a fingerprint.
pub(crate) fn walk(root: &Path, settled: i64, mut visit: TreeVisitor<'_>) -> io::Result<()> {
    walk_with(root, settled, &mut visit)
}

pub(crate) fn walk_with(root: &Path, settled: i64, observer: &mut dyn WalkObserver) -> io::Result<()> {
    walk_selected(root, settled, &TreeSelection::All, observer)
}

pub(crate) fn walk_selected(
    root: &Path,
    settled: i64,
    selection: &TreeSelection,
    observer: &mut dyn WalkObserver,
) -> io::Result<()> {
    let (root, only_file) = open_tree(root)?;
    let root = File::from(root);
    let found = observer.status_of(&root)?;

    let mut walk = Walk { observer, settled, path: Vec::new(), inodes: HashMap::new(), n_entries: 0 };
    if let Some(name) = only_file {
        return walk.single_file(&root, found.dev(), name);
    }
    let (root, names) = walk.open_directory(&root, selection)?;
    walk.directory(&root, &found, names, selection)
}

struct Walk<'a> {
    observer: &'a mut dyn WalkObserver,
    settled: i64,
    path: Vec<Vec<u8>>,
    inodes: LinkNumbers,
    n_entries: u64,
}

impl Walk<'_> {
    /// Returns its selected entries too, sorted.
    fn open_directory(&mut self, inode: &File, selection: &TreeSelection) -> io::Result<(File, Vec<ListedEntry>)> {
        let directory = reopen_directory(inode)?;
        if let TreeSelection::Names(names) = selection {
            let names = names.keys().map(|name| ListedEntry { name: name.clone(), is_file: false });
            return Ok((directory.into(), names.collect()));
        }

        let room = ENTRIES_MAX.saturating_sub(self.n_entries) as usize;
        let mut names = listed_entries(directory.try_clone()?)?.take(room + 1).collect::<io::Result<Vec<_>>>()?;
        self.n_entries += names.len() as u64;
        names.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        // A name that is made again while the directory is read may be listed twice.
        names.dedup_by(|one, other| one.name == other.name);
        Ok((directory.into(), names))
    }

    fn directory(
        &mut self,
        directory: &File,
        found: &Metadata,
        names: Vec<ListedEntry>,
        selection: &TreeSelection,
    ) -> io::Result<()> {
        if self.n_entries > ENTRIES_MAX {
            return Err(too_many_entries());
        }
        let extended = self.or_noted(extended_of_open(directory))?;
        self.entry(found, TreeEntryKind::Directory, extended, None)?;
        for ListedEntry { name, is_file } in names {
            let Some(selection) = selection.below(&name) else { continue };
            let is_staging = self.path.is_empty() && name == STAGING.as_bytes();
            self.path.push(name);
            self.observer.arrive(&self.path);
            if !is_staging {
                self.step(directory, found.dev(), is_file, selection)?;
            } else if pin(directory, STAGING.as_bytes()).err() != Some(Errno::ENOENT) {
                self.note(false, "is left out: the name is kept for restores")?;
            }
            self.path.pop();
        }
        self.observer.visit(ArchiveRecord::Up, None)
    }

    /// Visits a tree that has one file. Its root has fixed attributes, because other files change those of `parent`.
    fn single_file(&mut self, parent: &File, device: u64, name: Vec<u8>) -> io::Result<()> {
        let attributes = InodeAttributes { mode: 0o755, ..InodeAttributes::default() };
        self.visit_entry(TreeEntry { name: Vec::new(), kind: TreeEntryKind::Directory, inode: 0, attributes }, None)?;

        self.path.push(name);
        self.observer.arrive(&self.path);
        self.step(parent, device, true, &TreeSelection::All)?;
        self.path.pop();
        self.observer.visit(ArchiveRecord::Up, None)
    }

    /// Visits the entry of `directory` that the path ends with.
    fn step(&mut self, directory: &File, device: u64, is_file: bool, selection: &TreeSelection) -> io::Result<()> {
        let name = self.name();
        // This look opens nothing. It would show what is mounted at the name, but that has another device.
        let is_plain_file = |found: &FileStat| {
            found.st_mode & libc::S_IFMT == libc::S_IFREG && found.st_dev == device && found.st_nlink == 1
        };
        let look = || fstatat(directory, &name[..], AtFlags::AT_SYMLINK_NOFOLLOW).ok().filter(is_plain_file);
        let looked = if is_file && self.observer.can_recall_by_name() { look() } else { None };
        if let Some(found) = &looked
            && let Some((kind, attributes)) = self.recalled(found)
        {
            return self.visit_entry(TreeEntry { name, kind, inode: 0, attributes }, None);
        }
        match pin(directory, &name) {
            Ok(inode) => self.inode(File::from(inode), looked.is_none(), selection),
            Err(Errno::EXDEV) => self.note(false, "is left out: another file system is mounted there"),
            Err(error) => self.unreadable(error.into()),
        }
    }

    fn recalled(&mut self, found: &FileStat) -> Option<(TreeEntryKind, InodeAttributes)> {
        let status = FileStatus::from(found);
        let version = status.fingerprint();
        let attributes = InodeAttributes {
            mode: found.st_mode & 0o7777,
            uid: found.st_uid,
            gid: found.st_gid,
            modified: status.modified,
            accessed: FileTime { seconds: found.st_atime, nanoseconds: found.st_atime_nsec as u32 },
            extended: self.observer.recall(&status, &version)?,
        };
        Some((self.kind_of(&status, version), attributes))
    }

    fn kind_of(&self, file: &FileStatus, version: ContentId) -> TreeEntryKind {
        TreeEntryKind::File { size: file.size, fingerprint: (file.changed.seconds < self.settled).then_some(version) }
    }

    /// Without `may_recall`, the observer has been asked about it.
    fn inode(&mut self, inode: File, may_recall: bool, selection: &TreeSelection) -> io::Result<()> {
        let found = match self.observer.status_of(&inode) {
            Ok(found) => found,
            Err(error) => return self.unreadable(error),
        };
        let kind = found.file_type();
        if let Some(&number) = self.inodes.get(&identity(&found)) {
            let (name, attributes) = (self.name(), InodeAttributes::default());
            let entry = TreeEntry { name, kind: TreeEntryKind::HardLink, inode: number, attributes };
            self.observer.visit(ArchiveRecord::Entry(entry), None)
        } else if kind.is_dir() && self.path.len() > DEPTH_MAX {
            self.note(true, &format!("is left out: directories may be {DEPTH_MAX} deep"))
        } else if kind.is_dir() {
            let opened = self.open_directory(&inode, selection);
            // Each level holds one descriptor.
            drop(inode);
            match opened {
                Ok((directory, names)) => self.directory(&directory, &found, names, selection),
                Err(error) => self.unreadable(error),
            }
        } else if kind.is_file() {
            self.file(&inode, &found, may_recall)
        } else if kind.is_symlink() {
            match readlinkat(&inode, "") {
                Ok(target) => self.unopened(&inode, &found, TreeEntryKind::Symlink(target.into_vec())),
                Err(error) => self.unreadable(error.into()),
            }
        } else if kind.is_fifo() {
            self.unopened(&inode, &found, TreeEntryKind::Fifo)
        } else if kind.is_socket() {
            // It means nothing without the process that listens on it.
            Ok(())
        } else {
            self.note(false, "is left out: it is a device")
        }
    }

    fn file(&mut self, inode: &File, found: &Metadata, may_recall: bool) -> io::Result<()> {
        let status = FileStatus::from(found);
        let before = status.fingerprint();
        let kind = self.kind_of(&status, before);
        if may_recall && let Some(extended) = self.observer.recall(&status, &before) {
            return self.entry(found, kind, extended, None);
        }
        if !self.observer.needs_file(&status, &before) {
            return self.unopened(inode, found, kind);
        }
        let file = match open_pinned(inode) {
            Ok(file) => file,
            Err(error) => return self.unreadable(error),
        };
        let extended = self.or_noted(extended_of_open(&file))?;
        self.entry(found, kind, extended, Some(&file))?;
        match file.metadata() {
            Ok(after) if fingerprint(&after) == before => Ok(()),
            _ => self.note(false, CHANGED_WHILE_READ),
        }
    }

    fn unopened(&mut self, inode: &File, found: &Metadata, kind: TreeEntryKind) -> io::Result<()> {
        let extended = self.or_noted(extended_of_pinned(inode))?;
        self.entry(found, kind, extended, None)
    }

    fn or_noted(&mut self, extended: io::Result<ExtendedAttributes>) -> io::Result<ExtendedAttributes> {
        extended.or_else(|error| {
            self.note(true, &format!("is saved without its extended attributes: {error}")).map(|()| Vec::new())
        })
    }

    fn entry(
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
            let numbers = self.observer.link_numbers().unwrap_or(&mut self.inodes);
            let unused = numbers.len() as u32 + 1;
            number = *numbers.entry(identity(found)).or_insert(unused);
        }
        self.visit_entry(TreeEntry { name: self.name(), kind, inode: number, attributes }, file)
    }

    fn visit_entry(&mut self, entry: TreeEntry, file: Option<&File>) -> io::Result<()> {
        self.observer.visit(ArchiveRecord::Entry(entry), file).map_err(|error| about(shown(&self.path))(error))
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
        self.observer.visit(ArchiveRecord::Note { is_loss, text: format!("{} {what}", shown(&self.path)) }, None)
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

pub(crate) fn fingerprint(found: &Metadata) -> ContentId {
    FileStatus::from(found).fingerprint()
}

fn extended_of_open(file: &File) -> io::Result<ExtendedAttributes> {
    read_values(file.list_xattr(), &|name| file.get_xattr(name))
}

fn extended_of_pinned(inode: &File) -> io::Result<ExtendedAttributes> {
    let path = path_of(inode);
    read_values(xattr::list_deref(&path), &|name| xattr::get_deref(&path, name))
}

fn read_values(
    names: io::Result<XAttrs>,
    value_of: &dyn Fn(&OsStr) -> io::Result<Option<Vec<u8>>>,
) -> io::Result<ExtendedAttributes> {
    let names = match names {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(Vec::new()),
        names => names?,
    };
    let (mut extended, mut n_bytes) = (Vec::new(), 0);
    for name in names {
        let Some(value) = value_of(&name)? else { continue };
        n_bytes += name.len() + value.len();
        if n_bytes > EXTENDED_BYTES_MAX {
            return Err(io::Error::other(format!("they have more than {EXTENDED_BYTES_MAX} bytes")));
        }
        extended.push((name.into_vec(), value));
    }
    extended.sort();
    Ok(extended)
}
