//! The volumes that an image declares with `VOLUME`: writable copies of its files there, outside of the overlay.
//!
//! Where the pod mounts something at or above such a path, that has the data, and no copy covers it.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use copepod_api::percent_encoding;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

use crate::populate::{PopulateOptions, path_of, populate};

/// Each is a mount. The images that we know have up to a dozen.
const VOLUMES_MAX: usize = 256;

/// The directory with a container's declared volumes.
pub fn declared_volumes_dir(pod_dir: &Path, container: &str) -> PathBuf {
    pod_dir.join("declared-volumes").join(container)
}

/// The declared volumes of a container that is about to start.
pub struct DeclaredVolumes {
    /// From `declared_volumes_dir`.
    pub directory: PathBuf,
    pub rootfs: PathBuf,
    pub paths: Vec<String>,
    /// Where the container has other mounts.
    pub mounted: Vec<PathBuf>,
    /// The files of the container's earlier runs stay.
    pub keeps_files: bool,
    /// The machine's id for root in the container's user namespace.
    pub first_id: u32,
}

impl DeclaredVolumes {
    /// Returns the source and the target of each mount. They go before the container's other mounts.
    pub fn prepare(&self) -> io::Result<Vec<(PathBuf, PathBuf)>> {
        if self.paths.len() > VOLUMES_MAX {
            return Err(io::Error::other(format!("there are {}, and may be {VOLUMES_MAX}", self.paths.len())));
        }
        if !self.keeps_files && self.directory.exists() {
            copepod_base::removal::remove_tree(&self.directory)?;
        }
        let mut mounts = Vec::new();
        for target in self.targets()? {
            let path = target.to_string_lossy();
            // It may hold the image's set-user-id programs.
            DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
            let source = self.directory.join(file_name(&path));
            if !source.exists() {
                DirBuilder::new().mode(0o755).create(&source)?;
            }
            let options = PopulateOptions { keeps_root: false, is_private: true, first_id: self.first_id };
            let filled = populate(&source, &self.rootfs, &path, options);
            filled.map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))?;
            mounts.push((source, target));
        }
        Ok(mounts)
    }

    /// The paths that need a volume, with links resolved.
    fn targets(&self) -> io::Result<Vec<PathBuf>> {
        let root = File::open(&self.rootfs)?;
        let mounted = self.mounted.iter().map(|path| Ok((path, resolve(&root, path)?)));
        let mounted = mounted.collect::<io::Result<Vec<_>>>()?;
        let resolved = self.paths.iter().map(|path| resolve(&root, Path::new(path)));
        let mut resolved = resolved.collect::<io::Result<Vec<PathBuf>>>()?;
        resolved.sort();
        let mut targets: Vec<PathBuf> = Vec::new();
        for target in resolved {
            // Mounts are made in the order of their depth as written, so a short link to a deep path would come first.
            let collides = |(written, real): &(&PathBuf, PathBuf)| {
                target.starts_with(real)
                    || real.starts_with(&target) && written.components().count() < target.components().count()
            };
            let in_image = self.rootfs.join(target.strip_prefix("/").unwrap_or(&target));
            let is_directory = |path: &Path| path.symlink_metadata().ok().map(|found| found.is_dir());
            let is_possible = in_image.ancestors().find_map(is_directory) == Some(true)
                && target != Path::new("/")
                && !["/dev", "/proc", "/sys"].iter().any(|kernel| target.starts_with(kernel));
            if is_possible && !mounted.iter().any(collides) && !targets.iter().any(|above| target.starts_with(above)) {
                targets.push(target);
            }
        }
        Ok(targets)
    }
}

/// The path as the container sees it, without the links in the part of it that exists.
fn resolve(root: &File, path: &Path) -> io::Result<PathBuf> {
    let top = fs::read_link(path_of(root))?;
    for existing in path.ancestors() {
        let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
        let Ok(opened) = openat2(root, existing, how) else { continue };
        let real = fs::read_link(path_of(&opened.into()))?;
        let inside = real.strip_prefix(&top).map_err(io::Error::other)?;
        let rest = path.strip_prefix(existing).map_err(io::Error::other)?;
        return Ok(Path::new("/").components().chain(inside.components()).chain(rest.components()).collect());
    }
    Ok(path.to_owned())
}

/// One name for a path. A long one is cut, and ends in a hash.
fn file_name(path: &str) -> String {
    const READABLE_MAX: usize = 200;
    let mut name = percent_encoding::encode(path.trim_start_matches('/')).to_string();
    if name.len() > READABLE_MAX {
        let hash = name.bytes().fold(0_u64, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
        name.truncate(READABLE_MAX);
        name.push_str(&format!("-{hash:016x}"));
    }
    name
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

    use super::*;

    fn declared(top: &Path, paths: &str, mounted: &str) -> DeclaredVolumes {
        DeclaredVolumes {
            directory: declared_volumes_dir(&top.join("pod"), "c"),
            rootfs: top.join("image"),
            paths: paths.split_whitespace().map(str::to_owned).collect(),
            mounted: mounted.split_whitespace().map(PathBuf::from).collect(),
            keeps_files: false,
            first_id: 0,
        }
    }

    #[test]
    fn no_declared_volume_hides_a_mount_of_the_pod() {
        let top = tempfile::tempdir().unwrap();
        let at = |path: &str| top.path().join("image").join(path);
        fs::create_dir_all(at("var/lib/db/conf")).unwrap();
        fs::write(at("file"), "").unwrap();
        for (link, to) in [("db", "/var/lib/db"), ("conf", "var/lib/db/conf"), ("top", ".."), ("broken", "/nowhere")] {
            symlink(to, at(link)).unwrap();
        }
        for (paths, mounted, expected) in [
            ("/absent/deep /db /var/lib/db/conf", "", "/absent/deep /var/lib/db"),
            ("/var/lib/db", "/var/lib/db/conf /var/lib/dbx", "/var/lib/db"),
            ("/var/lib/db", "/var/lib/db", ""),
            ("/var/lib/db", "/var", ""),
            ("/var/lib/db", "/db", ""),
            ("/db/new", "/var/lib/db", ""),
            ("/var/lib/db", "/conf", ""),
            ("/file /file/below /top /broken /top/proc", "", ""),
        ] {
            let targets = declared(top.path(), paths, mounted).targets().unwrap();
            let targets: Vec<&str> = targets.iter().filter_map(|target| target.to_str()).collect();
            assert_eq!(targets.join(" "), expected, "{paths} beside {mounted}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn it_begins_as_the_image_has_it_at_each_run_unless_it_is_kept() {
        let top = tempfile::tempdir().unwrap();
        let tool = top.path().join("image/data/tool");
        fs::create_dir_all(top.path().join("image/data")).unwrap();
        fs::write(&tool, "").unwrap();
        chown(&tool, Some(70_999), Some(70_000)).unwrap();
        fs::set_permissions(&tool, fs::Permissions::from_mode(0o4750)).unwrap();
        let run = |keeps_files| {
            let volumes = DeclaredVolumes { keeps_files, first_id: 70_000, ..declared(top.path(), "/data", "") };
            volumes.prepare().unwrap().remove(0).0
        };
        let copy = run(false).join("tool").metadata().unwrap();
        assert_eq!((copy.uid(), copy.gid(), copy.mode() & 0o7777), (999, 0, 0o4750));
        fs::write(run(true).join("written"), "").unwrap();
        assert!(run(true).join("written").exists());
        assert!(!run(false).join("written").exists());
    }
}
