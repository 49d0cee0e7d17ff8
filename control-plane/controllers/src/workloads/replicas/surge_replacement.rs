//! Pods that are replaced before they are deleted.
//!
//! A set starts a replacement for a marked pod, and the marked pod is deleted when that is available, as in a rolling
//! update with surge. Drains and rebalancing mark the pods that they move (`pod_moves.rs`). The node lifecycle controller
//! marks the pods of a failed node, because they may come back. Removing the mark before the end keeps the pod.

use std::sync::Arc;

use copepod_api::{Object, drain};
use copepod_store::View;

use crate::{pods, workloads::pod_moves};

/// Whether the pod has a mark that makes its set start a replacement beside it.
pub fn starts_first(view: &View, pod: &Object) -> bool {
    pod.meta.is_replaced_for_failed_node()
        || (pod_moves::is_moving(view, pod) || pod_moves::is_rebalancing(pod))
            && pod_moves::surge_limit(view, pod).is_ok()
}

/// Whether a drain or rebalancing has marked the pod, and will evict it within its disruption budget. The set deletes
/// other marked pods itself.
pub fn is_evicted_by_move(view: &View, pod: &Object) -> bool {
    pod_moves::is_rebalancing(pod)
        || pod_moves::is_marked(pod)
            && pod_moves::node_of(view, pod).is_some_and(|node| drain::is_in_progress(&node.meta))
}

/// The marked pods that may be deleted: all but as many as the others fall short. Pods that do not serve go first, and
/// at once unless that is because of their node.
pub fn deletable<'a>(marked: &[&'a Arc<Object>], others_available: usize, wanted: usize) -> Vec<&'a Arc<Object>> {
    let missing = wanted.saturating_sub(others_available);
    let (serving, idle): (Vec<&Arc<Object>>, Vec<&Arc<Object>>) = marked.iter().partition(|pod| pods::is_ready(pod));
    let (lost, broken): (Vec<_>, Vec<_>) = idle.into_iter().partition(|pod| pod.meta.is_replaced_for_failed_node());
    broken.into_iter().chain(serving.into_iter().chain(lost).skip(missing)).collect()
}
