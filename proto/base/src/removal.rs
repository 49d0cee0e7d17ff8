//! Removes a tree of any depth, without following a link or entering a mount.
//!
//! `fs::remove_dir_all` enters mounts, so it would empty a host directory that is still mounted for a pod. Device numbers
//! do not reveal a bind mount of the same file system, and the table of mounts can change after it was read. So the
//! kernel checks each step, with `RESOLVE_NO_XDEV`.

use std::{
    ffi::OsStr,
    io,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
};

use nix::{
    dir::Dir,
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2, renameat},
    sys::stat::Mode,
    unistd::{UnlinkatFlags, unlinkat},
};

/// Deeper directories are moved to the top, so that stack and descriptors are bounded.
const DEPTH_MAX: usize = 32;

/// Removes a directory with all that is in it, if it exists. If `path` is a link, only the link is removed.
///
/// It fails with `ResourceBusy` at the first mount point, which may be `path` itself.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let absolute = std::path::absolute(path)?;
    let (Some(parent), Some(name)) = (absolute.parent(), absolute.file_name()) else {
        return Err(io::Error::other(format!("{} cannot be removed", path.display())));
    };

    let parent = match open(parent, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty()) {
        Err(Errno::ENOENT) => return Ok(()),
        opened => opened?,
    };
    let top = EntryToRemove { parent: parent.as_fd(), name, path };

    match top.remove() {
        // The kernel reports this before it looks for the name.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem && !path.try_exists()? => Ok(()),
        outcome => outcome,
    }
}

/// Removes an entry of an open directory, as `remove_tree` does.
pub fn remove_entry(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    let name = OsStr::from_bytes(name);
    EntryToRemove { parent, name, path: Path::new(name) }.remove()
}

/// An entry of an open directory. It is no error if another process removes it first.
struct EntryToRemove<'a> {
    parent: BorrowedFd<'a>,
    name: &'a OsStr,
    /// The path is used only in messages.
    path: &'a Path,
}

impl EntryToRemove<'_> {
    fn remove(&self) -> io::Result<()> {
        let Some(top) = self.unlink_or_open()? else { return Ok(()) };

        let mut n_moved = 0;
        loop {
            let before = n_moved;
            empty(top.as_fd(), top.as_fd(), self.path, 0, &mut n_moved)?;
            if n_moved == before {
                return self.remove_empty_directory();
            }
        }
    }

    /// Opens the entry if it is a directory, and otherwise removes it.
    fn unlink_or_open(&self) -> io::Result<Option<OwnedFd>> {
        match unlinkat(self.parent, self.name, UnlinkatFlags::NoRemoveDir) {
            Ok(()) | Err(Errno::ENOENT) => return Ok(None),
            Err(Errno::EISDIR) => (),
            Err(errno) => return Err(self.error(errno)),
        }

        let how = OpenHow::new()
            .flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV);
        match openat2(self.parent, self.name, how) {
            Ok(directory) => Ok(Some(directory)),
            Err(Errno::ENOENT) => Ok(None),
            Err(errno) => Err(self.error(errno)),
        }
    }

    fn remove_empty_directory(&self) -> io::Result<()> {
        match unlinkat(self.parent, self.name, UnlinkatFlags::RemoveDir) {
            Ok(()) | Err(Errno::ENOENT) => Ok(()),
            Err(errno) => Err(self.error(errno)),
        }
    }

    fn move_to(&self, top: BorrowedFd<'_>, n_moved: &mut u64) -> io::Result<()> {
        loop {
            *n_moved += 1;
            match renameat(self.parent, self.name, top, format!(".deep-{n_moved}").as_str()) {
                Err(Errno::ENOTEMPTY | Errno::EEXIST | Errno::ENOTDIR) => (),
                moved => return Ok(moved?),
            }
        }
    }

    fn error(&self, errno: Errno) -> io::Error {
        let problem = match errno {
            Errno::EXDEV => "is a mount point; unmount it first",
            Errno::EBUSY => "is busy; if it is a mount point, unmount it first",
            _ => return errno.into(),
        };

        io::Error::new(io::ErrorKind::ResourceBusy, format!("{} {problem}", self.path.display()))
    }
}

fn empty(
    top: BorrowedFd<'_>,
    directory: BorrowedFd<'_>,
    path: &Path,
    depth: usize,
    n_moved: &mut u64,
) -> io::Result<()> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;

    for listed in Dir::openat(directory, ".", flags, Mode::empty())? {
        let listed = listed?;
        let name = OsStr::from_bytes(listed.file_name().to_bytes());
        if name == "." || name == ".." {
            continue;
        }

        let entry = EntryToRemove { parent: directory, name, path: &path.join(name) };
        let Some(child) = entry.unlink_or_open()? else { continue };
        if depth < DEPTH_MAX {
            empty(top, child.as_fd(), entry.path, depth + 1, n_moved)?;
            entry.remove_empty_directory()?;
        } else {
            entry.move_to(top, n_moved)?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use nix::mount::{MsFlags, mount, umount};

    use super::*;

    #[test]
    fn a_deep_tree_is_removed_without_the_targets_of_its_links() {
        let home = tempfile::tempdir().unwrap();
        let [tree, site, link] = ["tree", "site", "link"].map(|name| home.path().join(name));
        fs::create_dir_all(tree.join("d/".repeat(3 * DEPTH_MAX))).unwrap();
        fs::create_dir_all(site.join("kept")).unwrap();
        symlink(&site, tree.join("link")).unwrap();
        symlink(&site, &link).unwrap();

        for path in [&tree, &link, &tree, &tree.join("missing")] {
            remove_tree(path).unwrap();
            assert!(!path.exists());
        }
        assert!(site.join("kept").exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_bind_mount_of_the_same_file_system_is_not_entered() {
        let home = tempfile::tempdir().unwrap();
        let [tree, site, point] = ["tree", "site", "tree/pod/volume"].map(|name| home.path().join(name));
        fs::create_dir_all(&point).unwrap();
        fs::create_dir_all(site.join("kept")).unwrap();
        mount(Some(&site), &point, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();

        let outcomes = [remove_tree(&tree), remove_tree(&point)];
        umount(&point).unwrap();

        assert!(site.join("kept").exists());
        for outcome in outcomes {
            let expected = format!("{} is a mount point; unmount it first", point.display());
            assert_eq!(outcome.unwrap_err().to_string(), expected);
        }
    }
}
