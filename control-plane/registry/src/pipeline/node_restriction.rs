//! NodeRestriction: a node may change only what belongs to it: its Node, its lease and the pods that run on it.
//!
//! This applies to requests over HTTPS and to what an agent reports in its session.

use copepod_access::{node_authorizer, node_keys::SESSION_ATTRIBUTE};
use copepod_api::{
    Request, Status, StatusResult, drain,
    node::{
        LEASES_NAMESPACE,
        mesh::MESH_ANNOTATION,
        restriction::{
            MIRROR_POD_ANNOTATION, NODE_KEY_ANNOTATION, NODE_SERVICE_USER, REPORTING_NODE_ANNOTATION,
            SEEN_AT_ANNOTATION, may_node_set_label,
        },
    },
    resource::NODES,
};
use serde_json::Value;

use crate::{
    KindEntry,
    json::{self, find, find_text, list_at},
    write_txn::WriteTxn,
};

/// The fields of a pod's status that name the ResourceClaims made for it. A node may read the claims that are named
/// there, so it must not set them.
const CLAIM_STATUSES: &[&str] = &["status.resourceClaimStatuses", "status.extendedResourceClaimStatus"];

/// The fields that a node reports about a claim: the progress of a resize or another change of its volume.
const CLAIM_FIELDS: &[&str] = &[
    "allocatedResourceStatuses",
    "allocatedResources",
    "capacity",
    "conditions",
    "currentVolumeAttributesClassName",
    "modifyVolumeStatus",
];

/// Records which node wrote an event, whatever the event itself says. The record is removed when anybody else changes
/// the event.
pub fn record_event_source(entry: &KindEntry, request: &Request, event: &mut Value) {
    if !is_event(entry) {
        return;
    }
    let Some(metadata) = event.get_mut("metadata") else { return };
    match node_authorizer::name(&request.user) {
        Some(node) => {
            if let Some(annotations) = json::object(metadata, "annotations") {
                json::set(annotations, REPORTING_NODE_ANNOTATION, node);
            }
        }
        None => {
            if let Some(annotations) = metadata.get_mut("annotations") {
                json::remove(annotations, REPORTING_NODE_ANNOTATION);
            }
        }
    }
}

/// Keeps the records of a node's key and address as they were, unless the leader writes them. Otherwise the permission to
/// annotate a Node would be enough to get its certificate, or the label of a server.
pub fn keep_leaders_records(request: &Request, new: &mut Value, old: Option<&Value>) {
    if request.target.resource != NODES || &*request.user.name == NODE_SERVICE_USER {
        return;
    }
    let Some(metadata) = new.get_mut("metadata") else { return };
    for name in [NODE_KEY_ANNOTATION, SEEN_AT_ANNOTATION] {
        match old.and_then(|old| old["metadata"]["annotations"][name].as_str()) {
            Some(record) => {
                if let Some(annotations) = json::object(metadata, "annotations") {
                    json::set(annotations, name, record);
                }
            }
            None => {
                if let Some(annotations) = metadata.get_mut("annotations") {
                    json::remove(annotations, name);
                }
            }
        }
    }
}

fn is_event(entry: &KindEntry) -> bool {
    &*entry.kind.plural == "events" && ["", "events.k8s.io"].contains(&&*entry.kind.group)
}

/// Checks a write by a node: the object after it and before it.
pub fn check(
    txn: &WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    new: Option<&Value>,
    old: Option<&Value>,
) -> StatusResult<()> {
    let Some(node) = node_authorizer::name(&request.user) else { return Ok(()) };
    let judged = match (&*entry.kind.group, &*entry.kind.plural) {
        ("", "pods") => pod(txn, node, &request.target.subresource, new, old),
        ("", "nodes") => own_node(node, new, old).and_then(|()| mesh_annotation(request, node, new, old)),
        ("", "persistentvolumeclaims") => claim(node, new, old),
        ("coordination.k8s.io", "leases") if &*request.target.namespace != LEASES_NAMESPACE => {
            Err(format!("can only access leases in the {LEASES_NAMESPACE:?} system namespace"))
        }
        ("coordination.k8s.io", "leases") if name(new, old) != node => {
            Err("can only access lease with the same name as the requesting node".to_owned())
        }
        ("storage.k8s.io", "csinodes") if name(new, old) != node => {
            Err("can only access CSINode with the same name as the requesting node".to_owned())
        }
        _ if is_event(entry)
            && old.is_some_and(|old| old["metadata"]["annotations"][REPORTING_NODE_ANNOTATION] != node) =>
        {
            Err(format!("node {node:?} can only change events that it wrote"))
        }
        _ => Ok(()),
    };
    judged.map_err(|why| Status::forbidden(&request.target.resource, name(new, old), why))
}

/// Checks a request by a node to a subresource with a handler of its own.
pub fn check_subresource(txn: &WriteTxn<'_>, entry: &KindEntry, request: &Request) -> StatusResult<()> {
    if node_authorizer::name(&request.user).is_none() {
        return Ok(());
    }
    let live = txn.find(entry, &request.target)?;
    check(txn, entry, request, Some(live.value()), Some(live.value()))
}

fn name<'a>(new: Option<&'a Value>, old: Option<&'a Value>) -> &'a str {
    old.or(new).and_then(|object| find_text(object, "metadata.name")).unwrap_or_default()
}

