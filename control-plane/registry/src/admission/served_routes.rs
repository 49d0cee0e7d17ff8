//! Ingresses, Gateways and routes that the nodes serve: records the order of their claims on hosts and ports, and rejects those that
//! would cost servers and nodes too much. Warns of annotations that have no effect. The rules are in the crate `gateways`.

use copepod_api::{
    EncodedObject, Key, Op, Precondition, Status, StatusResult, Txn, request::managers::CLI_MANAGER,
    resource::INGRESSES, validation::field::FieldErrors,
};
use copepod_gateways::{
    claim_order::CLAIM_ORDER,
    claims::{order_after, refusals},
    ingress_reports::write_warnings,
    listeners::KnownListeners,
    objects::{GATEWAYS, LISTENER_SETS, route_kind},
    shared_limits,
};
use copepod_store::View;
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{self, at, find_text, map_at},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, validate, ..NONE };

const TAKEN_WARNINGS_MAX: usize = 5;

fn is_concerned(write: &ObjectWrite<'_>) -> bool {
    let resource = &write.request.target.resource;
    [INGRESSES, GATEWAYS, LISTENER_SETS].contains(resource) || route_kind(resource).is_some()
}

fn recorded(object: &Value) -> Option<&str> {
    at(object, "metadata.annotations").get(CLAIM_ORDER)?.as_str()
}

/// Whether an update leaves alone all that gateways read.
pub(super) fn asks_for_the_same(write: &ObjectWrite<'_>, new: &Value) -> bool {
    let annotations = |object| map_at(object, "metadata.annotations").filter(|(name, _)| *name != CLAIM_ORDER);
    write.old.is_some_and(|old| at(old, "spec") == at(new, "spec") && annotations(old).eq(annotations(new)))
}

/// The cluster as it would be with the object. `None` for a malformed one, which validation rejects.
pub(super) fn with_object(txn: &WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> Option<(View, Key)> {
    // No object can have the name that stands in for one that is yet to be generated.
    let name = find_text(object, "metadata.name").unwrap_or("-");
    let key = Key::new(write.entry.resource(), write.namespace(), name);
    let put = Op::Put { key: key.clone(), body: EncodedObject::encode(object), expect: Precondition::Any };
    let (view, _) = txn.view.apply(&Txn { ops: vec![put] }, txn.now).ok()?;
    Some((view, key))
}

/// Replaces whatever the client has sent as the record.
fn mutate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &mut Value) -> StatusResult<()> {
    if !is_concerned(write) {
        return Ok(());
    }
    let record = match asks_for_the_same(write, object) {
        true => write.old.and_then(recorded).map(str::to_owned),
        false => with_object(txn, write, object).map(|(after, key)| order_after(&txn.view, &after, &key).to_string()),
    };
    let record = record.filter(|record| !record.is_empty());
    if record.as_deref() != recorded(object)
        && let Some(annotations) = json::object(object, "metadata").and_then(|it| json::object(it, "annotations"))
    {
        match record {
            Some(record) => json::set(annotations, CLAIM_ORDER, record),
            None => json::remove(annotations, CLAIM_ORDER),
        }
    }
    Ok(())
}

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    if !is_concerned(write) {
        return Ok(());
    }
    // The status of an Ingress may be written together with its annotations.
    if !write.request.target.subresource.is_empty() && write.old.and_then(recorded) != recorded(object) {
        return Err(write.forbidden(object, format_args!("the annotation {CLAIM_ORDER} is set by the server")));
    }
    let warns = write.is_of(&INGRESSES) && write.request.target.subresource.is_empty();
    let is_admitted = write.is_of(&GATEWAYS) || write.is_of(&LISTENER_SETS) || asks_for_the_same(write, object);
    if is_admitted && !warns {
        return Ok(());
    }
    let Some((after, key)) = with_object(txn, write, object) else { return Ok(()) };
    if let Some(ingress) = after.object(&key).filter(|_| warns) {
        let options = &write.request.options;
        let warnings = write_warnings(&txn.view, ingress, options.dry_run, options.field_manager == CLI_MANAGER);
        warnings.into_iter().for_each(|warning| txn.warn(warning));
    }
    if is_admitted {
        return Ok(());
    }
    // Only a contested claim is recorded.
    if let Some(stored) = after.object(&key).filter(|_| recorded(object).is_some()) {
        let taken = refusals(&mut KnownListeners::new(&after), stored).into_iter().take(TAKEN_WARNINGS_MAX);
        taken.for_each(|why| txn.warn(format!("{}: {why}", key.name())));
    }
    shared_limits::admit(&txn.view, &after, &key).map_err(|excess| {
        let mut errors = FieldErrors::default();
        errors.forbidden(&excess.field, &excess.message);
        Status::invalid(&write.entry.kind, key.name(), errors)
    })
}
