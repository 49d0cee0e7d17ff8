//! Makes a rollback restore pod templates and configuration exactly.
//!
//! A server-side apply keeps the fields that other managers have added, such as a variable from `kubectl set env`. After
//! a rollback, the pods would then differ from those of the release. So these parts are replaced instead of merged.

use std::collections::BTreeSet;

use copepod_api::{
    Request,
    apply::{self, ApplyError, FieldManager},
    config_copies::{PINS, RECONFIGURED},
    json::{self, at, find_mut, has, set_field},
    pulled_images::RESTARTED_AT,
    request::{TxnPurpose, managers::ROLLBACK_MANAGER},
    resource::{CONFIG_MAPS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, SECRETS, STATEFUL_SETS},
};
use serde_json::{Value, json};

use super::{managed_fields, own_managers};
use crate::{KindEntry, write_txn::WriteTxn};

/// These annotations of a template are not edits, and removing them would restart its pods.
const KEPT_ANNOTATIONS: [&str; 3] = [PINS, RECONFIGURED, RESTARTED_AT];

const DATA_FIELDS: [&str; 3] = ["data", "binaryData", "stringData"];

/// Takes the managed fields out of the manifest of an automatic rollback. They are those before the failed release.
pub fn take_managers(request: &Request, manifest: &mut Value) -> Vec<Value> {
    if matches!(request.options.purpose, Some(TxnPurpose::Rollback(_)))
        && let Some(Value::Object(metadata)) = manifest.get_mut("metadata")
        && let Some(Value::Array(entries)) = metadata.remove("managedFields")
    {
        return entries;
    }
    Vec::new()
}

/// If the request is part of a rollback, removes from the merged template or data what the manifest does not have.
pub fn remove_additions(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    manifest: &Value,
    merged: &mut Value,
) {
    if !matches!(request.options.purpose, Some(TxnPurpose::Rollback(_))) {
        return;
    }

    let mut manifest = manifest.clone();
    json::drop_nulls(&mut manifest);
    entry.schema().normalize(&mut manifest);

    // A manifest without a selector, a schedule or data describes only a part of an object that somebody else fills.
    let before = merged.clone();
    let resource = entry.kind.resource();
    if [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS].contains(&resource) && has(&manifest, "spec.selector") {
        replace_template(merged, &manifest, "spec.template");
    } else if resource == CRON_JOBS && has(&manifest, "spec.schedule") {
        replace_template(merged, &manifest, "spec.jobTemplate.spec.template");
    } else if [CONFIG_MAPS, SECRETS].contains(&resource) && !data_keys(&manifest).is_empty() {
        for field in DATA_FIELDS {
            json::copy_field(merged, field, &manifest);
        }

        let removed = Vec::from_iter(&data_keys(&before) - &data_keys(&manifest)).join(", ");
        if !removed.is_empty() {
            txn.warn(format!(
                "{}/{}: the rollback removes the keys {removed}",
                entry.kind.singular, request.target.name
            ));
        }
    }

    let edits = removed_edits(txn, entry, request, &before, merged).join(", ");
    if !edits.is_empty() {
        txn.warn(format!("{}/{}: the rollback removes edits of {edits}", entry.kind.singular, request.target.name));
    }

    // The removed fields lose their managers.
    let manager = FieldManager { name: ROLLBACK_MANAGER.to_owned(), ..managed_fields::manager(entry, request) };
    apply::track(entry.schema(), Some(&before), merged, &manager, txn.now);
}

/// Returns the paths of other managers in the spec of `before` that are missing in `after`. Both still have the same
/// managed fields, so these are the conflicts of an apply that would put the fields back.
fn removed_edits(
    txn: &WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    before: &Value,
    after: &Value,
) -> Vec<String> {
    if at(before, "spec") == at(after, "spec") {
        return Vec::new();
    }

    let mut after = after.clone();
    entry.apply_defaults(&mut after);
    let spec = json!({"spec": at(before, "spec")});
    match apply::apply(entry.schema(), Some(&after), &spec, &managed_fields::manager(entry, request), false, txn.now) {
        Err(ApplyError::Conflicts(all)) => own_managers::outermost(&all.into_iter().map(|it| it.field).collect()),
        _ => Vec::new(),
    }
}

fn data_keys(object: &Value) -> BTreeSet<&str> {
    DATA_FIELDS.iter().flat_map(|field| json::map_at(object, field)).map(|(key, _)| key).collect()
}

fn replace_template(merged: &mut Value, manifest: &Value, path: &str) {
    let Some((template, released)) = find_mut(merged, path).zip(json::find(manifest, path)) else { return };
    let replaced = std::mem::replace(template, released.clone());

    for name in KEPT_ANNOTATIONS {
        if let Some(value) = at(&replaced, "metadata.annotations").get(name) {
            set_field(template, ["metadata", "annotations", name], value.clone());
        }
    }
}
