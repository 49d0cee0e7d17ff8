//! The paths of this machine that Compose services mount: what is there, and which pods use it.
//!
//! A server knows only how a path is spelled. The node follows its links and looks at what it finds, so that a backup
//! never reads, and a restore never replaces, a socket, a device or a directory of the system.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use copepod_api::{
    backups::host_data::{may_be_saved, shares_files},
    compose::{PROJECT_LABEL, SERVICE_LABEL},
};
use copepod_archive::{
    HostPathFiles, HostPathState, RestoreOptions, VolumePlace, about, is_vacant, malformed, remove_tree,
};
use copepod_pod_workers::PodView;
use nix::sys::statfs::{self, statfs};

use super::VolumeTransfers;

pub fn path_of(place: &VolumePlace) -> Option<&str> {
    if let VolumePlace::HostPath { path, .. } = place { Some(path) } else { None }
}

pub fn inspect(transfers: &VolumeTransfers, place: &VolumePlace) -> io::Result<HostPathState> {
    let path = path_of(place).ok_or_else(|| malformed("only a host path can be inspected"))?;
    let Some(real_path) = resolve_here(transfers, path)? else { return Ok(HostPathState::System) };
    if !real_path.exists() {
        return Ok(HostPathState::Missing);
    }

    let service = |view: &PodView| {
        let label = |key: &str| view.spec.metadata.labels.as_ref()?.get(key).cloned();
        Some([view.pod.namespace.clone(), label(PROJECT_LABEL)?, label(SERVICE_LABEL)?])
    };
    let is_file = real_path.is_file();
    let mut mounts = copepod_volumes::mounts_below(&real_path)?;
    mounts.retain(|mount| *mount != real_path);

    Ok(HostPathState::Files(HostPathFiles {
        is_file,
        is_empty: !is_file && is_vacant(&real_path).map_err(about(path))?,
        users: users(transfers, path).iter().filter_map(service).collect(),
        mounts,
        real_path,
    }))
}

/// Returns where the files of a host path are, or would be. Fails for a path of the system.
pub fn root(transfers: &VolumeTransfers, path: &str) -> io::Result<PathBuf> {
    let refusal = || io::Error::other(format!("{path} is a socket, a device or a directory of the system"));
    resolve_here(transfers, path)?.ok_or_else(refusal)
}

/// Lists the pods of Compose services that may have files of a path open, in any namespace.
pub fn users(transfers: &VolumeTransfers, path: &str) -> Vec<PodView> {
    let runs = |view: &PodView| view.has_volumes && view.sandbox.is_some() || view.runs.values().any(|run| run.running);
    transfers.workers.views().into_iter().filter(|view| !view.gone && runs(view) && is_user(view, path)).collect()
}

pub fn is_user(view: &PodView, path: &str) -> bool {
    let volumes = view.spec.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    view.spec.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVICE_LABEL))
        && volumes.filter_map(|volume| volume.host_path.as_ref()).any(|source| shares_files(&source.path, path))
}

/// Fails if a restore would replace the files under a pod. A check comes before the client has stopped the services.
pub fn check_unused(transfers: &VolumeTransfers, path: &str, options: &RestoreOptions) -> io::Result<()> {
    match users(transfers, path).first() {
        Some(user) if !options.check => {
            Err(io::Error::other(format!("pod {} is using {path}; stop it, and restore again", user.pod.name)))
        }
        _ => Ok(()),
    }
}

/// Has `write` fill a directory beside `file` with one file, which then takes its place.
pub fn replace_file<T>(file: &Path, write: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let directory = file.with_added_extension("copepod-restore");
    remove_tree(&directory)?;

    let replaced = write(&directory).and_then(|written| {
        let entries = fs::read_dir(&directory)?.collect::<io::Result<Vec<_>>>()?;
        let [entry] = &entries[..] else { return Err(malformed("the backup of a file has no single file")) };
        // A pod that has started without the file has created an empty directory in its place.
        if file.is_dir() {
            fs::remove_dir(file).map_err(about(file.display()))?;
        }
        fs::rename(entry.path(), file)?;
        fs::File::open(file.parent().unwrap_or(file))?.sync_all().map(|()| written)
    });
    let removed = remove_tree(&directory);
    replaced.and_then(|written| removed.map(|()| written))
}

fn resolve_here(transfers: &VolumeTransfers, path: &str) -> io::Result<Option<PathBuf>> {
    // The paths of this machine are not those of a simulated node.
    if transfers.node.is_simulated {
        return Ok(None);
    }
    resolve(Path::new(path), &transfers.node.data_dir.canonicalize()?).map_err(about(path))
}

/// Follows the links in the part of a path that exists. Returns `None` if that leads to something of the system.
fn resolve(path: &Path, data_dir: &Path) -> io::Result<Option<PathBuf>> {
    let mut existing = path;
    while !existing.try_exists()? {
        existing = existing.parent().ok_or_else(|| malformed("it is not absolute"))?;
    }
    let found = existing.canonicalize()?;
    let mut real_path = found.clone();
    real_path.extend(path.components().skip(existing.components().count()));

    let of_kernel = [
        statfs::PROC_SUPER_MAGIC,
        statfs::SYSFS_MAGIC,
        statfs::CGROUP2_SUPER_MAGIC,
        statfs::DEVPTS_SUPER_MAGIC,
        statfs::DEBUGFS_MAGIC,
    ];
    let is_data = (found.is_dir() || found.is_file())
        && real_path.to_str().is_some_and(may_be_saved)
        && !data_dir.starts_with(&real_path)
        && !real_path.starts_with(data_dir)
        && !of_kernel.contains(&statfs(&found)?.filesystem_type());
    Ok(is_data.then_some(real_path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::{fs::symlink, net::UnixListener};

    use super::*;

    #[test]
    fn a_path_is_judged_by_what_it_leads_to() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path().canonicalize().unwrap();
        fs::create_dir_all(top.join("home/agent/storage")).unwrap();
        fs::create_dir(top.join("media")).unwrap();
        fs::write(top.join("file"), "").unwrap();
        let _socket = UnixListener::bind(top.join("control")).unwrap();
        for (link, target) in [("alias", "media"), ("kernel", "/proc"), ("all", "/"), ("device", "/dev/null")] {
            symlink(target, top.join(link)).unwrap();
        }

        let resolved = |name: &str| resolve(&top.join(name), &top.join("home/agent")).unwrap();
        for (name, real) in [("media", "media"), ("file", "file"), ("alias", "media"), ("alias/a/b", "media/a/b")] {
            assert_eq!(resolved(name), Some(top.join(real)), "{name}");
        }
        for name in ["control", "kernel", "all", "all/etc", "device", "home", "home/agent/storage"] {
            assert_eq!(resolved(name), None, "{name}");
        }
    }

    #[test]
    fn a_file_is_replaced_only_by_a_complete_one() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("acme.json");
        let restore = |is_complete: bool| {
            replace_file(&file, |new| {
                fs::create_dir(new)?;
                fs::write(new.join("acme.json"), "restored")?;
                if is_complete { Ok(()) } else { Err(io::Error::other("cut off")) }
            })
        };

        fs::write(&file, "current").unwrap();
        assert!(restore(false).is_err());
        assert_eq!(fs::read_to_string(&file).unwrap(), "current");

        restore(true).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "restored");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
