//! Removes the operations that a new leader cannot trust.
//!
//! A leader of version 0.3.0 lets a tenant with a wildcard Role create and edit operations. A mark on a PV proves
//! nothing, because the spec may have been edited since, and even a failed adoption authorizes its repetition. So while
//! such a leader is possible, a new leader deletes all operations first. The upkeep then takes over their marks, as it
//! does those of version 0.3.0.

use copepod_api::{
    ClusterLevel, DeleteOptions, Key, Object, Patch, Request, RequestAction, volume_operations::VOLUME_OPERATIONS,
};
use copepod_store::View;
use serde_json::json;

use crate::requests::request;

/// Lists the operations in a leader's first view that have to be removed before its first step.
pub fn untrusted(view: &View) -> Vec<Key> {
    if view.level() >= ClusterLevel::FOUR {
        return Vec::new();
    }
    view.objects(&VOLUME_OPERATIONS, None).map(|operation| operation.key.clone()).collect()
}

/// Returns the transaction that removes an operation, even if it has finalizers.
pub fn removal(operation: &Object) -> Vec<Request> {
    let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    let mut requests = vec![request(operation.key.clone(), RequestAction::Patch { patch })];
    if !operation.meta.is_terminating() {
        requests.push(request(operation.key.clone(), RequestAction::Delete { options: DeleteOptions::default() }));
    }
    requests
}
