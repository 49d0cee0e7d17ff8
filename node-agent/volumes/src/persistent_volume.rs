//! `persistentVolumeClaim`: volumes whose files outlive the pod.

use std::{
    fs,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

use copepod_api::persistent_volumes;
use k8s_openapi::api::core::v1::{HostPathVolumeSource, PersistentVolumeSpec};
use nix::mount::MsFlags;

use crate::{
    PreparedVolume, VolumeError, directories, disk, host_path, mount_options, nfs,
    ownership::{self, FsGroup},
};

/// The pod's own directory for a local volume. A volume with mount options of its own is mounted there. It also marks
/// that the volume was given to the pod's group, which happens once per pod.
pub(crate) const PLUGIN: &str = "kubernetes.io~local-volume";

/// Where a pod has the file system of a `local` volume that is a whole disk.
pub(crate) const DISK_PLUGIN: &str = "copepod.io~local-disk";

/// `dir` is the node's directory of local volumes, `home` the pod's directory on disk.
pub(crate) fn make(
    volume: &str,
    spec: &PersistentVolumeSpec,
    (home, dir): (&Path, &Path),
    group: Option<FsGroup>,
    read_only: bool,
) -> Result<PreparedVolume, VolumeError> {
    let invalid = |what: &str| VolumeError::Invalid { volume: volume.into(), what: what.into() };
    if spec.volume_mode.as_deref() == Some("Block") {
        // A block volume: the container gets it as a device.
        let of_machine = spec.host_path.as_ref().map(|source| &source.path);
        let path = of_machine.or_else(|| spec.local.as_ref().map(|source| &source.path));
        let path = path
            .ok_or_else(|| invalid("this node supports block volumes only for hostPath and local PersistentVolumes"))?;
        let device = HostPathVolumeSource { path: path.clone(), type_: Some("BlockDevice".into()) };
        return Ok(PreparedVolume { path: host_path::make(volume, &device)?, read_only });
    }
    let mut mount_options = spec.mount_options.as_deref().unwrap_or_default();
    if let Some(source) = &spec.nfs {
        let made = nfs::make(volume, home, source, mount_options)?;
        return Ok(PreparedVolume { read_only: made.read_only || read_only, ..made });
    }
    // As with kubelets, `fsGroup` does not apply to hostPath volumes: their files belong to others.
    let (path, is_given) = if let Some((_, name)) = persistent_volumes::local(spec) {
        let path = own(dir, name)
            .ok_or_else(|| invalid("spec.csi.volumeHandle of the PersistentVolume is not a valid directory name"))?;
        if !path.exists() {
            let made =
                fs::create_dir_all(&path).and_then(|()| directories::make_writable(&path, group.map(|group| group.id)));
            made.map_err(|error| directories::io(volume, &path, error))?;
        }
        (path, true)
    } else if let Some(source) = &spec.host_path {
        (host_path::make(volume, source)?, false)
    } else if let Some(source) = spec.local.as_ref().filter(|source| is_disk(&source.path)) {
        let path = directories::dir(home, DISK_PLUGIN, volume)?;
        let fs_type = source.fs_type.as_deref().unwrap_or_default();
        disk::mount(Path::new(&source.path), &path, fs_type, std::mem::take(&mut mount_options), false)
            .map_err(|what| VolumeError::Missing { volume: volume.into(), what })?;
        (path, !spec.mount_options.iter().flatten().any(|option| option == "ro"))
    } else if let Some(source) = &spec.local {
        let is_there = HostPathVolumeSource { path: source.path.clone(), type_: Some("Directory".into()) };
        (host_path::make(volume, &is_there)?, true)
    } else {
        let what = "unsupported PersistentVolume source; this node supports the StorageClass \"local\", hostPath, local and \
             nfs";
        return Err(invalid(what));
    };
    let group = group.filter(|_| is_given && !read_only);
    if group.is_none() && mount_options.is_empty() {
        return Ok(PreparedVolume { path, read_only });
    }
    let own = directories::path(home, PLUGIN, volume)?;
    if !own.exists() {
        if let Some(group) = group {
            ownership::change_group(&path, group).map_err(|error| directories::io(volume, &path, error))?;
        }
        directories::dir(home, PLUGIN, volume)?;
    }
    if mount_options.is_empty() {
        return Ok(PreparedVolume { path, read_only });
    }
    let (flags, words) = mount_options::split(mount_options);
    if let Some(word) = words.first() {
        let known = "ro, noexec, nosuid, nodev, noatime, nodiratime, relatime";
        return Err(invalid(&format!("mount option {word:?} is not supported for a node directory; use {known}")));
    }
    directories::bind(&path, &own, flags).map_err(|error| directories::io(volume, &own, error))?;
    Ok(PreparedVolume { path: own, read_only: read_only || flags.contains(MsFlags::MS_RDONLY) })
}

/// Where the files of a pod's volume are on this machine. `None` for a device, a disk that is not mounted yet, and
/// volumes of other machines.
pub fn files(volume: &str, spec: &PersistentVolumeSpec, (home, dir): (&Path, &Path)) -> Option<PathBuf> {
    if spec.volume_mode.as_deref() == Some("Block") {
        return None;
    }
    if let Some((_, name)) = persistent_volumes::local(spec) {
        return own(dir, name);
    }
    match &spec.local {
        Some(source) if is_disk(&source.path) => {
            let mount = directories::path(home, DISK_PLUGIN, volume).ok()?;
            directories::is_mount(&mount).ok()?.then_some(mount)
        }
        Some(source) => Some(source.path.clone().into()),
        None => Some(spec.host_path.as_ref()?.path.clone().into()),
    }
}

fn is_disk(path: &str) -> bool {
    fs::metadata(path).is_ok_and(|found| found.file_type().is_block_device())
}

/// The directory of a local volume; `None` if the name would lead out of `dir`.
pub fn own(dir: &Path, name: &str) -> Option<PathBuf> {
    let is_name = !name.is_empty() && !name.starts_with('.') && !name.contains(['/', '\0']);
    is_name.then(|| dir.join(name))
}
