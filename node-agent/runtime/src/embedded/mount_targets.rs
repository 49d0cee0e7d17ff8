//! Finds the paths at which a container's mounts end up, by following the symbolic links in their targets.
//!
//! Images have links whose targets do not exist, such as `/etc/localtime` without time zones. runc follows such a link
//! and creates what it points to, but libcontainer fails. So libcontainer gets paths without links. It still resolves
//! them inside the root, so a link that changes in the meantime cannot lead out of the container.

use std::{
    io,
    path::{Component, Path, PathBuf},
};

use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2, readlinkat},
    sys::stat::Mode,
};

use crate::{ContainerSpec, Mount};

/// The runtime mounts these over the image's directories, so their links are unknown until the container exists.
pub const KERNEL_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// The kernel's limit for one path (path_resolution(7)).
const LINKS_MAX: usize = 40;

/// Returns the spec without links in its mount targets and its working directory.
pub fn resolve(spec: &ContainerSpec) -> io::Result<ContainerSpec> {
    let mut mounts = Vec::new();
    for mount in &spec.mounts {
        let target = resolve_path(&spec.rootfs, &mounts, &mount.target)?;
        mounts.push(Mount { target, ..mount.clone() });
    }

    let working_dir = resolve_path(&spec.rootfs, &mounts, Path::new(&spec.working_dir))?;
    Ok(ContainerSpec { mounts, working_dir: working_dir.display().to_string(), ..spec.clone() })
}

/// Resolves a path as the container sees it after `mounted`. The part that does not exist is kept.
///
/// A path that leads to the root or into the kernel's directories is returned unchanged, so that an image cannot turn a
/// volume into a replacement of `/proc` or `/dev`.
fn resolve_path(rootfs: &Path, mounted: &[Mount], path: &Path) -> io::Result<PathBuf> {
    let mut resolved = PathBuf::from("/");
    let mut remaining = path.to_owned();
    let mut n_links = 0;

    while let Some(first) = remaining.components().next() {
        let mut rest: PathBuf = remaining.components().skip(1).collect();
        match first {
            Component::RootDir => resolved = PathBuf::from("/"),
            Component::ParentDir => {
                resolved.pop();
            }
            Component::CurDir | Component::Prefix(_) => (),
            Component::Normal(name) => resolved.push(name),
        }
        if KERNEL_DIRECTORIES.iter().any(|directory| resolved.starts_with(directory)) {
            return Ok(path.to_owned());
        }

        if let Some(link) = read_link(rootfs, mounted, &resolved) {
            n_links += 1;
            if n_links > LINKS_MAX {
                return Err(io::Error::other(format!("{}: {}", path.display(), Errno::ELOOP.desc())));
            }
            resolved.pop();
            rest = link.join(rest);
        }
        remaining = rest;
    }

    // The container's config is JSON, which has only UTF-8.
    let is_usable = resolved != Path::new("/") && resolved.to_str().is_some();
    Ok(if is_usable { resolved } else { path.to_owned() })
}

/// Returns the content of the link at a path whose parents are no links, or `None` if there is no link.
fn read_link(rootfs: &Path, mounted: &[Mount], path: &Path) -> Option<PathBuf> {
    let (top, below) = match mounted.iter().rev().find(|mount| path.starts_with(&mount.target)) {
        Some(mount) => (mount.source.as_path(), path.strip_prefix(&mount.target).ok()?),
        None => (rootfs, path.strip_prefix("/").ok()?),
    };
    let name = below.file_name()?;

    // A running container may replace a directory of a volume with a link to the machine's files.
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_SYMLINKS);
    let top = open(top, flags, Mode::empty()).ok()?;
    let parent = openat2(&top, &Path::new(".").join(below.parent()?), how).ok()?;

    readlinkat(&parent, name).ok().map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn links_are_followed_inside_the_root_and_the_earlier_mounts() {
        let place = tempfile::tempdir().unwrap();
        for (link, content) in [
            ("root/etc/localtime", "../usr/share/zoneinfo/UTC"),
            ("root/app/data", "/config/data"),
            ("root/app/up", "../../../outside"),
            ("root/app/chain", "data/"),
            ("root/app/loop", "loop"),
            ("root/app/proc", "/proc"),
            ("root/app/top", "/"),
            ("root/shared/hidden", "/of-the-image"),
            ("volume/current", "v2"),
        ] {
            let link = place.path().join(link);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            symlink(content, link).unwrap();
        }
        let mounted = [Mount { source: place.path().join("volume"), target: "/shared".into(), ..Mount::default() }];
        let resolved = |path: &str| resolve_path(&place.path().join("root"), &mounted, Path::new(path));

        for (path, expected) in [
            ("/new/directory", "/new/directory"),
            ("/etc/localtime", "/usr/share/zoneinfo/UTC"),
            ("/app/data/cache", "/config/data/cache"),
            ("/app/data/../logs", "/config/logs"),
            ("/app/up", "/outside"),
            ("/app/chain/x", "/config/data/x"),
            ("/shared/hidden", "/shared/hidden"),
            ("/shared/current/x", "/shared/v2/x"),
            ("/app/proc", "/app/proc"),
            ("/app/top", "/app/top"),
            ("/dev/shm", "/dev/shm"),
        ] {
            assert_eq!(resolved(path).unwrap(), Path::new(expected), "{path}");
        }
        assert!(resolved("/app/loop").unwrap_err().to_string().starts_with("/app/loop: Too many"));
    }
}
