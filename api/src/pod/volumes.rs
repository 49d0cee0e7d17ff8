//! Which of a pod's volumes its containers use. As in the kubelet, a node prepares no others.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::ephemeral_containers::as_container;

/// Returns whether any container of the pod mounts the volume, has it as a device, or reads a variable from it.
pub fn is_used(pod: &Pod, volume: &str) -> bool {
    let Some(spec) = &pod.spec else { return false };

    spec.containers.iter().chain(spec.init_containers.iter().flatten()).any(|container| uses(container, volume))
        || spec.ephemeral_containers.iter().flatten().any(|container| uses(&as_container(container), volume))
}

/// Returns the names of the volumes that the pod's containers use.
pub fn used_names(pod: &Pod) -> impl Iterator<Item = &str> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.map(|volume| volume.name.as_str()).filter(|name| is_used(pod, name))
}

/// Returns a copy of the pod that has only the volumes that its containers use.
pub fn without_unused(pod: &Pod) -> Pod {
    let mut copy = pod.clone();
    if let Some(volumes) = copy.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
        volumes.retain(|volume| is_used(pod, &volume.name));
    }
    copy
}

fn uses(container: &Container, volume: &str) -> bool {
    let mut files = container.env.iter().flatten().filter_map(|it| it.value_from.as_ref()?.file_key_ref.as_ref());

    container.volume_mounts.iter().flatten().any(|mount| mount.name == volume)
        || container.volume_devices.iter().flatten().any(|device| device.name == volume)
        || files.any(|file| file.volume_name == volume)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::FromJson;

    #[test]
    fn every_reference_from_every_kind_of_container_is_a_use() {
        let file = json!({"fileKeyRef": {"volumeName": "used", "path": "env", "key": "A"}});
        let containers = [
            json!({"name": "c", "volumeMounts": [{"name": "used", "mountPath": "/v"}]}),
            json!({"name": "c", "volumeDevices": [{"name": "used", "devicePath": "/v"}]}),
            json!({"name": "c", "env": [{"name": "A", "valueFrom": file}]}),
        ];

        for list in ["containers", "initContainers", "ephemeralContainers"] {
            for container in &containers {
                let mut spec = json!({"containers": [], "volumes": [{"name": "unused"}, {"name": "used"}]});
                spec[list] = json!([container]);
                let pod = Pod::from_value(&json!({"spec": spec})).unwrap();

                assert_eq!(Vec::from_iter(used_names(&pod)), ["used"], "{list}: {container}");
                assert_eq!(json!(without_unused(&pod))["spec"]["volumes"], json!([{"name": "used"}]));
            }
        }
    }
}
