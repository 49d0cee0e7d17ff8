//! Steps from an open directory to one of its entries, which no link and no mount can lead elsewhere.

use std::{
    io,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
};

use nix::{
    dir::{Dir, Type},
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat, openat2},
    sys::stat::Mode,
};

/// Opens the directory at a path that the caller trusts.
pub(crate) fn open_root(path: &Path) -> io::Result<OwnedFd> {
    let opened = open(path, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty());
    opened.map_err(|error| crate::about(path.display())(error.into()))
}

/// Opens the directory that has the top entries of a tree. If `root` is a regular file, that is its parent, of which the
/// tree has only the entry with the returned name.
pub(crate) fn open_tree(root: &Path) -> io::Result<(OwnedFd, Option<Vec<u8>>)> {
    match (open_root(root), root.parent().zip(root.file_name())) {
        (Err(_), Some((parent, name))) if root.is_file() => Ok((open_root(parent)?, Some(name.as_bytes().to_vec()))),
        (opened, _) => Ok((opened?, None)),
    }
}

fn open_entry(directory: impl AsFd, name: &[u8], flags: OFlag) -> nix::Result<OwnedFd> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV;
    openat2(directory, name, OpenHow::new().flags(flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC).resolve(resolve))
}

/// Holds an entry's inode without opening it: opening a device or a pipe has effects. `EXDEV` for a mount.
pub(crate) fn pin(directory: impl AsFd, name: &[u8]) -> nix::Result<OwnedFd> {
    open_entry(directory, name, OFlag::O_PATH)
}

pub(crate) fn open_directory(directory: impl AsFd, name: &[u8]) -> nix::Result<OwnedFd> {
    open_entry(directory, name, OFlag::O_RDONLY | OFlag::O_DIRECTORY)
}

/// A path that leads to this very inode, whatever has become of its name; to a symbolic link, and not to its target.
pub(crate) fn path_of(inode: impl AsFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", inode.as_fd().as_raw_fd()))
}

/// Opens a directory that is open or pinned once more, to read its entries.
pub(crate) fn reopen_directory(directory: impl AsFd) -> io::Result<OwnedFd> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    // With new times of access, the tree of an idle volume would differ from backup to backup.
    let quiet = flags | OFlag::O_NOATIME;
    // The way through `/proc` is slower, but needs no permission to search the directory.
    let through_proc = |flags| open(&path_of(&directory), flags, Mode::empty());
    let opened = openat(&directory, ".", quiet, Mode::empty());
    Ok(opened.or_else(|_| through_proc(quiet)).or_else(|_| through_proc(flags))?)
}

pub(crate) fn names(directory: impl AsFd) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>>> {
    Ok(listed_entries(reopen_directory(directory)?)?.map(|entry| entry.map(|entry| entry.name)))
}

pub(crate) struct ListedEntry {
    pub name: Vec<u8>,
    /// The directory says that it is a regular file. Not every file system tells.
    pub is_file: bool,
}

/// `directory` comes from `reopen_directory`.
pub(crate) fn listed_entries(directory: OwnedFd) -> io::Result<impl Iterator<Item = io::Result<ListedEntry>>> {
    let entries = Dir::from_fd(directory)?.into_iter();
    let entries = entries.map(|entry| -> io::Result<ListedEntry> {
        let entry = entry?;
        Ok(ListedEntry { name: entry.file_name().to_bytes().to_vec(), is_file: entry.file_type() == Some(Type::File) })
    });
    Ok(entries.filter(|entry| !entry.as_ref().is_ok_and(|entry| entry.name == b"." || entry.name == b"..")))
}
