//! Writes to the subresource `status`. They are most writes of a cluster, so the rest of the object is not checked
//! again.

use copepod_api::{CollectMap, Request, StatusResult};
use serde_json::Value;

use crate::{KindEntry, json, request_object, write_txn::WriteTxn};

/// Whether a request for the status may contain this field.
pub fn is_allowed_field(field: &str) -> bool {
    ["apiVersion", "kind", "metadata", "status"].contains(&field)
}

/// Whether a request writes the status alone. Custom resources are excluded, because their schema may require other
/// fields.
pub fn is_status_write(entry: &KindEntry, request: &Request) -> bool {
    entry.has_status() && !entry.is_custom() && &*request.target.subresource == "status"
}

/// The metadata that a request for the status cannot change. Most built-in kinds let labels, annotations and finalizers
/// be changed with the status, as in Kubernetes: cloud controllers hold a Service that way until its load balancer is
/// gone. Owners stay, or the right to write a status would be one to have the object collected.
pub fn protected_metadata(entry: &KindEntry, request: &Request) -> impl Iterator<Item = &'static str> + use<> {
    let of_kind: &[&str] = match entry.is_custom() {
        true => &["annotations", "finalizers", "labels"],
        false => entry.strategy.protects_from_status,
    };
    let of_writer = (!request_object::is_of_kubernetes_client(request)).then_some("finalizers");
    of_kind.iter().copied().chain(of_writer).chain(["ownerReferences"])
}

/// The fields of a document that a request for the status may contain.
pub fn select_allowed_fields(document: &Value) -> Value {
    let fields = document.as_object().into_iter().flatten().filter(|(field, _)| is_allowed_field(field));
    Value::Object(fields.map(|(field, value)| (field.clone(), value.clone())).collect_map())
}

/// The same for an owned document, without copies.
pub fn retain_allowed_fields(mut document: Value) -> Value {
    if let Some(fields) = document.as_object_mut() {
        fields.retain(|field, _| is_allowed_field(field));
    }
    document
}

/// Whether two documents differ only in fields that a request for the status may contain.
pub fn differs_only_in_status(one: &Value, other: &Value) -> bool {
    let count = |document| other_fields(document).count();
    count(one) == count(other) && other_fields(one).all(|(field, value)| other.get(field) == Some(value))
}

/// Decodes and checks the fields that a request for the status may contain, and takes all others over from `live`
/// unchecked.
pub fn decode_status(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    live: &Value,
    mut stated: Value,
) -> StatusResult<Value> {
    // Managed fields are most of the metadata, and need no check if they are unchanged.
    const FIELD: &str = "managedFields";
    let known = live.get("metadata").and_then(|metadata| metadata.get(FIELD));
    let metadata = stated.get_mut("metadata").and_then(Value::as_object_mut);
    let same = metadata.filter(|metadata| metadata.get(FIELD) == known).and_then(|metadata| metadata.remove(FIELD));
    let mut new = request_object::decode_object(txn, entry, request, stated)?;
    if let (Some(same), Some(metadata)) = (same, json::object(&mut new, "metadata")) {
        json::set(metadata, FIELD, same);
    }
    if let Some(new) = new.as_object_mut() {
        new.extend(other_fields(live).map(|(field, value)| (field.clone(), value.clone())));
    }
    Ok(new)
}

fn other_fields(document: &Value) -> impl Iterator<Item = (&String, &Value)> {
    document.as_object().into_iter().flatten().filter(|(field, _)| !is_allowed_field(field))
}
