//! Creates objects. `pipeline.rs` draws the order of the steps.

use std::sync::Arc;

use copepod_api::{Object, Request, Status, StatusResult, WriteResponse, resource, time, uuid_v4};
use serde_json::Value;

use super::{managed_fields, node_restriction, update::FieldTracking};
use crate::{
    KindEntry,
    admission::{self, ObjectWrite},
    dynamic_admission::{self, AdmissionAttributes, AdmissionOperation},
    json::{self, find_text, text_at},
    request_object,
    write_txn::{NAME_SUFFIX, WriteTxn, random_suffix},
};

/// How often a generated name is drawn again when it is taken. With five letters of 27, eight collisions in a row do
/// not happen before a namespace holds millions of objects.
const NAME_DRAWS_MAX: usize = 8;

/// A generated name is at most as long as a DNS label, because pod names become host names.
const GENERATED_NAME_MAX: usize = 63;

pub fn create(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    sent: Value,
) -> StatusResult<WriteResponse> {
    let object = create_object(txn, entry, request, sent)?;
    Ok(txn.reply(object, true))
}

/// Creates an object. Also used for objects that are created together with another one.
pub(crate) fn create_object(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    sent: Value,
) -> StatusResult<Arc<Object>> {
    let object = request_object::decode_object(txn, entry, request, sent)?;
    create_decoded(txn, entry, request, object, FieldTracking::of(request))
}

/// Creates an object that has been decoded and checked against its schema.
pub fn create_decoded(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    mut object: Value,
    tracking: FieldTracking,
) -> StatusResult<Arc<Object>> {
    let has_revision = find_text(&object, "metadata.resourceVersion").is_some();
    if entry.is_terminating() {
        let why = "create not allowed while custom resource definition is terminating";
        return Err(Status::method_not_allowed(why));
    }
    check_namespace(txn, entry, request, &object)?;
    entry.apply_defaults(&mut object);
    // Managed fields are tracked here, because no client owns what the cluster adds from here on.
    let managed_fields = match tracking {
        FieldTracking::Update => track_managed_fields(txn, entry, request, &mut object),
        FieldTracking::Done => String::new(),
    };
    let write = ObjectWrite { entry, request, old: None };
    admission::mutate(txn, &write, &mut object)?;
    entry.apply_defaults(&mut object);
    let attributes =
        AdmissionAttributes { operation: AdmissionOperation::Create, ..AdmissionAttributes::of(entry, request, None) };
    if dynamic_admission::mutate(txn, &attributes, &mut object)? {
        // A container that a webhook added needs its limits and its token, too.
        admission::mutate(txn, &write, &mut object)?;
    }
    admission::image_pins::store(&write, &mut object);
    fill_system_fields(txn, entry, &mut object)?;
    (entry.strategy.prepare)(txn, request, &mut object);
    entry.apply_defaults(&mut object);
    (entry.strategy.authorize)(txn, request, &object, None)?;
    node_restriction::record_event_source(entry, request, &mut object);
    node_restriction::keep_leaders_records(request, &mut object, None);
    node_restriction::check(txn, entry, request, Some(&object), None)?;
    (entry.strategy.admit)(txn, &mut object)?;
    request_object::validate(txn, entry, request, &object, None)?;
    request_object::warn(txn, entry, &object, None);
    admission::validate(txn, &write, &object)?;
    dynamic_admission::validate_or_unpin(txn, &attributes, &mut object)?;
    admission::charge(txn, &write, &object)?;
    // Kubernetes finds this out in its storage, so admission speaks first, and a dry run passes.
    if has_revision && !(request.options.dry_run && request_object::is_of_kubernetes_client(request)) {
        return Err(Status::bad_request("resourceVersion should not be set on objects to be created"));
    }
    entry.schema().omit_empty(&mut object);
    let name = text_at(&object, "metadata.name");
    let stored = txn.create(entry, (&request.target.namespace, name), &object, &managed_fields)?;
    (entry.strategy.after_create)(txn, &object)?;
    Ok(stored)
}

