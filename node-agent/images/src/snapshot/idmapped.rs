//! Roots of containers with a user namespace.
//!
//! overlayfs cannot map user ids itself, but its layers may be idmapped mounts (Linux 5.19). Such mounts must be
//! attached somewhere for a moment. That happens in the private mount namespace of a thread, so nothing is left of them
//! whatever happens. The finished root is passed out of that namespace as a detached mount, and then attached where the
//! root of any container goes.

use std::{
    fs::{self, File},
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
    path::{Path, PathBuf},
};

use nix::{
    libc,
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use super::RootfsIdMapping;

/// Where layers are mounted meanwhile: a directory that exists on every machine and that contains no image or
/// container.
const STAGING_DIR: &str = "/dev/shm";

pub fn mount_overlay(lower: &[PathBuf], dir: &Path, users: &RootfsIdMapping) -> io::Result<()> {
    let work = || -> io::Result<DetachedMountFd> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
        let namespace = File::open(&users.namespace)?;
        let layers = lower
            .iter()
            .map(|path| DetachedMountFd::shown_to(path, &namespace))
            .collect::<io::Result<Vec<DetachedMountFd>>>()?;
        mount(Some("layers"), STAGING_DIR, Some("tmpfs"), MsFlags::empty(), Some("mode=700"))?;
        let mut places = Vec::new();
        for (place, layer) in layers.iter().enumerate() {
            let place = Path::new(STAGING_DIR).join(place.to_string());
            fs::create_dir(&place)?;
            layer.mount(&place)?;
            places.push(place);
        }
        super::mount_overlay(&places, dir)?;
        DetachedMountFd::of(&dir.join("rootfs"))
    };
    let root = std::thread::scope(|scope| scope.spawn(work).join());
    root.unwrap_or_else(|_| Err(io::Error::other("the mount thread panicked")))?.mount(&dir.join("rootfs"))
}

/// A mount that is not attached to any directory.
struct DetachedMountFd(OwnedFd);

impl DetachedMountFd {
    fn of(path: &Path) -> io::Result<DetachedMountFd> {
        let path = std::ffi::CString::new(path.as_os_str().as_encoded_bytes())?;
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
        // SAFETY: the kernel reads the path, which lives until the call returns.
        let opened = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags) };
        let opened = done(opened)?;
        // SAFETY: the kernel has just made this descriptor for us, and nobody else knows of it.
        Ok(DetachedMountFd(unsafe { OwnedFd::from_raw_fd(opened as i32) }))
    }

    fn shown_to(path: &Path, users: &File) -> io::Result<DetachedMountFd> {
        let tree = DetachedMountFd::of(path)?;
        let shown = libc::mount_attr {
            attr_set: libc::MOUNT_ATTR_IDMAP,
            attr_clr: 0,
            propagation: 0,
            userns_fd: users.as_raw_fd() as u64,
        };
        let (itself, flags, size) = (c"".as_ptr(), libc::AT_EMPTY_PATH, size_of::<libc::mount_attr>());
        // SAFETY: the kernel reads the attributes, which live until the call returns.
        let set = unsafe {
            libc::syscall(libc::SYS_mount_setattr, tree.0.as_raw_fd(), itself, flags, &raw const shown, size)
        };
        done(set).map_err(|error| {
            io::Error::new(error.kind(), format!("{}: failed to create an idmapped mount: {error}", path.display()))
        })?;
        Ok(tree)
    }

    fn mount(&self, target: &Path) -> io::Result<()> {
        let target = std::ffi::CString::new(target.as_os_str().as_encoded_bytes())?;
        let (from, itself, flags) = (self.0.as_raw_fd(), c"".as_ptr(), libc::MOVE_MOUNT_F_EMPTY_PATH);
        // SAFETY: the kernel reads the paths, which live until the call returns.
        let moved =
            unsafe { libc::syscall(libc::SYS_move_mount, from, itself, libc::AT_FDCWD, target.as_ptr(), flags) };
        done(moved).map(drop)
    }
}

fn done(answer: libc::c_long) -> io::Result<libc::c_long> {
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(answer) }
}