fn pod(
    txn: &WriteTxn<'_>,
    node: &str,
    subresource: &str,
    new: Option<&Value>,
    old: Option<&Value>,
) -> Result<(), String> {
    let is_own = |pod: &Value| find_text(pod, "spec.nodeName") == Some(node);
    match (new, old) {
        (Some(new), None) => new_pod(txn, node, new),
        (Some(new), Some(old)) => {
            if !is_own(old) {
                let what = if subresource == "eviction" { "evict pods" } else { "update pod status for pods" };
                return Err(format!("node {node:?} can only {what} with spec.nodeName set to itself"));
            }
            if !["status", "eviction"].contains(&subresource) {
                return Err(format!("node {node:?} can only change the status of pods, and evict them"));
            }
            let is_same = |field: &str| find(new, field) == find(old, field);
            if !is_same("metadata.labels") {
                return Err(format!("node {node:?} cannot update labels through pod status"));
            }
            match CLAIM_STATUSES.iter().all(|field| is_same(field)) {
                true => Ok(()),
                false => Err(format!("node {node:?} cannot update resource claim statuses")),
            }
        }
        (None, Some(old)) if !is_own(old) => {
            Err(format!("node {node:?} can only delete pods with spec.nodeName set to itself"))
        }
        _ => Ok(()),
    }
}

/// A node creates mirror pods for its static pods, and must be their owner, so that they are deleted with the node.
/// `admission/mirror_pods.rs` checks that mirror pods name no other objects.
fn new_pod(txn: &WriteTxn<'_>, node: &str, pod: &Value) -> Result<(), String> {
    let only = |what: &str| Err(format!("node {node:?} can only create pods {what}"));
    if !pod["metadata"]["annotations"][MIRROR_POD_ANNOTATION].is_string() {
        return Err(format!(
            "pod does not have {MIRROR_POD_ANNOTATION:?} annotation, node {node:?} can only create mirror pods"
        ));
    }
    if find_text(pod, "spec.nodeName") != Some(node) {
        return only("with spec.nodeName set to itself");
    }
    let [owner] = list_at(pod, "metadata.ownerReferences") else {
        return only("with a single owner reference, set to itself");
    };
    if owner["apiVersion"] != "v1" || owner["kind"] != "Node" || owner["name"] != node {
        return only("with an owner reference set to itself");
    }
    if owner["controller"] != true {
        return only("with an owner reference set to itself with controller=true");
    }
    if owner["blockOwnerDeletion"] == true {
        return Err(format!("node {node:?} must not set blockOwnerDeletion on an owner reference"));
    }
    match txn.get(&NODES, "", node) {
        None => Err(format!("node {node:?} can create pods only after its Node object exists")),
        Some(own) if owner["uid"] != *own.meta.uid => {
            Err(format!("node {node:?} has the UID {:?}, but the owner reference has {}", own.meta.uid, owner["uid"]))
        }
        Some(_) => Ok(()),
    }
}

fn claim(node: &str, new: Option<&Value>, old: Option<&Value>) -> Result<(), String> {
    let (Some(new), Some(old)) = (new, old) else { return Ok(()) };
    let others = |claim: &Value| {
        let mut claim = claim.clone();
        if let Some(status) = json::object(&mut claim, "status") {
            CLAIM_FIELDS.iter().for_each(|field| json::remove(status, field));
        }
        let metadata = &claim["metadata"];
        [metadata["labels"].clone(), metadata["annotations"].clone(), claim["spec"].clone(), claim["status"].clone()]
    };
    match others(new) == others(old) {
        true => Ok(()),
        false => Err(format!("node {node:?} may change only status.{}", CLAIM_FIELDS.join(", status."))),
    }
}

/// The leader checks and completes what a node publishes for WireGuard (`nodes/src/reports/mesh.rs`), so there is no
/// other way to write it.
fn mesh_annotation(request: &Request, node: &str, new: Option<&Value>, old: Option<&Value>) -> Result<(), String> {
    let published = |node: Option<&Value>| node?["metadata"]["annotations"].get(MESH_ANNOTATION).cloned();
    if new.is_none() || published(new) == published(old) || request.user.extra.contains_key(SESSION_ATTRIBUTE) {
        return Ok(());
    }
    Err(format!("node {node:?} can change the annotation {MESH_ANNOTATION} only through its agent's session"))
}

fn own_node(node: &str, new: Option<&Value>, old: Option<&Value>) -> Result<(), String> {
    let own = name(new, old);
    if own != node {
        return Err(format!("node {node:?} is not allowed to modify node {own:?}"));
    }
    let Some(new) = new else { return Ok(()) };
    // Labels and taints decide which pods run on a node. A compromised node could use them to attract pods.
    if let Some(old) = old
        && find(new, "spec.taints") != find(old, "spec.taints")
    {
        return Err(format!("node {node:?} is not allowed to modify taints"));
    }
    // A drain moves pods and volumes to other nodes with the permissions of the control plane.
    for annotation in [drain::REQUEST_ANNOTATION, drain::STATUS_ANNOTATION] {
        let before = old.map_or(&Value::Null, |old| &old["metadata"]["annotations"][annotation]);
        if new["metadata"]["annotations"][annotation] != *before {
            return Err(format!("node {node:?} is not allowed to modify the annotation {annotation}"));
        }
    }
    let labels = |object: Option<&Value>| object.and_then(|object| object["metadata"]["labels"].as_object().cloned());
    let (after, before) = (labels(Some(new)).unwrap_or_default(), labels(old).unwrap_or_default());
    let changed = after.keys().chain(before.keys()).filter(|key| after.get(*key) != before.get(*key));
    let mut refused: Vec<&str> = changed.map(String::as_str).filter(|key| !may_node_set_label(key)).collect();
    refused.sort_unstable();
    refused.dedup();
    match refused.is_empty() {
        true => Ok(()),
        false => Err(format!("is not allowed to modify labels: {}", refused.join(", "))),
    }
}