/// Records which manager set the fields of a new object. Returns the managed fields, or nothing if they are in the
/// object.
fn track_managed_fields(txn: &WriteTxn<'_>, entry: &KindEntry, request: &Request, object: &mut Value) -> String {
    let status = match starts_with_empty_status(entry) {
        true => object.as_object_mut().and_then(|fields| fields.remove("status")),
        false => None,
    };
    // Conversion webhooks see managed fields, and a client may send some with a new object.
    let managed_fields = if entry.is_custom() || json::find(object, "metadata.managedFields").is_some() {
        managed_fields::track(txn, entry, request, None, object);
        String::new()
    } else {
        managed_fields::track_separately(txn, entry, request, None, object, "")
    };
    if let Some(status) = status {
        json::set(object, "status", status);
    }
    managed_fields
}

/// Whether the server sets the initial status, whatever the client sent.
fn starts_with_empty_status(entry: &KindEntry) -> bool {
    entry.has_status() && !entry.strategy.keeps_status
}

/// Checks that the namespace exists and is not terminating.
fn check_namespace(txn: &WriteTxn<'_>, entry: &KindEntry, request: &Request, object: &Value) -> StatusResult<()> {
    if !entry.kind.is_namespaced() {
        return Ok(());
    }
    let namespace = &request.target.namespace;
    let Some(found) = txn.get(&resource::NAMESPACES, "", namespace) else {
        return Err(Status::not_found(&resource::NAMESPACES, namespace));
    };
    if found.meta.is_terminating() {
        let name = text_at(object, "metadata.name");
        let why = format!("unable to create new content in namespace {namespace} because it is being terminated");
        return Err(Status::forbidden(&entry.kind.resource(), name, why).with_cause(
            "NamespaceTerminating",
            "metadata.namespace",
            format!("namespace {namespace} is being terminated"),
        ));
    }
    Ok(())
}

/// Sets the fields that the server controls, whatever the client sent.
fn fill_system_fields(txn: &mut WriteTxn<'_>, entry: &KindEntry, object: &mut Value) -> StatusResult<()> {
    if starts_with_empty_status(entry) {
        match entry.is_custom() {
            true => json::remove(object, "status"),
            // Clients read fields of the status without checking that there is one.
            false => json::set(object, "status", serde_json::json!({})),
        }
    }
    let (high, low) = (txn.random(), txn.random());
    let now = time::rfc3339(txn.now);
    let name = match (find_text(object, "metadata.name"), find_text(object, "metadata.generateName")) {
        (None, Some(base)) => Some(generate_name(txn, entry, object, base)?),
        _ => None,
    };
    let Some(metadata) = json::object(object, "metadata") else { return Ok(()) };
    for field in ["deletionTimestamp", "deletionGracePeriodSeconds", "resourceVersion", "selfLink"] {
        json::remove(metadata, field);
    }
    json::set(metadata, "uid", uuid_v4((u128::from(high) << 64) | u128::from(low)));
    json::set(metadata, "creationTimestamp", now);
    if entry.strategy.generation {
        json::set(metadata, "generation", 1);
    }
    if let Some(name) = name {
        json::set(metadata, "name", name);
    }
    Ok(())
}

fn generate_name(txn: &mut WriteTxn<'_>, entry: &KindEntry, object: &Value, base: &str) -> StatusResult<String> {
    let namespace = text_at(object, "metadata.namespace");
    let kept = base.chars().take(GENERATED_NAME_MAX - NAME_SUFFIX).collect::<String>();
    let mut name = String::new();
    for _ in 0..NAME_DRAWS_MAX {
        name = format!("{kept}{}", random_suffix(txn));
        if txn.get(&entry.resource(), namespace, &name).is_none() {
            return Ok(name);
        }
    }
    Err(Status::already_exists(&entry.kind.resource(), &name))
}
