//! The subresource `scale`: the number of replicas as an `autoscaling/v1 Scale`, the same for every kind that has one.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use copepod_api::{
    Kind, Object, Patch, Request, RequestAction, Revision, Scope, StatusResult, WriteResponse,
    k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta, schema::Schema, selector::LabelSelector,
    validation::field::FieldErrors,
};
use k8s_openapi::api::autoscaling::v1::Scale;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    LiveObject, WriteTxn, patch, request_object,
    update::{FieldTracking, replace},
};
use crate::{
    KindEntry,
    dynamic_admission::{self, AdmissionAttributes},
    entry::{self, ScalePaths},
    json::{self, find, find_number},
    jsonpath::JsonPath,
};

/// The Scale of an object.
pub(crate) fn to_scale(paths: &ScalePaths, object: &Value, revision: &str) -> Value {
    let empty = json!({});
    let metadata = object.get("metadata").unwrap_or(&empty);
    let mut own = json!({"resourceVersion": revision});
    for field in ["name", "namespace", "uid", "creationTimestamp"] {
        json::copy_field(&mut own, field, metadata);
    }
    let count = |path: &JsonPath| path.find(object).and_then(Value::as_i64).unwrap_or(0);
    let mut status = json!({"replicas": count(&paths.status)});
    let stated = paths.selector.as_ref().and_then(|path| path.find(object)).and_then(Value::as_str);
    let selector = find(object, "spec.selector").and_then(|selector| match BTreeMap::deserialize(selector) {
        // That of a ReplicationController is a map of labels.
        Ok(labels) => Some(LabelSelector::from_map(&labels)),
        Err(_) => LabelSelector::from_typed(&meta::LabelSelector::deserialize(selector).ok()?).ok(),
    });
    if let Some(stated) = stated {
        json::set(&mut status, "selector", stated);
    } else if let Some(selector) = selector.filter(|_| paths.selector.is_none()) {
        json::set(&mut status, "selector", selector.to_string());
    }
    json!({
        "apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": own,
        "spec": {"replicas": count(&paths.spec)}, "status": status,
    })
}

pub fn scale(txn: &mut WriteTxn<'_>, entry: &KindEntry, request: &Request) -> StatusResult<WriteResponse> {
    let live = LiveObject::whole(txn.find(entry, &request.target)?);
    let paths = entry.scale_paths().ok_or_else(copepod_api::Status::no_such_path)?;
    let names = paths.spec.names().unwrap_or_default();
    let current = to_scale(paths, live.value(), &live.revision.to_string());
    let kind = scale_kind();
    if let RequestAction::Patch { patch: Patch::Apply(applied) } = &request.action {
        let errors = scale_schema(&kind).check_part(applied).errors;
        if !errors.is_empty() {
            return Err(request_object::decode_error(&kind, &request_object::join_errors(errors)));
        }
        let mut stated = json!({});
        set_at_path(&mut stated, &names, find_number(applied, "spec.replicas").unwrap_or(0).into());
        let stored = patch::server_side_apply(txn, entry, request, Some(&live), stated)?;
        return Ok(scale_reply(txn, paths, &stored, request.options.dry_run.then_some(live.revision)));
    }
    let mut wanted = match &request.action {
        RequestAction::Update { object } => object.clone(),
        RequestAction::Patch { patch } => patch::apply_patch(txn, request, scale_schema(&kind), &current, patch)?,
        _ => current.clone(),
    };
    let attributes = AdmissionAttributes::of(entry, request, Some(&current));
    dynamic_admission::mutate(txn, &attributes, &mut wanted)?;
    dynamic_admission::validate(txn, &attributes, &wanted)?;
    let scale = Scale::deserialize(&wanted).map_err(|error| request_object::decode_error(&kind, &error.to_string()))?;
    let replicas = scale.spec.and_then(|spec| spec.replicas).unwrap_or(0);
    if replicas < 0 {
        let mut errors = FieldErrors::default();
        errors.invalid("spec.replicas", replicas, "must be greater than or equal to 0");
        return Err(copepod_api::Status::invalid(&kind, live.key.name(), errors));
    }

    let mut new = live.value().clone();
    if let Some(metadata) = json::object(&mut new, "metadata") {
        match scale.metadata.resource_version {
            Some(revision) => json::set(metadata, "resourceVersion", revision),
            None => json::remove(metadata, "resourceVersion"),
        }
        if let Some(uid) = scale.metadata.uid {
            json::set(metadata, "uid", uid);
        }
    }
    set_at_path(&mut new, &names, replicas.into());
    if entry.is_custom() {
        new = request_object::decode_object(txn, entry, request, new)?;
    }
    let stored = replace(txn, entry, request, &live, new, FieldTracking::Update)?;
    Ok(scale_reply(txn, paths, &stored, request.options.dry_run.then_some(live.revision)))
}

/// Sets the value at a path of field names.
fn set_at_path(object: &mut Value, names: &[&str], value: Value) {
    let Some((last, way)) = names.split_last() else { return };
    let place = way.iter().try_fold(object, |object, name| json::object(object, name));
    if let Some(place) = place {
        json::set(place, last, value);
    }
}

/// The reply with the stored Scale. For a dry run it carries the stored revision.
fn scale_reply(txn: &mut WriteTxn<'_>, paths: &ScalePaths, stored: &Object, tried: Option<Revision>) -> WriteResponse {
    let revision = tried.unwrap_or(stored.revision);
    let mut reply = txn.reply_value(&to_scale(paths, stored.value(), &revision.to_string()), false);
    reply.revision = revision;
    reply
}

fn scale_schema(kind: &Kind) -> &'static Schema {
    static SCHEMA: OnceLock<Arc<Schema>> = OnceLock::new();
    SCHEMA.get_or_init(|| Schema::of(kind))
}

fn scale_kind() -> Kind {
    entry::kind::<Scale>("scales", "scale", &[], Scope::Namespaced, &[])
}
