//! Updates objects and their subresources. `pipeline.rs` draws the order of the steps.

use std::sync::Arc;

use copepod_api::{
    Object, PartialObject, Request, RequestAction, RequestTarget, Status, StatusResult, WriteResponse,
    request::TxnPurpose,
};
use serde_json::Value;

use super::{create::create_decoded, managed_fields, new_defaults, node_restriction, status_writes};
use crate::{
    KindEntry,
    admission::{self, ObjectWrite},
    dynamic_admission::{self, AdmissionAttributes},
    json::{self, find_number, find_text, list_at},
    request_object,
    stored_objects::LiveObject,
    write_txn::WriteTxn,
};

pub fn update(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    sent: Value,
) -> StatusResult<WriteResponse> {
    if status_writes::is_status_write(entry, request)
        && let Ok(live) = txn.find(entry, &request.target).map(LiveObject::whole)
        && status_writes::differs_only_in_status(live.value(), &sent)
    {
        let new = status_writes::decode_status(
            txn,
            entry,
            request,
            live.value(),
            status_writes::retain_allowed_fields(sent),
        )?;
        let stored = replace(txn, entry, request, &live, new, FieldTracking::Update)?;
        return Ok(txn.reply(stored, false));
    }
    let new = request_object::decode_object(txn, entry, request, sent).map_err(|refusal| {
        // A body that cannot be read is refused first, but only an object that exists is held against its schema.
        let absent = (refusal.code() == 422 && entry.is_custom()).then(|| txn.find(entry, &request.target).err());
        absent.flatten().unwrap_or(refusal)
    })?;
    let live = match txn.find(entry, &request.target) {
        Ok(live) => LiveObject::whole(live),
        Err(absent) if absent.code() == 404 && may_create(entry, request) => {
            return create_missing(txn, entry, request, new);
        }
        Err(refusal) => return Err(refusal),
    };
    let stored = replace(txn, entry, request, &live, new, FieldTracking::Update)?;
    Ok(txn.reply(stored, false))
}

/// In a client's transaction an update means the object that is there.
fn may_create(entry: &KindEntry, request: &Request) -> bool {
    entry.strategy.creates_on_update && request.target.subresource.is_empty() && request.options.purpose.is_none()
}

fn create_missing(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    mut new: Value,
) -> StatusResult<WriteResponse> {
    let (resource, name) = (entry.kind.resource(), &*request.target.name);
    // So a client that has read the object does not bring back what was deleted meanwhile.
    if let Some(uid) = find_text(&new, "metadata.uid") {
        let why = format!(
            "Precondition failed: the object with the UID {uid} no longer exists; remove metadata.uid to create a \
             new one"
        );
        return Err(Status::conflict(&resource, name, why));
    }
    if let Some(why) = &request.options.creation_refused {
        return Err(Status::forbidden(&resource, name, why));
    }
    if let Some(metadata) = new.get_mut("metadata") {
        json::remove(metadata, "resourceVersion");
    }
    let stored = create_decoded(txn, entry, request, new, FieldTracking::Update)?;
    Ok(txn.reply(stored, true))
}

/// How `metadata.managedFields` is updated.
#[derive(Clone, Copy)]
pub enum FieldTracking {
    /// From the difference between the old and the new object.
    Update,
    /// The new object has them: from a server-side apply, or from before the change that is undone.
    Done,
}

impl FieldTracking {
    /// For a write that is no apply.
    pub fn of(request: &Request) -> FieldTracking {
        match request.options.purpose {
            Some(TxnPurpose::Undo(_)) => FieldTracking::Done,
            _ => FieldTracking::Update,
        }
    }
}

