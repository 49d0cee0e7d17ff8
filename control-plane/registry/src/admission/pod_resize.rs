//! PodResizeValidator: rejects a resize that could never fit on the pod's node.

use copepod_api::{
    FromJson, Status, StatusResult,
    pod::resource_requests::ResourceAmounts,
    resource::{NODES, PODS},
    resource_quota::resource_list_from_json,
};
use k8s_openapi::api::core::v1::PodSpec;
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{at, find_text},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, pod: &Value) -> StatusResult<()> {
    let is_resize = &*write.request.target.subresource == "resize" && write.is_of(&PODS);
    if !is_resize || write.old.is_none_or(|old| old["spec"] == pod["spec"]) {
        return Ok(());
    }
    let Some(name) = find_text(pod, "spec.nodeName") else { return Ok(()) };
    let node = txn.get(&NODES, "", name).ok_or_else(|| write.forbidden(pod, format!("node {name:?} not found")))?;
    let allocatable = resource_list_from_json(at(node.value(), "status.allocatable"));
    let allocatable = ResourceAmounts::of_quantities(allocatable.iter().map(|(name, amount)| (name, *amount)));
    let requested = ResourceAmounts::of_pod(&PodSpec::from_value(&pod["spec"]).map_err(Status::internal)?);
    let exceeded = |name| {
        let (requested, allocatable) = (requested.of(name), allocatable.of(name));
        (requested > allocatable).then(|| format!("{name}, requested: {requested}, allocatable: {allocatable}"))
    };
    let exceeded: Vec<String> = ["cpu", "memory"].into_iter().filter_map(exceeded).collect();
    if exceeded.is_empty() {
        return Ok(());
    }
    // Clients match this text and the cause.
    let why = format!("node didn't have enough allocatable resources: {}", exceeded.join("; "));
    Err(write.forbidden(pod, &why).with_cause("NodeCapacity", "", why))
}
