//! The NVIDIA GPUs of Compose services.
//!
//! Docker grants access to a GPU, whereas a device plugin allocates it to one container. A service's template always
//! requests the plugin's resource. In a cluster without that plugin, its pods request `SHARED_GPU` instead. Nodes offer
//! that resource in abundance if they have a CDI file for their GPUs, so it selects a node and reserves nothing.

use crate::Object;

/// The resource of NVIDIA's device plugin, and the kind of its CDI devices.
pub const NVIDIA_GPU: &str = "nvidia.com/gpu";

/// The resource that gives a container access to the GPUs of its node.
pub const SHARED_GPU: &str = "copepod.io/shared-gpu";

/// The name of NVIDIA's runtime in Docker, and of its usual RuntimeClass.
pub const NVIDIA_RUNTIME: &str = "nvidia";

/// Followed by the name of a container: the indexes or UUIDs of its shared GPUs, with commas, or `VISIBLE_DEVICES`.
/// The default is `ALL_GPUS`.
pub const GPUS_ANNOTATION_PREFIX: &str = "gpus.compose.copepod.io/";

pub const ALL_GPUS: &str = "all";

/// The variable that selects GPUs in NVIDIA's runtime. As the annotation's value, it means that variable's value.
pub const VISIBLE_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";

/// Returns the GPU resource that new pods of services request in a cluster with these nodes.
pub fn gpu_resource<'a>(mut nodes: impl Iterator<Item = &'a Object>) -> &'static str {
    let has_plugin = |node: &Object| node.value()["status"]["capacity"][NVIDIA_GPU].as_str().is_some_and(|n| n != "0");
    if nodes.any(has_plugin) { NVIDIA_GPU } else { SHARED_GPU }
}
