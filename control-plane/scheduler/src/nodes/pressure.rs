//! The taints of a node that is short of memory, disk space or process IDs.
//!
//! They have the effect `NoSchedule`, as clients expect. But a pod is better off on such a node than on none, so they
//! only rank the node last.

use copepod_api::k8s_openapi::api::core::v1::Taint;

const PRESSURE_TAINTS: [&str; 3] =
    ["node.kubernetes.io/memory-pressure", "node.kubernetes.io/disk-pressure", "node.kubernetes.io/pid-pressure"];

/// Removes the pressure taints from the taints of a node, and returns them.
pub fn take_pressure_taints(taints: &mut Vec<Taint>) -> Vec<Taint> {
    taints.extract_if(.., |taint| taint.effect == "NoSchedule" && PRESSURE_TAINTS.contains(&&*taint.key)).collect()
}
