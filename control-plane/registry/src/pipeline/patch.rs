//! Patches: JSON patch, merge patch, strategic merge patch and server-side apply. They change the newest object, so
//! they conflict only if they state a precondition.

use std::sync::Arc;

use copepod_api::{
    Object, Patch, Request, Status, StatusResult, WriteResponse, apply,
    patch::{self as patches, PatchError, PatchErrorKind},
    request::managers::CLI_MANAGER,
    schema::Schema,
};
use serde_json::Value;

use super::{
    autoscaled::AutoscaledReplicas,
    create::create_decoded,
    exact_rollback,
    last_applied::{self, KUBECTL_MANAGER},
    managed_fields, overridden_variables, own_managers, status_writes,
    update::{FieldTracking, replace},
};
use crate::{
    KindEntry,
    admission::image_pins,
    deferred_work::{self, CostlyStep},
    json::{self, find_text},
    request_object, stable_address,
    stored_objects::LiveObject,
    write_txn::WriteTxn,
};

pub fn patch(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    patch: &Patch,
) -> StatusResult<WriteResponse> {
    if let Patch::Apply(sent) = patch {
        let stated = request_object::decode_apply_patch(txn, entry, request, sent.clone())?;
        let live = txn.find(entry, &request.target).ok().map(LiveObject::whole);
        let stored = server_side_apply(txn, entry, request, live.as_ref(), stated)?;
        return Ok(txn.reply(stored, live.is_none()));
    }
    let (live, new) = match patch {
        Patch::Merge(patch) if is_of_status_alone(entry, request, patch) => {
            let live = LiveObject::find_partial(txn, entry, &request.target)?;
            let stated = patches::merge(status_writes::select_allowed_fields(live.value()), patch);
            let new = status_writes::decode_status(txn, entry, request, live.value(), stated)?;
            (live, new)
        }
        _ => {
            let live = LiveObject::whole(txn.find(entry, &request.target)?);
            let pruned = without_nulls_in_lists(entry, patch);
            let patch = pruned.as_ref().unwrap_or(patch);
            let changed = apply_patch(txn, request, entry.schema(), live.value(), patch)?;
            (live, request_object::decode_object(txn, entry, request, changed)?)
        }
    };
    let stored = replace(txn, entry, request, &live, new, FieldTracking::of(request))?;
    Ok(txn.reply(stored, false))
}

/// In a list that a merge patch sets, `null` means "none" as elsewhere in it, and must not become an amount of 0. Custom
/// resources may have fields that hold it.
fn without_nulls_in_lists(entry: &KindEntry, patch: &Patch) -> Option<Patch> {
    fn prune(value: &mut Value) {
        match value {
            Value::Object(fields) => fields.values_mut().for_each(prune),
            list => json::drop_nulls(list),
        }
    }
    let Patch::Merge(patch) = patch else { return None };
    let mut patch = (!entry.is_custom()).then(|| patch.clone())?;
    prune(&mut patch);
    Some(Patch::Merge(patch))
}

fn is_of_status_alone(entry: &KindEntry, request: &Request, patch: &Value) -> bool {
    status_writes::is_status_write(entry, request)
        && json::find(patch, "metadata.managedFields").is_none()
        && patch.as_object().is_some_and(|patch| patch.keys().all(|field| status_writes::is_allowed_field(field)))
}

/// Applies any patch but a server-side apply to a document.
pub fn apply_patch(
    txn: &mut WriteTxn<'_>,
    request: &Request,
    schema: &Schema,
    document: &Value,
    patch: &Patch,
) -> StatusResult<Value> {
    match patch {
        Patch::Json(operations) => {
            let step = CostlyStep { name: "patch", target: &request.target, inputs: [document, operations] };
            let patched = step.run(txn, |txn| {
                let may_run = txn.allowance.spend(deferred_work::patch_cost(patch));
                Ok(may_run.then(|| json_patch(request, schema, document, operations)).transpose()?)
            })?;
            Ok(patched.unwrap_or_default())
        }
        Patch::Merge(patch) => Ok(patches::merge(document.clone(), patch)),
        Patch::Strategic(Value::Null) => Ok(document.clone()),
        Patch::Strategic(patch) => {
            let mut patched = patches::strategic(schema, document, patch)?;
            // Kubernetes ignores these in such a patch, and Ansible names the workload's kind when it patches a Scale.
            json::copy_field(&mut patched, "apiVersion", document);
            json::copy_field(&mut patched, "kind", document);
            Ok(patched)
        }
        Patch::Apply(_) => Err(Status::unsupported_media_type("an apply patch is not supported for this request")),
    }
}

/// Operations name the paths and values of the form that their client has read. The likelier form is tried first: earlier
/// releases showed the stored form to all clients, and the console reads the Go form as every browser does.
fn json_patch(request: &Request, schema: &Schema, stored: &Value, operations: &Value) -> Result<Value, PatchError> {
    let attempt = |in_go_form: bool| -> Result<Value, PatchError> {
        if !in_go_form {
            return patches::json(stored, operations);
        }
        let mut patched = patches::json(&schema.go_form(stored), operations)?;
        schema.keep_stored_form(&mut patched, stored);
        Ok(patched)
    };
    let in_go_form = request_object::is_of_kubernetes_client(request);
    attempt(in_go_form).or_else(|error| match error.fault {
        PatchErrorKind::Unfit if schema.go_form(stored) != *stored => attempt(!in_go_form).map_err(|_| error),
        _ => Err(error),
    })
}

