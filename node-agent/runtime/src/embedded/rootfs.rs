//! Creates directories in the root file system of a container that must exist before it starts.

use std::{
    fs, io,
    os::fd::OwnedFd,
    path::{Component, Path, PathBuf},
};

use nix::{
    errno::Errno,
    fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, open, openat2},
    sys::stat::{Mode, mkdirat},
    unistd::{Gid, Uid, fchownat},
};

use super::mount_targets::KERNEL_DIRECTORIES;
use crate::ContainerSpec;

/// Creates the targets of mounts: a file for a file, and a directory for a directory. Symbolic links of the image are
/// not followed here; libcontainer resolves them inside the root.
pub fn create_mount_targets(spec: &ContainerSpec) -> io::Result<()> {
    for mount in &spec.mounts {
        let target = spec.rootfs.join(mount.target.strip_prefix("/").unwrap_or(&mount.target));
        let inside = mount.target.components().all(|part| !matches!(part, Component::ParentDir));
        let linked = target.ancestors().take_while(|path| path.starts_with(&spec.rootfs)).any(Path::is_symlink);
        if !inside || linked || target.exists() || mount.target.starts_with("/dev") || mount.target.starts_with("/proc")
        {
            continue;
        }
        if mount.source.is_dir() {
            fs::create_dir_all(&target)?;
        } else {
            if let Some(parent) = target.parent() {
                fs::create_dir_all(parent)?;
            }
            fs::OpenOptions::new().create(true).truncate(false).write(true).open(&target)?;
        }
    }
    Ok(())
}

/// Creates the container's working directory, which may be in a volume that is not mounted yet. `root` is the machine's
/// uid of the container's root, if that is not 0.
pub fn create_working_dir(spec: &ContainerSpec, root: Option<u32>) -> io::Result<()> {
    let path = Path::new(&spec.working_dir);
    if path == Path::new("/") || KERNEL_DIRECTORIES.iter().any(|directory| path.starts_with(directory)) {
        return Ok(());
    }
    let mounted = spec.mounts.iter().filter(|mount| path.starts_with(&mount.target) && mount.source.is_dir());
    let Some(mount) = mounted.max_by_key(|mount| mount.target.components().count()) else {
        return create_dir_in_root(&spec.rootfs, path, root);
    };
    // On a read-only mount, nothing could create it once the container runs.
    if mount.read_only {
        return Ok(());
    }
    // Files of volumes belong to root on disk, and the mount shows them as the pod's.
    create_dir_in_root(&mount.source, path.strip_prefix(&mount.target).unwrap_or(path), None)
}

/// Creates a directory with its parents. Links are resolved as if `root` were the root of the machine.
fn create_dir_in_root(root: &Path, path: &Path, owner: Option<u32>) -> io::Result<()> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let how = || OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let root = open(root, flags, Mode::empty())?;
    let inside = |path: &Path| openat2(&root, path, how());
    let mut so_far = PathBuf::from("/");
    if inside(&so_far.join(path)).is_ok() {
        return Ok(());
    }
    let mut parent: OwnedFd = inside(&so_far)?;
    for part in path.components().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir)) {
        so_far.push(part);
        parent = match inside(&so_far) {
            Err(Errno::ENOENT) => {
                mkdirat(&parent, part.as_os_str(), Mode::from_bits_truncate(0o755))?;
                if let Some(owner) = owner {
                    let (user, group) = (Some(Uid::from_raw(owner)), Some(Gid::from_raw(owner)));
                    fchownat(&parent, part.as_os_str(), user, group, AtFlags::AT_SYMLINK_NOFOLLOW)?;
                }
                inside(&so_far)?
            }
            found => found?,
        };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;
    use crate::Mount;

    #[test]
    #[ignore = "needs root"]
    fn the_working_directory_is_made_where_the_container_will_see_it() {
        let place = tempfile::tempdir().unwrap();
        let [root, volume, fixed] = ["root", "volume", "fixed"].map(|name| place.path().join(name));
        for directory in [&root.join("srv"), &volume, &fixed] {
            fs::create_dir_all(directory).unwrap();
        }
        symlink("/srv", root.join("app")).unwrap();
        symlink("/nowhere", root.join("broken")).unwrap();
        let mount = |source: &Path, target: &str, read_only| Mount {
            source: source.into(),
            target: target.into(),
            read_only,
            ..Mount::default()
        };
        let made = |working_dir: &str| {
            let mounts = vec![mount(&volume, "/data", false), mount(&fixed, "/fixed", true)];
            let (rootfs, working_dir) = (root.clone(), working_dir.to_owned());
            create_working_dir(&ContainerSpec { rootfs, working_dir, mounts, ..ContainerSpec::default() }, Some(7))
        };
        for (path, expected) in [
            ("/new/deep", root.join("new/deep")),
            ("/app/log", root.join("srv/log")),
            ("/new/../../up", root.join("up")),
            ("/data/in/it", volume.join("in/it")),
        ] {
            made(path).unwrap();
            made(path).unwrap();
            assert!(expected.is_dir(), "{path}");
            assert_eq!(fs::metadata(&expected).unwrap().uid(), if path.starts_with("/data") { 0 } else { 7 });
        }
        made("/fixed/never").unwrap();
        assert!(!fixed.join("never").exists());
        made("/broken/x").unwrap_err();
    }
}
