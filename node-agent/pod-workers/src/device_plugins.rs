//! Connects the device manager with the agent:  its journal, and containers.

use std::{collections::BTreeMap, fs, io, sync::Arc};

use copepod_api::{
    CollectMap,
    compose::gpus::{ALL_GPUS, GPUS_ANNOTATION_PREFIX, NVIDIA_GPU, SHARED_GPU, VISIBLE_DEVICES},
};
use copepod_assignments::Journal;
use copepod_devices::{ContainerDeviceRequest, DeviceCheckpointStore, DeviceManager, DeviceRunOptions};
use copepod_pods::{qos::amount, spec};
use k8s_openapi::api::core::v1::{Container, Pod};

/// The prefix of keys in the journal.
const KEYS: &str = "devices/";

pub struct DeviceCheckpoint(pub Arc<Journal>);

impl DeviceCheckpointStore for DeviceCheckpoint {
    fn all(&self) -> Vec<(String, Vec<u8>)> {
        let value = |key: String| {
            let value = self.0.get(&format!("{KEYS}{key}")).inspect_err(|error| {
                tracing::warn!(key, %error, "failed to read the device allocation checkpoint");
            });
            Some((key, value.ok()??))
        };
        self.0.keys(KEYS).into_iter().filter_map(value).collect()
    }

    fn put(&self, key: &str, value: Option<&[u8]>) -> io::Result<()> {
        self.0.write(&[(&format!("{KEYS}{key}"), value)])
    }
}

/// Allocates the devices of a container.
pub async fn allocate(devices: &DeviceManager, pod: &Pod, wanted: &Container) -> Result<DeviceRunOptions, String> {
    let limits = wanted.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    // Resources without a domain are the node's own.
    let limits = limits.into_iter().flatten().filter(|(name, _)| name.contains('/'));
    let number = |name: &str| usize::try_from(amount(wanted.resources.as_ref(), true, name)?.value()).ok();
    let amounts: BTreeMap<String, usize> =
        limits.filter_map(|(name, _)| Some((name.clone(), number(name)?))).collect_map();
    if amounts.is_empty() {
        return Ok(DeviceRunOptions::default());
    }
    // A pod that specifies its node would otherwise get GPUs that the plugin has allocated to others.
    if amounts.get(SHARED_GPU).is_some_and(|amount| *amount > 0) && devices.has_plugin(NVIDIA_GPU) {
        return Err(
            "this node's GPUs are allocated by a device plugin, and cannot be shared; replace this pod".to_owned()
        );
    }

    let is_first = |first: &Container| first.name == wanted.name && !spec::is_sidecar(first);
    let asked = ContainerDeviceRequest {
        pod: pod.metadata.uid.as_deref().unwrap_or_default(),
        container: &wanted.name,
        is_first: spec::init_containers(pod).iter().any(is_first),
        amounts: &amounts,
    };
    let given = devices.allocate(asked).await?;
    // containerd makes what is missing, and plugins count on that.
    for source in given.mounts.iter().map(|mount| &mount.source).filter(|source| !source.exists()) {
        fs::create_dir_all(source).map_err(|error| format!("a device plugin's mount {}: {error}", source.display()))?;
    }
    Ok(given)
}

/// Returns the CDI devices of a container that shares the node's GPUs. `visible` is its variable `VISIBLE_DEVICES`.
pub fn shared_gpus(pod: &Pod, wanted: &Container, visible: Option<&str>) -> Vec<String> {
    if amount(wanted.resources.as_ref(), true, SHARED_GPU).is_none_or(|amount| amount.value() == 0) {
        return Vec::new();
    }

    let key = format!("{GPUS_ANNOTATION_PREFIX}{}", wanted.name);
    let selection = match pod.metadata.annotations.as_ref().and_then(|all| all.get(&key)).map(String::as_str) {
        Some(VISIBLE_DEVICES) => visible,
        selection => selection,
    };
    let ids = selection.unwrap_or(ALL_GPUS).split(',').map(str::trim);
    ids.filter(|id| !["", "none", "void"].contains(id)).map(|id| format!("{NVIDIA_GPU}={id}")).collect()
}

/// Refuses a container that would run without the GPU that it was granted. A privileged one has all devices anyway.
pub fn check_gpu(given: &DeviceRunOptions, wanted: &Container) -> Result<(), String> {
    if !given.needs_nvidia_runtime() || crate::container::is_privileged(wanted) {
        return Ok(());
    }
    Err("NVIDIA's device plugin has granted a GPU only by NVIDIA_VISIBLE_DEVICES, which gives the container no device; \
         run the plugin privileged, with DEVICE_LIST_STRATEGY=cdi-cri and NVIDIA_DRIVER_ROOT=/ (Helm: \
         securityContext.privileged, deviceListStrategy, nvidiaDriverRoot), and then delete this pod"
        .to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_annotation_selects_gpus_only_for_a_container_with_the_resource() {
        for (resource, selection, visible, expected) in [
            (SHARED_GPU, None, Some("1"), "nvidia.com/gpu=all"),
            (SHARED_GPU, Some("0,GPU-a"), None, "nvidia.com/gpu=0 nvidia.com/gpu=GPU-a"),
            (SHARED_GPU, Some(VISIBLE_DEVICES), Some("1"), "nvidia.com/gpu=1"),
            (SHARED_GPU, Some(VISIBLE_DEVICES), Some("void"), ""),
            (SHARED_GPU, Some(VISIBLE_DEVICES), None, "nvidia.com/gpu=all"),
            (NVIDIA_GPU, Some("all"), None, ""),
        ] {
            let annotations = selection.map(|ids| json!({format!("{GPUS_ANNOTATION_PREFIX}llm"): ids}));
            let pod = serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
            let container = json!({"name": "llm", "resources": {"limits": {resource: "1"}}});

            let devices = shared_gpus(&pod, &serde_json::from_value(container).unwrap(), visible);
            assert_eq!(devices.join(" "), expected, "{selection:?} {visible:?}");
        }
    }
}