/// Replaces `live` with `new`, as far as the request may: a request for the status changes the status, any other
/// request everything else.
pub fn replace(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    live: &LiveObject,
    mut new: Value,
    tracking: FieldTracking,
) -> StatusResult<Arc<Object>> {
    let old = live.value();
    // The fields that a partial object leaves out must not be defaulted.
    let apply_defaults = |new: &mut Value| live.partial().is_none().then(|| entry.apply_defaults(new));
    check_preconditions(entry, request, live, &new)?;
    if request_object::is_of_kubernetes_client(request) {
        entry.schema().keep_stored_form(&mut new, old);
    }
    apply_defaults(&mut new);
    let write = ObjectWrite { entry, request, old: Some(old) };
    if request.target.subresource.is_empty() && live.partial().is_none() {
        admission::mutate(txn, &write, &mut new)?;
    }
    let attributes = AdmissionAttributes::of(entry, request, Some(old));
    // A Scale was shown to webhooks and policies as a Scale.
    let is_of_kind = attributes.is_of_kind();
    if is_of_kind {
        dynamic_admission::mutate(txn, &attributes, &mut new)?;
    }
    restrict_to_subresource(entry, request, &mut new, old);
    if request.target.subresource.is_empty() && live.partial().is_none() {
        admission::image_pins::store(&write, &mut new);
    }
    super::stopped_workloads::update(txn, entry, request, &mut new, old);
    let is_of_status =
        &*request.target.subresource == "status" || entry.status_field(&request.target.subresource).is_some();
    if is_of_status {
        (entry.strategy.prepare)(txn, request, &mut new);
        (entry.strategy.complete_status)(&mut new, old, txn.now);
    }
    apply_defaults(&mut new);
    let mut changes_desired_state = live.partial().is_none() && request_object::desired_state_differs(&new, old);
    if changes_desired_state {
        entry.schema().omit_empty(&mut new);
        new_defaults::leave_out(entry, &mut new, old);
        changes_desired_state = request_object::desired_state_differs(&new, old);
    }
    (entry.strategy.authorize)(txn, request, &new, Some(old))?;
    node_restriction::record_event_source(entry, request, &mut new);
    node_restriction::keep_leaders_records(request, &mut new, Some(old));
    node_restriction::check(txn, entry, request, Some(&new), Some(old))?;
    if !is_of_status {
        (entry.strategy.admit_update)(txn, &mut new, live)?;
    }
    bump_generation(entry, &mut new, old);
    request_object::validate(txn, entry, request, &new, Some(old))?;
    if changes_desired_state {
        request_object::warn(txn, entry, &new, Some(old));
    }
    admission::validate(txn, &write, &new)?;
    if is_of_kind && dynamic_admission::validate_or_unpin(txn, &attributes, &mut new)? {
        // The pins may have been the only change, so the generations are derived again.
        (entry.strategy.admit_update)(txn, &mut new, live)?;
        if let Some(metadata) = new.get_mut("metadata") {
            json::copy_field(metadata, "generation", json::at(old, "metadata"));
        }
        bump_generation(entry, &mut new, old);
    }
    admission::charge(txn, &write, &new)?;
    if live.partial().is_some() {
        let managed_fields =
            managed_fields::track_separately(txn, entry, request, Some(old), &new, live.managed_fields());
        return store_with_managed_fields(txn, entry, live, &new, &managed_fields);
    }
    if matches!(tracking, FieldTracking::Update) {
        managed_fields::track(txn, entry, request, Some(old), &mut new);
    }
    store_update(txn, entry, live, &new)
}

/// Stores a finished object. Does nothing if it is unchanged, and removes it if it is terminating and nothing holds it.
pub(crate) fn store_update(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    live: &LiveObject,
    new: &Value,
) -> StatusResult<Arc<Object>> {
    store_with_managed_fields(txn, entry, live, new, live.managed_fields())
}

/// The same with managed fields that are kept beside the object.
fn store_with_managed_fields(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    live: &LiveObject,
    new: &Value,
    managed_fields: &str,
) -> StatusResult<Arc<Object>> {
    if managed_fields::is_unchanged(new, live.value()) {
        return Ok(Arc::clone(live));
    }
    if is_ready_for_removal(entry, new) {
        // Watchers see the object as it was before this request, whose other changes are dropped.
        return super::delete::remove(txn, live);
    }
    super::former_node_keys::revoke(txn, live, Some(new))?;
    txn.replace(entry, live, new, managed_fields)
}

/// Whether an object is terminating and nothing holds it: no finalizer, no grace period, nothing specific to its kind.
pub fn is_ready_for_removal(entry: &KindEntry, object: &Value) -> bool {
    find_text(object, "metadata.deletionTimestamp").is_some()
        && list_at(object, "metadata.finalizers").is_empty()
        && find_number(object, "metadata.deletionGracePeriodSeconds").unwrap_or(0) == 0
        && !(entry.strategy.is_held)(object)
}

