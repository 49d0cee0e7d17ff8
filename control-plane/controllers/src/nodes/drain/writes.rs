//! The writes to pods that a drain makes.

use copepod_api::{
    DeleteOptions, Object, Request, RequestAction, User, drain::DrainRequest, k8s_openapi::api::core::v1::Pod,
    object::metadata::REPLACE_ANNOTATION,
};
use copepod_store::View;
use serde_json::json;

use crate::{
    requests,
    workloads::pod_moves::{self, MOVE_MARK},
};

pub fn user() -> User {
    User::system("system:controller:drain-controller")
}

/// Sets or removes the mark of a pod that is being moved.
pub fn set_mark(pod: &Object, is_marked: bool) -> Request {
    let patch = json!({"metadata": {"annotations": {REPLACE_ANNOTATION: is_marked.then_some(MOVE_MARK)}}});
    // Webhooks for pods, which the drain may be moving too, do not see a write to the status.
    requests::patch_status(&user(), pod, patch)
}

/// Ends the moves of a node's pods. A terminating pod keeps its mark, which delays its replacement until it has exited.
/// Rebalancing ends its own moves.
pub fn remove_marks(view: &View, node: &Object) -> Vec<Request> {
    let marked = view.pods_on(node.key.name()).filter(|pod| pod_moves::is_marked(pod) && !pod.meta.is_terminating());
    marked.filter(|pod| !pod_moves::is_rebalancing(pod)).map(|pod| set_mark(pod, false)).collect()
}

/// Evicts a pod, or deletes it if the request asks to ignore disruption budgets.
pub fn evict(pod: &Object, request: &DrainRequest) -> Request {
    let grace_period_seconds = request.grace_period_seconds.map(i64::from);
    if request.disable_eviction {
        return requests::delete(&user(), pod, DeleteOptions { grace_period_seconds, ..DeleteOptions::default() });
    }

    let namespace = pod.key.namespace();
    let name = pod.key.name();
    let object = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"namespace": namespace, "name": name},
        "deleteOptions": {"preconditions": {"uid": pod.meta.uid}, "gracePeriodSeconds": grace_period_seconds},
    });
    Request::of::<Pod>(&user(), namespace, name, "eviction", RequestAction::Create { object })
}
