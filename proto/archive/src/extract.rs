//! Writes a tree into a directory, in place of what is there.
//!
//! The tree is built in a directory of its own inside, and takes the place of the old files only when it is whole and
//! durable. That works where the directory is a mount point, and where a pod has it mounted.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::FileExt,
    },
    path::{Path, PathBuf},
};

use copepod_base::removal::remove_entry;
use nix::{
    fcntl::{AT_FDCWD, AtFlags, OFlag, openat, renameat},
    sys::stat::{Mode, mkdirat},
    unistd::{linkat, mkfifoat, symlinkat, syncfs},
};
use zstd::bulk::Decompressor;

use crate::{
    ArchiveRecord, InodeAttributes, RecordSource, RecordVerifier, TreeChecker, TreeEntry, TreeEntryKind, TreeTotals,
    about,
    attributes::{set_attributes, set_file_attributes},
    checker::STAGING,
    copy::begin_write_back,
    descriptors::{names, open_directory, open_root, path_of, pin},
    malformed,
    verifier::unpack,
};

/// The disk gets the data of a file in steps of this size, so that it works while more arrives and the final sync has
/// little to wait for.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// A shorter rest of a file waits for that sync, where the kernel joins the writes of many files.
const WRITE_BACK_BYTES_MIN: u64 = 64 << 10;

