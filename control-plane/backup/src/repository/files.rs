//! Finds one file or directory in a saved volume. Only the volume's tree is read, as far as the end of that path.
//!
//! The first name of an inode may be outside the selected path, so each hard link is resolved to a file of its own.

use std::{
    io::{self, Read},
    sync::Arc,
};

use copepod_api::{
    Timestamp,
    backups::{BackupFileEntry, BackupFileKind, BackupFileList},
};
use copepod_archive::{
    ArchiveRecord, FileChunk, InodeAttributes, RecordReader, TreeChecker, TreeEntry, TreeEntryKind, malformed,
};

use super::{BackupRepository, ClaimCopy};

/// A list is truncated at this many entries, or when its paths have this many bytes.
const LISTED_FILES_MAX: usize = 100_000;
const LISTED_BYTES_MAX: usize = 16 << 20;

/// A file of a saved volume, or a directory with everything below it.
pub struct SelectedFiles {
    pub(super) repository: BackupRepository,
    tree: RecordReader<Box<dyn Read + Send>>,
    checker: TreeChecker,
    /// The record that followed the chunks of the previous file.
    next_record: Option<ArchiveRecord>,
    /// The selected path and the open directories. Both begin with the root's empty name.
    selected: Vec<Vec<u8>>,
    directories: Vec<Vec<u8>>,
    /// The inodes that have several names, in the order of their numbers.
    linked: Vec<Arc<StoredInode>>,
    /// The entry of the selected path itself, until it is returned.
    first: Option<StoredFile>,
    has_ended: bool,
}

pub(super) struct StoredFile {
    /// Relative to the volume's root.
    pub path: Vec<u8>,
    /// How many levels it is below the selected path.
    depth: usize,
    pub inode: Arc<StoredInode>,
}

pub(super) struct StoredInode {
    pub kind: BackupFileKind,
    /// The exact bytes of a symlink's target.
    pub target: Vec<u8>,
    pub attributes: InodeAttributes,
    pub chunks: Vec<FileChunk>,
}

impl BackupRepository {
    /// Returns `None` if the volume has no such path. Symlinks are not followed.
    pub fn select_files(&self, copy: ClaimCopy<'_>, names: &[&str]) -> io::Result<Option<SelectedFiles>> {
        let mut files = SelectedFiles {
            repository: self.clone(),
            tree: RecordReader::new(self.read_stream(&copy.stored.tree), 0),
            checker: TreeChecker::default(),
            next_record: None,
            selected: [""].iter().chain(names).map(|name| name.as_bytes().to_vec()).collect(),
            directories: Vec::new(),
            linked: Vec::new(),
            first: None,
            has_ended: false,
        };

        files.first = files.next_file()?;
        Ok(if files.first.is_some() { Some(files) } else { None })
    }
}

impl SelectedFiles {
    /// Lists the selected file, or the contents of the selected directory.
    pub fn list(mut self, is_recursive: bool) -> io::Result<BackupFileList> {
        let mut list = BackupFileList::default();
        let mut n_bytes = 0;
        while let Some(StoredFile { path, depth, inode }) = self.next_file()? {
            if depth == 0 && inode.kind == BackupFileKind::Directory || depth > 1 && !is_recursive {
                continue;
            }

            n_bytes += path.len() + inode.target.len();
            if list.items.len() == LISTED_FILES_MAX || n_bytes > LISTED_BYTES_MAX {
                list.is_truncated = true;
                break;
            }

            list.items.push(BackupFileEntry {
                path: String::from_utf8_lossy(&path).into_owned(),
                kind: inode.kind.clone(),
                mode: inode.attributes.mode,
                uid: inode.attributes.uid,
                gid: inode.attributes.gid,
                modified: Timestamp::from_second(inode.attributes.modified.seconds).ok(),
            });
        }
        Ok(list)
    }

    /// Returns the next selected entry. A directory comes before its contents.
    pub(super) fn next_file(&mut self) -> io::Result<Option<StoredFile>> {
        let mut found = self.first.take();
        while found.is_none() && !self.has_ended {
            match self.read_record()? {
                ArchiveRecord::Entry(entry) => found = self.visit(entry)?,
                ArchiveRecord::Up => drop(self.directories.pop()),
                ArchiveRecord::End => self.has_ended = true,
                _ => (),
            }
        }
        Ok(found)
    }

    /// Returns the entry as a file if it is selected.
    fn visit(&mut self, mut entry: TreeEntry) -> io::Result<Option<StoredFile>> {
        let is_directory = entry.kind == TreeEntryKind::Directory;
        self.directories.push(std::mem::take(&mut entry.name));

        let mut file = None;
        if self.directories.starts_with(&self.selected) {
            let path = self.directories[1..].join(&b'/');
            let depth = self.directories.len() - self.selected.len();
            file = Some(StoredFile { path, depth, inode: self.read_inode(entry)? });
        } else if self.directories > self.selected {
            // Entries are sorted by name.
            self.has_ended = true;
        } else if entry.inode != 0 {
            self.read_inode(entry)?;
        }

        if !is_directory {
            self.directories.pop();
        }
        Ok(file)
    }

    /// Reads the chunks that follow an entry, and remembers its inode if that has other names.
    fn read_inode(&mut self, entry: TreeEntry) -> io::Result<Arc<StoredInode>> {
        let mut target = Vec::new();
        let kind = match entry.kind {
            TreeEntryKind::HardLink => {
                let inode = entry.inode.checked_sub(1).and_then(|index| self.linked.get(index as usize));
                return inode.cloned().ok_or_else(|| malformed("a hard link has no target"));
            }
            TreeEntryKind::Directory => BackupFileKind::Directory,
            TreeEntryKind::File { size, .. } => BackupFileKind::File { size },
            TreeEntryKind::Fifo => BackupFileKind::Fifo,
            TreeEntryKind::Symlink(bytes) => {
                target = bytes;
                BackupFileKind::Symlink { target: String::from_utf8_lossy(&target).into_owned() }
            }
        };

        let mut chunks = Vec::new();
        while self.next_record.is_none() {
            match self.read_record()? {
                ArchiveRecord::Chunk(chunk) => chunks.push(chunk),
                ArchiveRecord::Note { .. } => (),
                other => self.next_record = Some(other),
            }
        }

        let attributes = InodeAttributes { extended: Vec::new(), ..entry.attributes };
        let inode = Arc::new(StoredInode { kind, target, attributes, chunks });
        if entry.inode != 0 {
            self.linked.push(inode.clone());
        }
        Ok(inode)
    }

    fn read_record(&mut self) -> io::Result<ArchiveRecord> {
        if let Some(record) = self.next_record.take() {
            return Ok(record);
        }

        let record = self.tree.read()?;
        self.checker.check(&record)?;
        Ok(record)
    }
}
