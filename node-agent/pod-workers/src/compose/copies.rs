//! Gives a container of a Compose service its read-only copies as plain files, with owners that it can work with.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use copepod_api::compose::copies::{COPY_ANNOTATION_PREFIX, CopyLayout};
use copepod_base::task;
use copepod_host::NodeInfo;
use copepod_interfaces::{ContainerImageConfig, ContainerSpec, Mount};
use copepod_volumes::{PlainCopy, PreparedVolumes, create_mount_point};
use k8s_openapi::api::core::v1::{Pod, VolumeMount};
use nix::{
    fcntl::{OFlag, OpenHow, ResolveFlag, openat2},
    sys::stat::fstat,
};

/// Points the mounts of a container to plain copies. `first_id` is the machine's ID for the container's root.
pub async fn replace_mounts(
    node: &NodeInfo,
    pod: &Pod,
    image: &ContainerImageConfig,
    volumes: &PreparedVolumes,
    first_id: u32,
    container: &mut ContainerSpec,
) -> Result<(), String> {
    let copies = mounted_copies(node, pod, volumes, container)?;
    if copies.is_empty() {
        return Ok(());
    }

    let reader = reader(container, image, first_id);
    let mut mounts = container.mounts.clone();
    let prepared = task::blocking("plain copies", move || {
        for copy in copies {
            copy.prepare(reader, &mut mounts)
                .map_err(|error| io::Error::other(format!("{}: {error}", copy.mount.mount_path)))?;
        }
        io::Result::Ok(mounts)
    });

    let prepared = prepared.await.unwrap_or_else(|error| Err(error.into()));
    container.mounts = prepared.map_err(|error| format!("failed to prepare a read-only copy: {error}"))?;
    Ok(())
}

struct MountedCopy {
    mount: VolumeMount,
    layout: CopyLayout,
    /// The directory of the volume.
    source: PathBuf,
    /// Where its plain files go, or `None` for a PVC, which has plain files already.
    directory: Option<PathBuf>,
}

impl MountedCopy {
    fn prepare(&self, reader: Option<(u32, u32)>, mounts: &mut [Mount]) -> io::Result<()> {
        let target = Path::new("/").join(&self.mount.mount_path);
        if let Some(directory) = &self.directory {
            PlainCopy { source: &self.source, layout: &self.layout, reader }.write(directory)?;
            let source = self.mount_source(directory)?;
            if let Some(mount) = mounts.iter_mut().find(|mount| mount.target == target) {
                mount.source = source;
                mount.read_only = true;
            }
        }
        if self.mount.sub_path.is_some() {
            return Ok(());
        }

        // The runtime cannot create a mount point in a read-only mount.
        for inner in mounts.iter().filter(|inner| inner.target != target) {
            if let Ok(below) = inner.target.strip_prefix(&target) {
                create_mount_point(self.directory.as_ref().unwrap_or(&self.source), below, inner.source.is_dir())?;
            }
        }
        Ok(())
    }

    /// Returns the copy or its single file. The runtime would follow a symlink to any path of the machine.
    fn mount_source(&self, directory: &Path) -> io::Result<PathBuf> {
        let Some(name) = &self.mount.sub_path else { return Ok(directory.to_owned()) };
        let file = directory.join(name);
        if name.contains('/') || !file.symlink_metadata()?.is_file() {
            return Err(io::Error::other(format!("subPath {name:?} must be a regular file at the top of the volume")));
        }
        Ok(file)
    }
}

/// Returns the container's copies. Only the first mount of a projected volume gets one, which limits their memory.
fn mounted_copies(
    node: &NodeInfo,
    pod: &Pod,
    volumes: &PreparedVolumes,
    container: &ContainerSpec,
) -> Result<Vec<MountedCopy>, String> {
    let (Some(annotations), Some(spec)) = (&pod.metadata.annotations, &pod.spec) else { return Ok(Vec::new()) };

    let mut copies = Vec::new();
    for volume in spec.volumes.iter().flatten() {
        let key = format!("{COPY_ANNOTATION_PREFIX}{}", volume.name);
        let (Some(text), Some(prepared)) = (annotations.get(&key), volumes.get(&volume.name)) else { continue };
        let layout: CopyLayout =
            serde_json::from_str(text).map_err(|error| format!("the annotation {key} is invalid: {error}"))?;

        let directory = if volume.projected.is_some() {
            Some(node.pod_memory(&container.pod.uid).join("plain-copies").join(&volume.name))
        } else if volume.persistent_volume_claim.is_some() && !prepared.read_only {
            None
        } else {
            continue;
        };

        let mounts = spec
            .containers
            .iter()
            .flat_map(|owner| owner.volume_mounts.iter().flatten().map(move |mount| (&owner.name, mount)))
            .filter(|(_, mount)| mount.name == volume.name && mount.sub_path_expr.is_none())
            .take(if directory.is_some() { 1 } else { usize::MAX });
        copies.extend(mounts.filter(|(owner, _)| **owner == container.name).map(|(_, mount)| MountedCopy {
            mount: mount.clone(),
            layout: layout.clone(),
            source: prepared.path.clone(),
            directory: directory.clone(),
        }));
    }
    Ok(copies)
}

/// Returns the UID and GID that need to read private files, if they are known.
fn reader(container: &ContainerSpec, image: &ContainerImageConfig, first_id: u32) -> Option<(u32, u32)> {
    // A CRI runtime resolves names itself, and does not show the image's files.
    if let Some(asked) = &container.user_asked {
        let uid: u32 = asked.user.as_deref().unwrap_or(&image.user).split(':').next()?.parse().ok()?;
        return (uid != 0).then_some((uid, asked.group.unwrap_or(0)));
    }

    let capabilities = &container.capabilities;
    let reads_everything = !overrides_modes(&capabilities.drop) || overrides_modes(&capabilities.add);
    if container.user.uid != 0 || !reads_everything {
        return Some((container.user.uid, container.user.gid));
    }

    // An entrypoint that starts as root usually switches to the owner of the image's data directory.
    let root = File::open(&container.rootfs).ok()?;
    container.mounts.iter().filter(|mount| !mount.read_only).find_map(|mount| {
        let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
        let nearest = mount.target.ancestors().find_map(|path| openat2(&root, path, how).ok())?;
        let found = fstat(&nearest).ok()?;
        let uid = found.st_uid.checked_sub(first_id).filter(|uid| *uid != 0)?;
        Some((uid, found.st_gid.saturating_sub(first_id)))
    })
}

/// Returns whether a list of capabilities has the one with which root reads the files of other users.
fn overrides_modes(capabilities: &[String]) -> bool {
    capabilities.iter().any(|name| name == "ALL" || name == "DAC_OVERRIDE")
}
