//! What containers from Compose files expect of Docker, and takes the files of their image: users and groups by name, and volumes
//! that begin with the image's content. And that the service's name is an address of the container.

pub mod copies;
pub mod populated;
pub mod tracked_files;

use std::path::Path;

use copepod_api::compose::{ALL_PORTS_ANNOTATION, GROUPS_ANNOTATION_PREFIX, NAMES_ANNOTATION, USER_ANNOTATION_PREFIX};
use copepod_assignments::NodeView;
use copepod_interfaces::ContainerImageConfig;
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

/// Passes on the names of a container's user and groups. `rootfs` is empty with a runtime that mounts images itself.
pub fn set_user(
    pod: &Pod,
    container: &Container,
    image: &mut ContainerImageConfig,
    rootfs: &Path,
) -> Result<(), String> {
    let Some(annotations) = &pod.metadata.annotations else { return Ok(()) };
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
    Ok(())
}
