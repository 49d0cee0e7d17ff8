//! Moves mounts between places with open_tree(2), mount_setattr(2) and move_mount(2).

use std::{
    fs, io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::Path,
};

use libcontainer::syscall::{
    SyscallError,
    linux::{AT_EMPTY_PATH, AT_RECURSIVE, MOUNT_ATTR_RDONLY, MOVE_MOUNT_F_EMPTY_PATH, MountAttr},
    syscall::create_syscall,
};
use nix::{libc, mount::MsFlags};

/// A copy of the mounts at and below a path that is not attached anywhere yet.
pub struct DetachedMount(OwnedFd);

impl DetachedMount {
    pub fn of(path: &Path) -> io::Result<DetachedMount> {
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | AT_RECURSIVE;
        create_syscall().open_tree(libc::AT_FDCWD, path.to_str(), flags).map(DetachedMount).map_err(from)
    }

    /// Makes it an idmapped mount: its files appear as those of the users of a namespace. Mounts below it stay as they
    /// are.
    pub fn idmap(&self, users: &fs::File) -> io::Result<()> {
        const IDMAP: u64 = 0x0010_0000;
        self.set(0, &MountAttr { attr_set: IDMAP, attr_clr: 0, propagation: 0, userns_fd: users.as_raw_fd() as u64 })
    }

    /// Sets the propagation of later mounts, and whether the mount is read-only.
    pub fn set_propagation(&self, how: MsFlags, read_only: bool) -> io::Result<()> {
        let attr_set = if read_only { MOUNT_ATTR_RDONLY } else { 0 };
        self.set(AT_RECURSIVE, &MountAttr { attr_set, attr_clr: 0, propagation: how.bits(), userns_fd: 0 })
    }

    /// Opens the mounted file through a read-only mount. Closing the mount's own descriptor then makes that permanent.
    pub fn into_read_only_file(self) -> io::Result<fs::File> {
        self.set_propagation(MsFlags::MS_PRIVATE, true)?;
        fs::File::open(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }

    fn set(&self, flags: u32, attributes: &MountAttr) -> io::Result<()> {
        let (flags, size) = (flags | AT_EMPTY_PATH, size_of::<MountAttr>());
        create_syscall().mount_setattr(self.0.as_fd(), Path::new(""), flags, attributes, size).map_err(from)
    }

    /// Attaches it. `target` must be absolute.
    pub fn mount(&self, target: &Path) -> io::Result<()> {
        let anywhere = self.0.as_fd();
        let moved = create_syscall().move_mount(anywhere, None, anywhere, target.to_str(), MOVE_MOUNT_F_EMPTY_PATH);
        moved.map_err(from)
    }
}

fn from(error: SyscallError) -> io::Error {
    match error {
        SyscallError::Nix(errno) => io::Error::from_raw_os_error(errno as i32),
        other => io::Error::other(other.to_string()),
    }
}