/// Whether a directory has nothing that somebody put there.
pub fn is_vacant(root: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(root)? {
        let name = entry?.file_name();
        if name != STAGING && name != "lost+found" {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Removes all that somebody has put into a directory. Returns when the disk counts the space as free.
pub fn empty_directory(root: &Path) -> io::Result<()> {
    let root = open_root(root)?;
    let names = names(&root)?.collect::<io::Result<Vec<_>>>()?;
    for name in names.iter().filter(|name| *name != b"lost+found") {
        remove_entry(root.as_fd(), name)?;
    }
    Ok(syncfs(&root)?)
}

/// Returns where an extraction into `root` that was cut off has left its files. The next one removes them.
pub fn unfinished_tree(root: &Path) -> PathBuf {
    root.join(STAGING)
}

/// A file that is being written, from its start to its end.
pub(crate) struct OpenFile {
    pub file: File,
    pub attributes: InodeAttributes,
    pub size: u64,
    /// The file's present length.
    length: u64,
    /// What has been written since the disk was last asked to write.
    dirty: Range<u64>,
}

impl OpenFile {
    /// Takes a file that has `length` bytes now, and will have `size`.
    pub fn new(file: File, length: u64, size: u64, attributes: InodeAttributes) -> OpenFile {
        OpenFile { file, attributes, size, length, dirty: 0..0 }
    }

    pub fn write(&mut self, data: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(data, offset)?;

        let end = offset + data.len() as u64;
        self.length = self.length.max(end);
        self.dirty = if self.dirty.is_empty() { offset..end } else { self.dirty.start..end };
        self.write_back(WRITE_BACK_BYTES);
        Ok(())
    }

    /// Adds the hole that the file may end with.
    pub fn finish(&mut self) -> io::Result<()> {
        self.write_back(WRITE_BACK_BYTES_MIN);
        if self.length == self.size { Ok(()) } else { self.file.set_len(self.size) }
    }

    fn write_back(&mut self, n_bytes_min: u64) {
        if self.dirty.end.saturating_sub(self.dirty.start) >= n_bytes_min {
            begin_write_back(&self.file, std::mem::take(&mut self.dirty));
        }
    }
}

/// Dropped before `commit`, it leaves the directory as it was.
pub struct TreeExtractor {
    root: OwnedFd,
    staging: OwnedFd,
    /// Has a name for each inode with several, which is its number.
    links: OwnedFd,
    /// The open directories. Their attributes are set when they end, as each entry changes their times.
    directories: Vec<(OwnedFd, InodeAttributes)>,
    root_attributes: InodeAttributes,
    file: Option<OpenFile>,
    /// The file that becomes the next entry.
    adopted: Option<PathBuf>,
    checker: TreeChecker,
    /// Counts the attributes that could not be set.
    refused: TreeTotals,
    holds_old_files: bool,
}

impl TreeExtractor {
    pub fn begin(root: &Path) -> io::Result<TreeExtractor> {
        let root = open_root(root)?;
        remove_entry(root.as_fd(), STAGING.as_bytes())?;
        let staging = make_directory(&root, STAGING.as_bytes())?;
        // Otherwise every file would inherit the root's access control list. There may be none to remove.
        let _ = xattr::remove_deref(path_of(&staging), "system.posix_acl_default");
        Ok(TreeExtractor {
            links: make_directory(&staging, b"links")?,
            root,
            staging,
            directories: Vec::new(),
            root_attributes: InodeAttributes::default(),
            file: None,
            adopted: None,
            checker: TreeChecker::default(),
            refused: TreeTotals::default(),
            holds_old_files: false,
        })
    }

    /// Returns whether the tree goes on after this record.
    pub fn write(&mut self, record: &ArchiveRecord) -> io::Result<bool> {
        let mut data = Vec::new();
        let unpacked = match record {
            ArchiveRecord::Chunk(chunk) => unpack(chunk, &mut Decompressor::new()?, &mut data),
            _ => Ok(()),
        };
        self.write_unpacked(record, unpacked.map(|()| data))
    }

    /// Writes all records up to the tree's end.
    pub fn write_all(&mut self, source: RecordSource<'_>) -> io::Result<()> {
        let mut verifier = RecordVerifier::unpacking()?;
        loop {
            let (record, data) = verifier.read(source)?;
            if !self.write_unpacked(&record, data)? {
                return Ok(());
            }
        }
    }

    /// `data` is that of a chunk, verified.
    pub(crate) fn write_unpacked(&mut self, record: &ArchiveRecord, data: io::Result<Vec<u8>>) -> io::Result<bool> {
        if matches!(record, ArchiveRecord::Entry(_) | ArchiveRecord::Up)
            && let Some(mut open) = self.file.take()
        {
            open.finish().map_err(|error| about(self.checker.path())(error))?;
            self.set_file_attributes(&open.file, &open.attributes);
        }
        let goes_on = self.checker.check(record)?;
        let written = match (record, &mut self.file) {
            (ArchiveRecord::Entry(entry), _) => self.create(entry),
            (ArchiveRecord::Chunk(chunk), Some(open)) => data.and_then(|data| open.write(&data, chunk.offset)),
            (ArchiveRecord::Up, _) => {
                match self.directories.pop() {
                    Some((_, attributes)) if self.directories.is_empty() => self.root_attributes = attributes,
                    Some((directory, attributes)) => self.set_file_attributes(&directory.into(), &attributes),
                    None => (),
                }
                Ok(())
            }
            _ => Ok(()),
        };
        written.map(|()| goes_on).map_err(|error| about(self.checker.path())(error))
    }

    /// Writes the entry of a file by moving `file`, which has its data, into the tree.
    pub(crate) fn adopt(&mut self, record: &ArchiveRecord, file: PathBuf) -> io::Result<()> {
        self.adopted = Some(file);
        self.write(record).map(drop)
    }

    fn create(&mut self, entry: &TreeEntry) -> io::Result<()> {
        let (name, attributes) = (&entry.name[..], entry.attributes.clone());
        let Some((parent, _)) = self.directories.last() else {
            self.directories.push((make_directory(&self.staging, b"new")?, attributes));
            return Ok(());
        };
        let (number, private) = (entry.inode.to_string(), Mode::S_IRUSR | Mode::S_IWUSR);
        match &entry.kind {
            TreeEntryKind::Directory => {
                self.directories.push((make_directory(parent, name)?, attributes));
                return Ok(());
            }
            TreeEntryKind::HardLink => return Ok(linkat(&self.links, &*number, parent, name, AtFlags::empty())?),
            TreeEntryKind::File { size, .. } => {
                let mut flags = OFlag::O_WRONLY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let is_adopted = self.adopted.is_some();
                match self.adopted.take() {
                    Some(file) => renameat(AT_FDCWD, &file, parent, name)?,
                    None => flags |= OFlag::O_CREAT | OFlag::O_EXCL,
                }
                let file = File::from(openat(parent, name, flags, private)?);
                let length = if is_adopted { file.metadata()?.len() } else { 0 };
                self.file = Some(OpenFile::new(file, length, *size, attributes));
            }
            TreeEntryKind::Symlink(target) => symlinkat(&target[..], parent, name)?,
            TreeEntryKind::Fifo => mkfifoat(parent, name, private)?,
        }
        if entry.inode != 0 {
            linkat(parent, name, &self.links, &*number, AtFlags::empty())?;
        }
        if self.file.is_none() {
            let inode = pin(parent, name)?;
            self.set_attributes(&inode, &entry.attributes);
        }
        Ok(())
    }

    fn set_attributes(&mut self, inode: impl AsFd, attributes: &InodeAttributes) {
        set_attributes(inode, attributes, &mut |what, error| self.note_refusal(what, &error));
    }

    fn set_file_attributes(&mut self, file: &File, attributes: &InodeAttributes) {
        set_file_attributes(file, attributes, &mut |what, error| self.note_refusal(what, &error));
    }

    /// The data is worth more than an attribute that this file system refuses, so that is only noted.
    fn note_refusal(&mut self, what: &str, error: &io::Error) {
        self.refused.note(false, &format!("failed to restore the {what} of {}: {error}", self.checker.path()));
    }

    /// Puts the tree in place. Returns what is in it; the notes are about attributes that could not be set.
    pub fn commit(mut self) -> io::Result<TreeTotals> {
        if self.checker.check(&ArchiveRecord::End)? {
            return Err(malformed("the directory tree is incomplete"));
        }
        syncfs(&self.staging)?;
        let (new, old) = (open_directory(&self.staging, b"new")?, make_directory(&self.staging, b"old")?);
        self.holds_old_files = true;
        if let Err(error) = move_entries(&self.root, &old) {
            self.holds_old_files = move_entries(&old, &self.root).is_err();
            return Err(about("the old files cannot be moved away")(error));
        }
        move_entries(&new, &self.root)
            .map_err(about(format!("the old files are in {STAGING}/old, the new ones not in place")))?;
        self.holds_old_files = false;
        syncfs(&self.root)?;
        remove_entry(self.root.as_fd(), STAGING.as_bytes()).map_err(about("the old files cannot be removed"))?;
        let (root, attributes) = (self.root.try_clone()?, std::mem::take(&mut self.root_attributes));
        self.set_attributes(&root, &attributes);
        File::from(root).sync_all()?;
        let TreeTotals { n_entries, n_bytes, .. } = self.checker.totals;
        let verdict = self.checker.totals.verdict.take();
        Ok(TreeTotals { n_entries, n_bytes, verdict, ..std::mem::take(&mut self.refused) })
    }
}

impl Drop for TreeExtractor {
    fn drop(&mut self) {
        if !self.holds_old_files {
            // What stays is removed by the next restore.
            let _ = remove_entry(self.root.as_fd(), STAGING.as_bytes());
        }
    }
}

pub(crate) fn make_directory(parent: &OwnedFd, name: &[u8]) -> io::Result<OwnedFd> {
    mkdirat(parent, name, Mode::S_IRWXU)?;
    Ok(open_directory(parent, name)?)
}

fn move_entries(from: &OwnedFd, to: &OwnedFd) -> io::Result<()> {
    let names = names(from)?.collect::<io::Result<Vec<_>>>()?;
    let mut moved = names.iter().filter(|name| *name != STAGING.as_bytes());
    moved.try_for_each(|name| Ok(renameat(from, &name[..], to, &name[..])?))
}