/// Server-side apply: merges what a manager applied into the object, or creates the object from it.
pub fn server_side_apply(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    live: Option<&LiveObject>,
    mut stated: Value,
) -> StatusResult<Arc<Object>> {
    if request.options.field_manager.is_empty() {
        let why = "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch";
        return Err(Status::new(422, "Invalid", why));
    }
    retain_settable_fields(entry, request, &mut stated);
    let previous_managers = exact_rollback::take_managers(request, &mut stated);
    let manager = managed_fields::manager(entry, request);
    let force = request.options.force;
    let before = live.map(|live| live.value());
    let unpinned = image_pins::before_apply(entry, request, before);
    let headless = stable_address::before_apply(before, &stated);
    let base = unpinned.as_ref().or(headless.as_ref()).or(before);
    let shown = base.and_then(|base| as_client_sees_it(entry, request, base));
    let base = shown.as_ref().or(base);
    let mut merged = match (base, manager.name.as_str(), manager.subresource.as_str()) {
        (Some(base), CLI_MANAGER, "") => merge_own_manifest(txn, entry, request, base, &mut stated)?,
        (Some(base), KUBECTL_MANAGER, "") => {
            last_applied::apply(entry.schema(), base, &stated, &manager, force, txn.now)?
        }
        _ => apply::apply(entry.schema(), base, &stated, &manager, force, txn.now)?,
    };
    exact_rollback::remove_additions(txn, entry, request, &stated, &mut merged);
    own_managers::restore(&mut merged, previous_managers);
    if entry.is_custom() {
        request_object::check_merged(entry, &mut merged, before)?;
    }
    match live {
        Some(live) => replace(txn, entry, request, live, merged, FieldTracking::Done),
        None => {
            let (resource, name) = (entry.kind.resource(), &request.target.name);
            if let Some(uid) = find_text(&stated, "metadata.uid") {
                let why =
                    format!("uid mismatch: the provided object specified uid {uid}, and no existing object was found");
                return Err(Status::conflict(&resource, name, why));
            }
            if !request.target.subresource.is_empty() || find_text(&stated, "metadata.resourceVersion").is_some() {
                return Err(Status::not_found(&resource, name));
            }
            if let Some(why) = &request.options.creation_refused {
                return Err(Status::forbidden(&resource, name, why));
            }
            create_decoded(txn, entry, request, merged, FieldTracking::Done)
        }
    }
}

/// Merges a manifest of `copepod apply` or of a release, and warns about the edits that it overwrites.
fn merge_own_manifest(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    live: &Value,
    stated: &mut Value,
) -> StatusResult<Value> {
    let label = format!("{}/{}", entry.kind.singular, request.target.name);
    let autoscaled = AutoscaledReplicas::find(txn, entry, request, live);
    if let Some(size) = &autoscaled
        && size.remove_from(stated).is_some_and(|replicas| replicas != size.replicas)
    {
        txn.warn(format!(
            "{label}: the manifest's replicas are ignored, because the autoscaler {} controls them (currently {})",
            size.autoscaler, size.replicas
        ));
    }

    let manager = managed_fields::manager(entry, request);
    let (mut merged, mut overwritten) =
        own_managers::apply(entry, live, stated, &manager, request.options.force, txn.now)?;
    overwritten.extend(overridden_variables::remove(txn, entry, request, live, stated, &mut merged));
    if let Some(size) = &autoscaled {
        size.restore(&mut merged);
    }
    last_applied::keep_annotation(request, live, stated, &mut merged);
    if super::stopped_workloads::keeps_stop(request, live) {
        overwritten.retain(|field| !super::stopped_workloads::STOP_FIELDS.contains(&field.as_str()));
    }

    if !overwritten.is_empty() {
        txn.warn(format!("{label}: the manifest overwrites edits of {}", overwritten.join(", ")));
    }
    Ok(merged)
}

/// The Go form without its nulls. Against the stored form, two managers that apply the same empty structure would conflict.
fn as_client_sees_it(entry: &KindEntry, request: &Request, stored: &Value) -> Option<Value> {
    (!entry.is_custom() && request_object::is_of_kubernetes_client(request)).then(|| {
        let mut shown = entry.schema().go_form(stored);
        entry.schema().normalize(&mut shown);
        shown
    })
}

/// Drops the fields that this subresource cannot set, so that no manager comes to own them.
fn retain_settable_fields(entry: &KindEntry, request: &Request, stated: &mut Value) {
    let subresource = &*request.target.subresource;
    if let Some(field_subresource) = entry.field_subresource(subresource) {
        *stated = field_subresource.stated(stated);
    } else if subresource == "status" {
        if let Some(map) = stated.as_object_mut() {
            map.retain(|field, _| status_writes::is_allowed_field(field));
        }
        if let Some(metadata) = stated.get_mut("metadata") {
            status_writes::protected_metadata(entry, request).for_each(|field| json::remove(metadata, field));
        }
    } else if entry.has_status() {
        json::remove(stated, "status");
    }
}
