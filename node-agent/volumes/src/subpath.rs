//! `subPath`: mounts a path inside a volume instead of all of it.
//!
//! Containers write to the volume, also at this moment, so no path in it is trusted: any part may become a symbolic link
//! to any file of the machine. The kernel resolves the path inside the volume (`openat2` with RESOLVE_BENEATH), and what
//! was opened is mounted in the pod's directory, where no container can replace it. The runtime gets that mount.

use std::{
    fs, io,
    os::fd::{AsRawFd, OwnedFd},
    path::{Component, Path, PathBuf},
};

use k8s_openapi::api::core::v1::VolumeMount;
use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat, openat2},
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::stat::{Mode, fchmod, fstat, mkdirat},
};

use crate::{PreparedVolumes, VolumeError, directories};

/// Named as by kubelets.
const PINS: &str = "volume-subpaths";

/// One of the mounts of a container.
#[derive(Clone, Copy)]
pub struct ContainerMountSlot<'a> {
    /// The pod's directory on disk.
    pub home: &'a Path,
    pub container: &'a str,
    pub index: usize,
}

/// The path on this machine to mount for `wanted`. `sub_path` is its `subPath` or expanded `subPathExpr`.
pub fn mount_source(
    volumes: &PreparedVolumes,
    wanted: &VolumeMount,
    sub_path: Option<&str>,
    slot: ContainerMountSlot<'_>,
) -> Result<PathBuf, VolumeError> {
    let volume = &wanted.name;
    let invalid = |what: String| VolumeError::Invalid { volume: volume.clone(), what };
    let made =
        volumes.get(volume).ok_or_else(|| invalid("a container mounts it, but the pod does not define it".into()))?;
    let Some(sub_path) = sub_path.filter(|path| !path.is_empty()) else { return Ok(made.path.clone()) };
    let relative = Path::new(sub_path);
    if !relative.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Err(invalid(format!("subPath {sub_path:?} must be relative and must not contain `..`")));
    }
    let failed = |error: io::Error| {
        directories::io(volume, &made.path, io::Error::new(error.kind(), format!("subPath {sub_path:?}: {error}")))
    };
    let opened = match open_inside(&made.path, relative) {
        Err(Errno::EXDEV | Errno::ELOOP) => {
            return Err(invalid(format!("subPath {sub_path:?} escapes the volume through a symlink")));
        }
        opened => opened.map_err(|error| failed(error.into()))?,
    };
    let source = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
    // Only a privileged container may ask for this. Its mounts must reach the machine, which it owns anyway.
    if wanted.mount_propagation.as_deref() == Some("Bidirectional") {
        return fs::read_link(source).map_err(failed);
    }
    let target = slot.home.join(PINS).join(volume).join(slot.container).join(slot.index.to_string());
    pin(&source, &target).map_err(failed)?;
    Ok(target)
}

/// Unmounts what `mount_source` has mounted for a pod, which would keep its volumes busy.
pub fn release_sub_paths(home: &Path) -> io::Result<()> {
    directories::unmount_below(&home.join(PINS))
}

/// Creates a directory or an empty file in a volume, unless something is at that path.
pub fn create_mount_point(volume: &Path, relative: &Path, is_directory: bool) -> io::Result<()> {
    let (Some(parent), Some(name)) = (relative.parent(), relative.file_name()) else { return Ok(()) };
    let created = open_inside(volume, parent).and_then(|parent| {
        if is_directory {
            return mkdirat(&parent, name, Mode::from_bits_truncate(0o755));
        }
        openat(&parent, name, OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC, Mode::S_IRUSR).map(drop)
    });

    match created {
        // A symlink that leaves the volume is resolved by the runtime, within the container.
        Ok(()) | Err(Errno::EEXIST | Errno::EXDEV) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Opens a path inside the volume, and makes the directories that are missing.
fn open_inside(root: &Path, relative: &Path) -> nix::Result<OwnedFd> {
    let top = open(root, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_BENEATH);
    let sticky = fstat(&top)?.st_mode & directories::STICKY;
    let (mut found, mut walked) = (openat2(&top, ".", how)?, PathBuf::new());
    for part in relative.components().filter(|part| matches!(part, Component::Normal(_))) {
        walked.push(part);
        found = match openat2(&top, &walked, how) {
            Err(Errno::ENOENT) => {
                make_directory(&found, part.as_ref(), sticky).and_then(|()| openat2(&top, &walked, how))
            }
            other => other,
        }?;
    }
    Ok(found)
}

/// Any user may write there. In a volume that was given to a group, it hands that group on as well.
fn make_directory(parent: &OwnedFd, name: &Path, sticky: u32) -> nix::Result<()> {
    match mkdirat(parent, name, Mode::S_IRWXU) {
        Err(Errno::EEXIST) => return Ok(()),
        made => made?,
    }
    let made = openat(parent, name, OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
    fchmod(&made, Mode::from_bits_truncate(fstat(&made)?.st_mode | 0o777 | sticky))
}

/// Replaces the mount of the container's last run: the path may lead to something else by now.
fn pin(source: &Path, target: &Path) -> io::Result<()> {
    let _ = umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    let _ = fs::remove_dir(target).or_else(|_| fs::remove_file(target));
    target.parent().map_or(Ok(()), fs::create_dir_all)?;
    if source.is_dir() { fs::create_dir(target) } else { fs::File::create_new(target).map(drop) }?;
    let none = None::<&str>;
    mount(Some(source), target, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
    // Or else to unmount it would also unmount what the machine has mounted in the volume.
    Ok(mount(none, target, none, MsFlags::MS_SLAVE | MsFlags::MS_REC, none)?)
}
