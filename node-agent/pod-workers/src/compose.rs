//! What containers from Compose files expect of Docker, and takes the files of their image: users and groups by name, and volumes
//! that begin with the image's content. And that the service's name is an address of the container.

pub mod copies;
pub mod tracked_files;

use std::path::Path;

use copepod_api::compose::{
    ALL_PORTS_ANNOTATION, GROUPS_ANNOTATION_PREFIX, NAMES_ANNOTATION, POPULATE_ANNOTATION, USER_ANNOTATION_PREFIX,
};
use copepod_assignments::NodeView;
use copepod_base::task;
use copepod_host::NodeInfo;
use copepod_interfaces::ContainerImageConfig;
use copepod_volumes::{PopulateOptions, PreparedVolumes};
use k8s_openapi::api::core::v1::{Container, Pod};

/// The names of a pod's Compose service. In the pod itself they resolve to its own address: programs listen on their
/// service's name, and nobody can listen on a cluster IP.
pub fn own_names(pod: &Pod, view: &NodeView) -> Vec<String> {
    let has_label = |(key, value)| pod.metadata.labels.as_ref().is_some_and(|labels| labels.get(key) == Some(value));
    let services = view.services_for(pod.metadata.namespace.as_deref().unwrap_or_default());
    let mut names = Vec::new();
    for service in services.iter().filter(|service| service.metadata.namespace == pod.metadata.namespace) {
        let annotation = |key: &str| service.metadata.annotations.as_ref()?.get(key);
        let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        if annotation(ALL_PORTS_ANNOTATION).is_some() && selector.is_some_and(|all| all.iter().all(has_label)) {
            names.extend(service.metadata.name.clone());
            let written = annotation(NAMES_ANNOTATION).into_iter().flat_map(|names| names.split(','));
            names.extend(written.filter(|name| name.bytes().all(|byte| byte.is_ascii_graphic())).map(str::to_owned));
        }
    }
    names
}

/// `rootfs` is empty with a runtime that mounts images itself. `first_id` is the machine's id for the container's root.
pub async fn prepare(
    node: &NodeInfo,
    (pod, container): (&Pod, &Container),
    (image, rootfs): (&mut ContainerImageConfig, &Path),
    volumes: &PreparedVolumes,
    first_id: u32,
) -> Result<(), String> {
    let (Some(annotations), Some(spec)) = (&pod.metadata.annotations, &pod.spec) else { return Ok(()) };
    let has_files = !rootfs.as_os_str().is_empty();
    match annotations.get(&format!("{USER_ANNOTATION_PREFIX}{}", container.name)) {
        Some(user) if has_files => image.user = user.clone(),
        Some(user) => {
            return Err(format!("this node's runtime cannot resolve the user name {user:?}; use a numeric UID"));
        }
        None => (),
    }
    match annotations.get(&format!("{GROUPS_ANNOTATION_PREFIX}{}", container.name)) {
        Some(groups) if has_files => image.groups = groups.split(',').map(str::to_owned).collect(),
        Some(groups) => {
            return Err(format!("this node's runtime cannot resolve the groups {groups:?}; use numeric GIDs"));
        }
        None => (),
    }
    let Some(names) = annotations.get(POPULATE_ANNOTATION).filter(|_| has_files) else { return Ok(()) };
    let has_group = spec.security_context.as_ref().is_some_and(|context| context.fs_group.is_some());
    let options = PopulateOptions { keeps_root: has_group, is_private: false, first_id };
    for mount in container.volume_mounts.iter().flatten() {
        let is_named = names.split(',').any(|name| name == mount.name) && mount.sub_path.is_none();
        // The agent writes as root, and so only to directories that it has made for pods.
        let Some(source) = spec.volumes.iter().flatten().find(|it| is_named && it.name == mount.name) else { continue };
        let is_local = |path: &Path| source.host_path.is_none() && path.starts_with(node.storage_dir());
        let volume =
            volumes.get(&mount.name).filter(|it| !it.read_only && (source.empty_dir.is_some() || is_local(&it.path)));
        let Some(volume) = volume else { continue };
        let (volume, rootfs, path) = (volume.path.clone(), rootfs.to_owned(), mount.mount_path.clone());
        let filled =
            task::blocking("volume population", move || copepod_volumes::populate(&volume, &rootfs, &path, options));
        let filled = filled.await.unwrap_or_else(|error| Err(error.into()));
        filled.map_err(|error| format!("failed to populate volume {} from the image: {error}", mount.name))?;
    }
    Ok(())
}
