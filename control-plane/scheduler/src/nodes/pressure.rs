//! The taints of a node that is short of memory, disk space or process IDs.
//!
//! They have the effect `NoSchedule`, as clients expect. But a pod is better off on such a node than on none, so they
//! only rank the node last.

use copepod_api::k8s_openapi::api::core::v1::{Node, Taint};

const PRESSURE_TAINTS: [&str; 3] =
    ["node.kubernetes.io/memory-pressure", "node.kubernetes.io/disk-pressure", "node.kubernetes.io/pid-pressure"];

/// An agent that admits pods under pressure sets this annotation to its `kubeletVersion`. The value no longer matches
/// after a rollback to an agent that does not.
const ADMITS_UNDER_PRESSURE: &str = "copepod.io/admits-under-pressure";

/// Removes the pressure taints from the taints of a node, and returns them.
///
/// They stay if the node's agent would reject the pod, because its controller would replace it in a tight loop.
pub fn take_pressure_taints(node: &Node, taints: &mut Vec<Taint>) -> Vec<Taint> {
    if rejects_under_pressure(node) {
        return Vec::new();
    }

    taints.extract_if(.., |taint| taint.effect == "NoSchedule" && PRESSURE_TAINTS.contains(&&*taint.key)).collect()
}

/// Returns whether the node runs an agent of version 0.3.0 or earlier.
fn rejects_under_pressure(node: &Node) -> bool {
    let Some(info) = node.status.as_ref().and_then(|status| status.node_info.as_ref()) else { return false };
    let admitting_version = node.metadata.annotations.as_ref().and_then(|all| all.get(ADMITS_UNDER_PRESSURE));

    info.kubelet_version.contains("+copepod.") && admitting_version != Some(&info.kubelet_version)
}
