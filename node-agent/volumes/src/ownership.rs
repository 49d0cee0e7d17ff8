//! `fsGroup`: gives the files of a volume to the pod's group, which may read and write them.
//!
//! Containers may write to the volume at the same time, and could replace a directory by a link to any file of the
//! machine. So the kernel opens every path from the volume's root and without following links, and only what was opened
//! is changed.

use std::{
    fs, io,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::fs::PermissionsExt,
    },
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::PodSecurityContext;
use nix::{
    errno::Errno,
    fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, open, openat2},
    sys::stat::{FileStat, Mode, SFlag, fstat},
    unistd::{Gid, fchownat},
};

/// The group's rights to files, and to directories, where new files belong to the group as well.
const FILE_MODE: u32 = 0o660;
const DIRECTORY_MODE: u32 = 0o2770;

/// The group of a pod, and how to apply it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FsGroup {
    pub id: u32,
    /// If the root of the volume is right, so is everything in it (`OnRootMismatch`).
    pub trusts_root: bool,
}

impl FsGroup {
    pub fn of(context: &PodSecurityContext) -> Option<FsGroup> {
        let id = u32::try_from(context.fs_group?).ok()?;
        Some(FsGroup { id, trusts_root: context.fs_group_change_policy.as_deref() == Some("OnRootMismatch") })
    }
}

/// Gives a volume with its content to a group. The root comes last, so if it is right, all of it is.
pub fn change_group(root: &Path, group: FsGroup) -> io::Result<()> {
    let top = open(root, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    if group.trusts_root && is_given(&fstat(&top)?, group) {
        return Ok(());
    }
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        let Some(opened) = inside(&top, &directory)? else { continue };
        for entry in fs::read_dir(shown(&opened))? {
            let path = directory.join(entry?.file_name());
            let Some(found) = inside(&top, &path)? else { continue };
            if is_directory(&found)? {
                pending.push(path);
            }
            change(&found, group)?;
        }
    }
    change(&top, group)
}

/// Opens something in the volume; `None` if it no longer exists.
fn inside(top: &OwnedFd, path: &Path) -> io::Result<Option<OwnedFd>> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    match openat2(top, path, how) {
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

/// A path that refers to the opened file and to nothing else.
fn shown(opened: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", opened.as_raw_fd()).into()
}

fn kind(mode: u32) -> SFlag {
    SFlag::from_bits_truncate(mode) & SFlag::S_IFMT
}

fn is_directory(opened: &OwnedFd) -> io::Result<bool> {
    Ok(kind(fstat(opened)?.st_mode) == SFlag::S_IFDIR)
}

fn wanted(mode: u32) -> u32 {
    if kind(mode) == SFlag::S_IFDIR { DIRECTORY_MODE } else { FILE_MODE }
}

fn is_given(found: &FileStat, group: FsGroup) -> bool {
    found.st_gid == group.id && found.st_mode & wanted(found.st_mode) == wanted(found.st_mode)
}

fn change(opened: &OwnedFd, group: FsGroup) -> io::Result<()> {
    let found = fstat(opened)?;
    if is_given(&found, group) {
        return Ok(());
    }
    if found.st_gid != group.id {
        fchownat(opened.as_fd(), "", None, Some(Gid::from_raw(group.id)), AtFlags::AT_EMPTY_PATH)?;
    }
    // A link has no mode of its own. For other files, the change of group may have cleared mode bits, so the whole mode
    // is written.
    if kind(found.st_mode) == SFlag::S_IFLNK {
        return Ok(());
    }
    let mode = (found.st_mode & 0o7777) | wanted(found.st_mode);
    fs::set_permissions(shown(opened), fs::Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    fn look(path: &Path) -> (u32, u32) {
        let found = fs::symlink_metadata(path).unwrap();
        (found.gid(), found.mode() & 0o7777)
    }

    #[test]
    #[ignore = "needs root"]
    fn all_in_a_volume_is_given_and_nothing_outside() {
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("volume"), dir.path().join("outside"));
        fs::create_dir_all(root.join("deep")).unwrap();
        for (path, mode) in [(root.join("deep/secret"), 0o600), (outside.clone(), 0o600), (root.join("tool"), 0o755)] {
            fs::write(&path, "x").unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        }
        symlink(&outside, root.join("link")).unwrap();
        symlink(dir.path(), root.join("way-out")).unwrap();
        let group = FsGroup { id: 4711, trusts_root: true };
        change_group(&root, group).unwrap();
        assert_eq!([look(&root.join("deep/secret")), look(&root.join("tool"))], [(4711, 0o660), (4711, 0o775)]);
        assert_eq!((look(&root).0, look(&root).1 & 0o2070), (4711, 0o2070));
        assert_eq!(look(&root.join("deep")).1 & 0o2070, 0o2070);
        assert_eq!(look(&root.join("link")).0, 4711);
        assert_ne!(look(&outside).0, 4711, "nobody follows links");

        // Only a complete walk finds what was added later.
        fs::write(root.join("late"), "x").unwrap();
        std::os::unix::fs::chown(root.join("late"), None, Some(0)).unwrap();
        change_group(&root, group).unwrap();
        assert_eq!(look(&root.join("late")).0, 0);
        change_group(&root, FsGroup { trusts_root: false, ..group }).unwrap();
        assert_eq!(look(&root.join("late")).0, 4711);
    }

    #[test]
    fn a_group_is_what_the_pod_says() {
        let of = |context: serde_json::Value| FsGroup::of(&serde_json::from_value(context).unwrap());
        assert_eq!(of(serde_json::json!({})), None);
        assert_eq!(of(serde_json::json!({"fsGroup": 5})), Some(FsGroup { id: 5, trusts_root: false }));
        let policy = serde_json::json!({"fsGroup": 5, "fsGroupChangePolicy": "OnRootMismatch"});
        assert_eq!(of(policy), Some(FsGroup { id: 5, trusts_root: true }));
    }
}
