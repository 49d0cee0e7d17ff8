//! The directories of volumes: paths and mounts.

use std::{
    fs, io,
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
};

use copepod_base::{
    entries_if_exists,
    mounts::{self, MountOptFields},
};
use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::statvfs::{FsFlags, statvfs},
};

use crate::VolumeError;

/// The directory of a volume.
pub(crate) fn path(pod_dir: &Path, plugin: &str, volume: &str) -> Result<PathBuf, VolumeError> {
    // Names of volumes are DNS labels. The API server checks that, but this agent must not depend on it.
    if volume.is_empty() || volume.contains('/') || volume.starts_with('.') {
        let what = "its name must be a DNS label, like `data`".to_owned();
        return Err(VolumeError::Invalid { volume: volume.into(), what });
    }
    Ok(pod_dir.join("volumes").join(plugin).join(volume))
}

/// The directory of a volume, created if need be.
pub(crate) fn dir(pod_dir: &Path, plugin: &str, volume: &str) -> Result<PathBuf, VolumeError> {
    let path = path(pod_dir, plugin, volume)?;
    fs::create_dir_all(&path).map_err(|error| io(volume, &path, error))?;
    // The directories above are the agent's own. Users of containers only get through the mount of their volume.
    let closed = fs::Permissions::from_mode(0o750);
    fs::set_permissions(pod_dir, closed).map_err(|error| self::io(volume, pod_dir, error))?;
    Ok(path)
}

/// In a directory with this bit of the mode, only its owner may remove a file.
pub(crate) const STICKY: u32 = 0o1000;

/// Lets any user of any container write. If the pod has an `fsGroup`, new files belong to that group.
pub(crate) fn make_writable(path: &Path, fs_group: Option<u32>) -> io::Result<()> {
    let mode = match fs_group {
        Some(group) => {
            chown(path, None, Some(group))?;
            0o2777
        }
        None => 0o777,
    };
    let sticky = fs::metadata(path)?.permissions().mode() & STICKY;
    fs::set_permissions(path, fs::Permissions::from_mode(mode | sticky))
}

pub(crate) fn io(volume: &str, path: &Path, source: io::Error) -> VolumeError {
    VolumeError::Io { volume: volume.into(), path: path.into(), source }
}

/// Returns all mounts at or below `root`, the last one first. Their paths have no links, even if `root` has.
pub fn mounts_below(root: &Path) -> io::Result<Vec<PathBuf>> {
    listed_below(&link_target(root).unwrap_or_else(|| resolve_parent(root)))
}

/// Returns where `path` leads, if it is a link to something that exists.
fn link_target(path: &Path) -> Option<PathBuf> {
    fs::read_link(path).and_then(|_| path.canonicalize()).ok()
}

/// Resolves the links above `path`. The path itself may be the mount of a server that does not answer.
fn resolve_parent(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());

    match (path.parent().map(Path::canonicalize), path.file_name()) {
        (Some(Ok(parent)), Some(name)) => parent.join(name),
        _ => path,
    }
}

/// Reads the mounts at or below `root` from the kernel, which lists them by paths without links.
fn listed_below(root: &Path) -> io::Result<Vec<PathBuf>> {
    let points = mounts::read()?.into_iter().rev().map(|mount| mount.mount_point);
    Ok(points.filter(|point| point.starts_with(root)).collect())
}

/// Whether something is mounted exactly at `path`.
pub fn is_mount(path: &Path) -> io::Result<bool> {
    let path = resolve_parent(path);
    Ok(listed_below(&path)?.contains(&path))
}

/// Makes mounts below a directory propagate between the machine and containers that ask for it. Where the mount that has
/// the directory is private, the directory becomes a mount of its own, so that nothing else of the machine changes.
pub fn make_shared(directory: &Path) -> io::Result<()> {
    let directory = directory.canonicalize()?;
    let table = mounts::read()?;
    let is_shared = |field: &MountOptFields| matches!(field, MountOptFields::Shared(_));
    let none = None::<&str>;
    match mounts::containing(&table, &directory) {
        Some(above) if above.opt_fields.iter().any(is_shared) => return Ok(()),
        Some(above) if above.mount_point == directory => (),
        _ => mount(Some(&directory), &directory, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?,
    }
    Ok(mount(none, &directory, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none)?)
}

/// Bind-mounts a directory with mount flags of its own.
pub(crate) fn bind(source: &Path, target: &Path, flags: MsFlags) -> io::Result<()> {
    if is_mount(target)? {
        return Ok(());
    }
    let none = None::<&str>;
    mount(Some(source), target, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
    // A new bind mount has the flags of the old mount. A remount replaces all of them, so those must be repeated.
    let found = statvfs(target)?.flags();
    let kept = KEPT.iter().filter(|(held, _)| found.contains(*held)).fold(flags, |all, (_, flag)| all | *flag);
    let told = mount(none, target, none, MsFlags::MS_BIND | MsFlags::MS_REMOUNT | kept, none);
    if told.is_err() {
        umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    }
    told.map_err(io::Error::from)
}

const KEPT: [(FsFlags, MsFlags); 4] = [
    (FsFlags::ST_RDONLY, MsFlags::MS_RDONLY),
    (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
    (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
    (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
];

/// Removes the mount points of volumes whose files are elsewhere. If something is still mounted there unexpectedly,
/// this fails and deletes nothing.
pub(crate) fn remove_places(home: &Path, plugin: &str) -> io::Result<()> {
    let mut places = entries_if_exists(&home.join("volumes").join(plugin))?;
    places.try_for_each(|place| fs::remove_dir(place?.path()))
}

/// Unmounts everything at and below `root`, whose path may have links. If `root` itself is a link to a mount point,
/// that mount is the user's disk, and stays.
pub fn unmount_below(root: &Path) -> io::Result<()> {
    // Most pods have no such directory, and the table of mounts is expensive to read.
    if fs::read_link(root).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Ok(());
    }

    let disk = link_target(root);
    let mut n_before = usize::MAX;
    loop {
        let mut mounts = mounts_below(root)?;
        mounts.retain(|point| Some(point) != disk.as_ref());
        let Some(first) = mounts.first() else { return Ok(()) };
        if mounts.len() >= n_before {
            return Err(io::Error::other(format!("a file system is still mounted at {}", first.display())));
        }
        n_before = mounts.len();

        for point in mounts {
            // The unmount is lazy, so that a process that still uses the mount does not prevent the removal.
            match umount2(&point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
                // The mount has gone with another one, or another one covers it until the next round.
                Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => (),
                Err(errno) => {
                    let error = io::Error::from(errno);
                    return Err(io::Error::new(error.kind(), format!("cannot unmount {}: {error}", point.display())));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn mounts_are_found_through_a_link_and_the_linked_disk_stays() {
        let home = tempfile::tempdir().unwrap();
        let [disk, link, volume] = ["disk", "link", "disk/pods/a volume"].map(|name| home.path().join(name));
        fs::create_dir_all(&volume).unwrap();
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        bind(&disk, &disk, MsFlags::empty()).unwrap();

        for root in [link.join("pods"), link] {
            bind(&volume, &volume, MsFlags::empty()).unwrap();
            assert!(mounts_below(&root).unwrap().contains(&volume.canonicalize().unwrap()));

            unmount_below(&root).unwrap();
            assert!(!is_mount(&volume).unwrap());
            assert!(is_mount(&disk).unwrap());
        }

        unmount_below(&disk).unwrap();
        assert!(!is_mount(&disk).unwrap());
    }
}