fn check_preconditions(entry: &KindEntry, request: &Request, live: &Object, new: &Value) -> StatusResult<()> {
    let resource = &live.key.resource;
    if let Some(uid) = find_text(new, "metadata.uid").filter(|uid| *uid != live.meta.uid) {
        let is_patch = matches!(request.action, RequestAction::Patch { .. }) && &*request.target.subresource != "scale";
        if is_patch && request_object::is_of_kubernetes_client(request) {
            // Clients take this to mean that the object was replaced. After a conflict they would try again.
            let mut errors = copepod_api::validation::field::FieldErrors::default();
            errors.invalid("metadata.uid", uid, "field is immutable");
            return Err(Status::invalid(&entry.kind, live.key.name(), errors));
        }
        let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", live.meta.uid);
        return Err(Status::conflict(resource, live.key.name(), why));
    }
    // No object has the revision 0. Clients send it to say that they have none.
    match find_text(new, "metadata.resourceVersion").filter(|revision| *revision != "0") {
        Some(revision) if revision == live.revision.to_string() => Ok(()),
        Some(revision) if revision.bytes().all(|byte| byte.is_ascii_digit()) => {
            Err(Status::changed_meanwhile(resource, live.key.name()))
        }
        Some(revision) => {
            let mut errors = copepod_api::validation::field::FieldErrors::default();
            errors.invalid("metadata.resourceVersion", revision, "must be a revision number or unset");
            Err(Status::invalid(&entry.kind, live.key.name(), errors))
        }
        None if entry.strategy.revision_required => {
            let mut errors = copepod_api::validation::field::FieldErrors::default();
            errors.invalid("metadata.resourceVersion", "", "must be specified for an update");
            Err(Status::invalid(&entry.kind, live.key.name(), errors))
        }
        None => Ok(()),
    }
}

/// Reverts changes to fields that this request may not touch.
fn restrict_to_subresource(entry: &KindEntry, request: &Request, new: &mut Value, old: &Value) {
    let subresource = &*request.target.subresource;
    if let Some(field_subresource) = entry.field_subresource(subresource) {
        *new = field_subresource.changed(old, new);
        return;
    }

    let old_metadata = old.get("metadata").unwrap_or(&Value::Null);
    if let Some(metadata) = json::object(new, "metadata") {
        for field in ["uid", "creationTimestamp", "generation", "selfLink"] {
            json::copy_field(metadata, field, old_metadata);
        }
        // Only a deletion sets these. An update that tries it on a living object is refused by validation.
        if !subresource.is_empty() || old_metadata.get("deletionTimestamp").is_some() {
            for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
                json::copy_field(metadata, field, old_metadata);
            }
        }
        if !subresource.is_empty() {
            json::copy_field(metadata, "generateName", old_metadata);
        }
        json::remove(metadata, "resourceVersion");
        if subresource == "status" || entry.status_field(subresource).is_some() {
            status_writes::protected_metadata(entry, request)
                .for_each(|field| json::copy_field(metadata, field, old_metadata));
        }
    }
    if let Some(status_field) = entry.status_field(subresource) {
        let stated = new.get("status").cloned().unwrap_or(Value::Null);
        json::copy_field(new, "status", old);
        if let Some(status) = json::object(new, "status") {
            json::copy_field(status, status_field, &stated);
        }
    }
    if subresource == "status" || entry.status_field(subresource).is_some() {
        let fields: Vec<String> = [&*new, old]
            .into_iter()
            .filter_map(Value::as_object)
            .flat_map(|map| map.keys().cloned())
            .filter(|field| field != "metadata" && field != "status")
            .collect();
        for field in fields {
            json::copy_field(new, &field, old);
        }
    } else if entry.has_status() {
        json::copy_field(new, "status", old);
    }
}

fn bump_generation(entry: &KindEntry, new: &mut Value, old: &Value) {
    let is_raised = match entry.strategy.raises_generation {
        Some(raises) => raises(new, old),
        None => entry.strategy.generation && request_object::desired_state_differs(new, old),
    };
    if is_raised {
        let generation = find_number(old, "metadata.generation").unwrap_or(0).saturating_add(1);
        if let Some(metadata) = json::object(new, "metadata") {
            json::set(metadata, "generation", generation);
        }
    }
}

impl LiveObject {
    /// The object for a request that changes no other fields of the spec than those in `Strategy::partial`. The rest is
    /// left out, unless there are webhooks or policies: these see whole objects.
    pub fn find_partial(txn: &WriteTxn<'_>, entry: &KindEntry, target: &RequestTarget) -> StatusResult<LiveObject> {
        let object = txn.find(entry, target)?;
        let partial = entry.strategy.partial.filter(|_| !dynamic_admission::has_webhooks_or_policies(&txn.view));
        Ok(LiveObject {
            partial: partial.and_then(|kept| PartialObject::of(&object, kept)),
            ..LiveObject::whole(object)
        })
    }
}
