//! Pods that are replaced before they are deleted.
//!
//! An eviction deletes a pod first, and its set then replaces it. Where that is too much (one replica, a budget without
//! room), a pod can be marked instead. Its set starts another one, waits until that one is available, and only then
//! deletes the marked one, as a rolling update with surge would. `copepod drain --surge` marks the pods of a node. The
//! mark is an annotation, so any client can set it, and removing it before the end keeps the pod.
//!
//! The node lifecycle controller marks the pods of a failed node in the same way, as they may come back.

use std::sync::Arc;

use copepod_api::Object;

use crate::pods;

/// The marked pods that may be deleted: all but as many as the others fall short. Pods that do not serve go first, and
/// at once unless that is because of their node.
pub fn deletable<'a>(marked: &[&'a Arc<Object>], others_available: usize, wanted: usize) -> Vec<&'a Arc<Object>> {
    let missing = wanted.saturating_sub(others_available);
    let (serving, idle): (Vec<&Arc<Object>>, Vec<&Arc<Object>>) = marked.iter().partition(|pod| pods::is_ready(pod));
    let (lost, broken): (Vec<_>, Vec<_>) = idle.into_iter().partition(|pod| pod.meta.is_replaced_for_failed_node());
    broken.into_iter().chain(serving.into_iter().chain(lost).skip(missing)).collect()
}
