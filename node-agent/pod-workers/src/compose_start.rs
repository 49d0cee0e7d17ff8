//! What each start of a Compose service's container gets: empty tmpfs mounts, `/.dockerenv` and an init process.

use std::{fs::File, io::ErrorKind, path::Path};

use copepod_api::compose::{SERVICE_LABEL, lifecycle::INIT_ANNOTATION};
use copepod_base::task;
use copepod_interfaces::ContainerImageConfig;
use copepod_volumes::{ContainerTmpfs, PreparedVolumes};
use k8s_openapi::api::core::v1::{Container, Pod};

/// Replaces the container's tmpfs mounts with empty ones.
pub async fn renew_tmpfs(pod: &Pod, container: &Container, volumes: &PreparedVolumes) -> Result<(), String> {
    for mount in container.volume_mounts.iter().flatten() {
        let tmpfs = ContainerTmpfs::of(pod, &mount.name).map_err(|error| error.to_string())?;
        let Some((tmpfs, volume)) = tmpfs.zip(volumes.get(&mount.name)) else { continue };

        let path = volume.path.clone();
        let renewed = task::blocking("tmpfs", move || tmpfs.renew(&path)).await;
        let renewed = renewed.unwrap_or_else(|error| Err(error.into()));
        renewed.map_err(|error| format!("failed to mount a tmpfs at {}: {error}", mount.mount_path))?;
    }
    Ok(())
}

/// Creates the file by which programs detect that they run in a container. `rootfs` is empty with a CRI runtime.
pub fn create_dockerenv(pod: &Pod, rootfs: &Path) {
    let is_service = pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVICE_LABEL));
    if !is_service || rootfs.as_os_str().is_empty() {
        return;
    }

    // `create_new` follows no symbolic link of the image. A full disk must not keep the container from starting.
    if let Err(error) = File::create_new(rootfs.join(".dockerenv"))
        && error.kind() != ErrorKind::AlreadyExists
    {
        tracing::warn!(%error, "failed to create /.dockerenv");
    }
}

pub fn wants_init(pod: &Pod, container: &str) -> bool {
    let names = pod.metadata.annotations.as_ref().and_then(|all| all.get(INIT_ANNOTATION));
    names.is_some_and(|names| names.split(',').any(|name| name == container))
}

/// Returns a warning if the container asks for an init process, and runs on a CRI runtime.
pub fn missing_init(pod: &Pod, container: &str, image: &ContainerImageConfig) -> Option<&'static str> {
    (wants_init(pod, container) && image.manifest.is_empty())
        .then_some("This node's runtime ignores `init: true`; add an init process such as tini to the image")
}
