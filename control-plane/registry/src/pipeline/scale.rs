//! The subresource `scale`: the number of replicas as an `autoscaling/v1 Scale`, the same for every kind that has one.

use std::sync::{Arc, OnceLock};

use copepod_api::{
    Kind, Object, Patch, Request, RequestAction, Revision, Scope, StatusResult, WriteResponse, kind::SchemaSource,
    schema::Schema, validation::field::FieldErrors,
};
use k8s_openapi::{Resource as _, api::autoscaling::v1::Scale};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    patch,
    update::{FieldTracking, replace},
};
use crate::{
    KindEntry,
    dynamic_admission::{self, AdmissionAttributes},
    entry::{ScalePaths, to_scale},
    json::{self, find_number},
    request_object,
    stored_objects::LiveObject,
    write_txn::WriteTxn,
};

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
pub(super) fn set_at_path(object: &mut Value, names: &[&str], value: Value) {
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
    Kind {
        group: Scale::GROUP.into(),
        version: Scale::VERSION.into(),
        name: Scale::KIND.into(),
        plural: "scales".into(),
        singular: "scale".into(),
        short: Vec::new(),
        categories: Vec::new(),
        scope: Scope::Namespaced,
        subresources: Vec::new(),
        schema: SchemaSource::BuiltIn,
    }
}
