//! Steps from an open directory to one of its entries, which no link and no mount can lead elsewhere.

use std::{
    io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

use nix::{
    dir::Dir,
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2},
    sys::stat::Mode,
};

/// Opens the directory at a path that the caller trusts.
pub(crate) fn open_root(path: &Path) -> io::Result<OwnedFd> {
    let opened = open(path, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty());
    opened.map_err(|error| crate::about(path.display())(error.into()))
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

pub(crate) fn names(directory: impl AsFd) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>>> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let open = |flags| Dir::open(&path_of(&directory), flags, Mode::empty());
    // With new times of access, the tree of an idle volume would differ from backup to backup.
    let entries = open(flags | OFlag::O_NOATIME).or_else(|_| open(flags))?.into_iter();
    let names = entries.map(|entry| Ok(entry?.file_name().to_bytes().to_vec()));
    Ok(names.filter(|name: &io::Result<Vec<u8>>| !matches!(name.as_deref(), Ok(b"." | b".."))))
}
