//! `pods/binding`: records the scheduler's decision. A pod is bound once.

use copepod_api::{Request, RequestAction, Status, StatusResult, WriteResponse, resource::NODES, time};
use serde_json::json;

use super::set_condition;
use crate::{
    KindEntry,
    json::{self, find_text, list_at},
    pipeline::{store_update, success_status},
    stored_objects::LiveObject,
    write_txn::WriteTxn,
};

/// Labels of a node that are copied to its pods, so that programs in them can read their location (KEP-4742).
const PLACES: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

pub fn bind(txn: &mut WriteTxn<'_>, entry: &KindEntry, request: &Request) -> StatusResult<WriteResponse> {
    let RequestAction::Create { object: binding } = &request.action else {
        return Err(Status::method_not_allowed("pods/binding supports only create"));
    };
    let live = LiveObject::find_partial(txn, entry, &request.target)?;
    let (resource, name) = (&live.key.resource, live.key.name());
    let conflict = |why: String| Status::conflict(&copepod_api::Resource::known("", "pods/binding"), name, why);
    let node =
        find_text(binding, "target.name").ok_or_else(|| Status::bad_request("target.name: the node is missing"))?;
    match find_text(binding, "target.kind") {
        None | Some("Node") => {}
        Some(other) => {
            return Err(Status::bad_request(format!("target.kind: pods are bound to a Node, not to a {other}")));
        }
    }
    if let Some(uid) = find_text(binding, "metadata.uid").filter(|uid| *uid != live.meta.uid) {
        let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", live.meta.uid);
        return Err(Status::conflict(resource, name, why));
    }
    if find_text(binding, "metadata.resourceVersion").is_some_and(|revision| revision != live.revision.to_string()) {
        return Err(Status::changed_meanwhile(resource, name));
    }
    if live.meta.is_terminating() {
        return Err(conflict(format!("pod {name} is being deleted, cannot be assigned to a host")));
    }
    if let Some(bound) = &live.node {
        return Err(conflict(format!("pod {name} is already assigned to node \"{bound}\"")));
    }
    if !list_at(live.value(), "spec.schedulingGates").is_empty() {
        return Err(conflict(format!("pod {name} has non-empty .spec.schedulingGates")));
    }

    let mut pod = live.value().clone();
    if let Some(spec) = json::object(&mut pod, "spec") {
        json::set(spec, "nodeName", node);
    }
    for field in ["annotations", "labels"] {
        let Some(added) = json::find(binding, &format!("metadata.{field}")).and_then(|map| map.as_object()) else {
            continue;
        };
        if let Some(own) = json::object(&mut pod, "metadata").and_then(|metadata| json::object(metadata, field)) {
            for (key, value) in added {
                json::set(own, key, value.clone());
            }
        }
    }
    if let Some(node) = txn.get(&NODES, "", node) {
        for (key, place) in PLACES.iter().filter_map(|key| Some((key, node.meta.labels.get(key)?))) {
            if let Some(own) = json::object(&mut pod, "metadata").and_then(|metadata| json::object(metadata, "labels"))
            {
                json::set(own, key, place);
            }
        }
    }
    let scheduled = json!({"type": "PodScheduled", "status": "True", "observedGeneration": live.meta.generation});
    set_condition(&mut pod, scheduled, &time::rfc3339(txn.now));
    // The pod no longer needs room reserved by preemption.
    if let Some(status) = json::object(&mut pod, "status") {
        json::remove(status, "nominatedNodeName");
    }
    let stored = store_update(txn, entry, &live, &pod)?;
    let mut reply = txn.reply_value(&success_status(Some(201)), true);
    reply.revision = stored.revision;
    Ok(reply)
}
