//! Prevents EndpointSlices from adding endpoints of terminating pods.
//!
//! A terminating pod is stopped when no slice offers it and every node knows that
//! (`control-plane/nodes/src/deltas/termination.rs`). A slice that was computed before the deletion and is written
//! after the pod was stopped would lead requests to nobody. So each pod that a slice newly offers must be unchanged
//! since the slice was computed. Otherwise the write is rejected, and the controller computes the slice again.

use std::collections::BTreeSet;

use copepod_api::{Status, resource};
use serde_json::Value;

use crate::{
    json::{at, find_text, list_at},
    write_txn::WriteTxn,
};

/// Slices of users and other controllers are not checked.
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "endpointslice-controller.k8s.io";

/// A pod that an endpoint refers to.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Offered<'v> {
    uid: &'v str,
    namespace: &'v str,
    name: &'v str,
}

fn offered(slice: &Value) -> impl Iterator<Item = Offered<'_>> {
    let says = |endpoint: &Value, condition: &str| at(endpoint, condition).as_bool();
    let is_offered = move |endpoint: &&Value| {
        says(endpoint, "conditions.ready") != Some(false) && says(endpoint, "conditions.terminating") != Some(true)
    };
    list_at(slice, "endpoints").iter().filter(is_offered).filter_map(|endpoint| {
        Some(Offered {
            uid: find_text(endpoint, "targetRef.uid")?,
            namespace: find_text(endpoint, "targetRef.namespace")?,
            name: find_text(endpoint, "targetRef.name")?,
        })
    })
}

/// Rejects a slice that newly offers a pod which is terminating or gone. Otherwise makes the transaction depend on
/// these pods.
pub(super) fn check(txn: &mut WriteTxn<'_>, slice: &Value, before: Option<&Value>) -> Result<(), Status> {
    if at(slice, "metadata.labels")[MANAGED_BY] != MANAGER {
        return Ok(());
    }
    let known: BTreeSet<Offered<'_>> = before.into_iter().flat_map(offered).collect();
    for pod in offered(slice).filter(|pod| !known.contains(pod)) {
        let live = txn.get(&resource::PODS, pod.namespace, pod.name).cloned();
        match live.filter(|live| live.meta.uid == pod.uid && !live.meta.is_terminating()) {
            Some(live) => txn.require_unchanged(&live),
            None => return Err(Status::changed_meanwhile(&resource::PODS, pod.name)),
        }
    }
    Ok(())
}
