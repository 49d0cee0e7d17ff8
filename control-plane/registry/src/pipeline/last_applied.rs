//! The move from kubectl's client-side apply to server-side apply.
//!
//! A client-side apply records its manifest in an annotation. As on kube-apiserver, `kubectl apply --server-side` may
//! change the fields that still have their recorded values, and updates the annotation, so that users can switch back.
//! kubectl then transfers the remaining fields to its new manager with a patch of its own.

use std::collections::BTreeSet;

use copepod_api::{
    Request, Timestamp,
    apply::{self, ApplyError, FieldManager},
    images::{change_images, spec_mut, template_mut},
    projects::OWNER_ANNOTATIONS,
    pulled_images::{LATE_PIN_PREFIX, without_pin},
    request::TxnPurpose,
    schema::Schema,
    template_pins,
};
use serde_json::Value;

use crate::{
    json::{self, map_at, set_field, text_at},
    validation::object_meta::ANNOTATIONS_BYTES_MAX,
};

/// The field manager of `kubectl apply --server-side`.
pub const KUBECTL_MANAGER: &str = "kubectl";

const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Owns the recorded fields in temporary copies of an object. Conflicts with it show which of them an apply changes.
const RECORD_MANAGER: &str = "last-applied";

/// Merges a server-side apply by kubectl.
pub fn apply(
    schema: &Schema,
    live: &Value,
    stated: &Value,
    manager: &FieldManager,
    force: bool,
    now: Timestamp,
) -> Result<Value, ApplyError> {
    let mut merged = match apply::apply(schema, Some(live), stated, manager, force, now) {
        Err(ApplyError::Conflicts(mut conflicts)) => {
            if let Some(unedited) = with_unedited_fields(schema, live, manager, now) {
                let allowed = conflicts_with_record(schema, &unedited, stated, manager, now);
                conflicts.retain(|conflict| !allowed.contains(&conflict.field));
            }
            if !conflicts.is_empty() {
                return Err(ApplyError::Conflicts(conflicts));
            }
            apply::apply(schema, Some(live), stated, manager, true, now)?
        }
        merged => merged?,
    };

    if annotation(&merged).is_some() {
        update_annotation(&mut merged, stated);
    }
    Ok(merged)
}

/// Keeps the annotation through an apply by Copepod, so that the next `kubectl apply` still removes what its file omits.
/// The record has only what the user wrote, because kubectl would remove the rest.
pub fn keep_annotation(request: &Request, live: &Value, stated: &Value, merged: &mut Value) {
    let Some(recorded) = annotation(live) else { return };

    // The manifests of a rollback and of a change of variables are not the user's files.
    let options = &request.options;
    if matches!(options.purpose, Some(TxnPurpose::Rollback(_))) || options.changes_variables {
        set_field(merged, ["metadata", "annotations", ANNOTATION], recorded.into());
        return;
    }

    let mut written = stated.clone();
    remove_pins(&mut written);
    if let Some(Value::Object(annotations)) = json::find_mut(&mut written, "metadata.annotations") {
        annotations.retain(|name, _| !OWNER_ANNOTATIONS.contains(&name.as_str()) && !name.starts_with(LATE_PIN_PREFIX));
    }
    update_annotation(merged, &written);
}

/// Returns whether an entry of `managedFields` is that of a client-side apply.
pub fn is_client_side_apply(entry: &Value) -> bool {
    entry["operation"] == "Update"
        && text_at(entry, "manager").starts_with(KUBECTL_MANAGER)
        && text_at(entry, "subresource").is_empty()
        && !entry["fieldsV1"]["f:metadata"]["f:annotations"][format!("f:{ANNOTATION}")].is_null()
}

/// Returns the recorded fields of `live` that are different or missing in `merged`.
pub fn changed_fields(
    schema: &Schema,
    live: &Value,
    merged: &Value,
    manager: &FieldManager,
    now: Timestamp,
) -> BTreeSet<String> {
    let Some(mut record) = record(schema, live, manager, now) else { return BTreeSet::new() };

    let mut merged = merged.clone();
    remove_pins(&mut merged);
    remove_pins(&mut record);
    set_field(&mut merged, ["metadata", "managedFields"], json::take(&mut record, "metadata.managedFields"));
    json::drop_nulls(&mut record);
    json::remove(&mut record, "status");
    conflicts_with_record(schema, &merged, &record, manager, now)
}

fn remove_pins(workload: &mut Value) {
    if let Some(template) = template_mut(workload) {
        template_pins::inline(template);
    }
    change_images(spec_mut(workload), |_, image| Some(without_pin(image).to_owned()));
}

fn annotation(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"][ANNOTATION].as_str().filter(|text| !text.is_empty())
}

/// Returns the recorded manifest, owned by `RECORD_MANAGER`, unless it is unreadable or for another API version.
fn record(schema: &Schema, live: &Value, manager: &FieldManager, now: Timestamp) -> Option<Value> {
    let mut manifest: Value = serde_json::from_str(annotation(live)?).ok()?;
    if manifest["apiVersion"] != manager.api_version || !manifest["metadata"].is_object() {
        return None;
    }

    // kubectl adds an empty map to a manifest that has no annotations.
    if map_at(&manifest, "metadata.annotations").next().is_none() {
        json::remove(manifest.get_mut("metadata")?, "annotations");
    }

    let owner = FieldManager { name: RECORD_MANAGER.to_owned(), ..manager.clone() };
    apply::apply(schema, None, &manifest, &owner, false, now).ok()
}

/// Returns a copy of `live` in which `RECORD_MANAGER` owns the fields that still have their recorded values.
fn with_unedited_fields(schema: &Schema, live: &Value, manager: &FieldManager, now: Timestamp) -> Option<Value> {
    let record = record(schema, live, manager, now)?;

    let mut copy = live.clone();
    set_field(&mut copy, ["metadata", "managedFields"], record["metadata"]["managedFields"].clone());
    apply::track(schema, Some(&record), &mut copy, manager, now);
    Some(copy)
}

fn conflicts_with_record(
    schema: &Schema,
    object: &Value,
    stated: &Value,
    manager: &FieldManager,
    now: Timestamp,
) -> BTreeSet<String> {
    let Err(ApplyError::Conflicts(conflicts)) = apply::apply(schema, Some(object), stated, manager, false, now) else {
        return BTreeSet::new();
    };

    conflicts.into_iter().filter(|it| it.manager_name == RECORD_MANAGER).map(|it| it.field).collect()
}

/// Records a manifest in the annotation, or removes the annotation if the manifest is too large for it.
fn update_annotation(merged: &mut Value, stated: &Value) {
    let mut manifest = stated.clone();
    remove_annotation(&mut manifest);
    set_field(merged, ["metadata", "annotations", ANNOTATION], format!("{manifest}\n").into());

    let sizes = map_at(merged, "metadata.annotations").map(|(name, value)| name.len() + json::text(value).len());
    if sizes.sum::<usize>() > ANNOTATIONS_BYTES_MAX {
        remove_annotation(merged);
    }
}

fn remove_annotation(object: &mut Value) {
    if let Some(annotations) = json::find_mut(object, "metadata.annotations") {
        json::remove(annotations, ANNOTATION);
    }
}
