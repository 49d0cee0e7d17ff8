//! Removes a tree of any depth, without following a link or entering a mount.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd},
    path::Path,
};

use nix::{
    errno::Errno,
    fcntl::renameat,
    unistd::{UnlinkatFlags, unlinkat},
};

use crate::descriptors::{names, open_directory, open_root};

/// Deeper directories are moved to the top, so that stack and descriptors are bounded.
const DEPTH_MAX: usize = 32;

/// Removes a directory with all that is in it, if it exists.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::other(format!("{} cannot be removed", path.display())));
    };
    match open_root(parent) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        parent => remove_entry(parent?.as_fd(), name.as_encoded_bytes()),
    }
}

pub(crate) fn remove_entry(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    if unlink(parent, name)? {
        return Ok(());
    }
    let top = open_directory(parent, name)?;
    let mut n_moved = 0;
    loop {
        let before = n_moved;
        empty(top.as_fd(), top.as_fd(), 0, &mut n_moved)?;
        if n_moved == before {
            return Ok(unlinkat(parent, name, UnlinkatFlags::RemoveDir)?);
        }
    }
}

/// Returns false for a directory, which stays.
fn unlink(directory: BorrowedFd<'_>, name: &[u8]) -> io::Result<bool> {
    match unlinkat(directory, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(true),
        Err(Errno::EISDIR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn empty(top: BorrowedFd<'_>, directory: BorrowedFd<'_>, depth: usize, n_moved: &mut u64) -> io::Result<()> {
    for name in names(directory)? {
        let name = name?;
        if unlink(directory, &name)? {
            continue;
        }
        if depth < DEPTH_MAX {
            empty(top, open_directory(directory, &name)?.as_fd(), depth + 1, n_moved)?;
            unlinkat(directory, &name[..], UnlinkatFlags::RemoveDir)?;
            continue;
        }
        loop {
            *n_moved += 1;
            match renameat(directory, &name[..], top, format!(".deep-{n_moved}").as_str()) {
                Err(Errno::ENOTEMPTY | Errno::EEXIST | Errno::ENOTDIR) => (),
                moved => break moved?,
            }
        }
    }
    Ok(())
}
