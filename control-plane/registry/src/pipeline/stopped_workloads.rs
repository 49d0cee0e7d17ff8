//! Decides whether a write ends the stop of a workload.
//!
//! A Compose service stays stopped through every apply, so that a release of another service does not start it. An apply
//! of other manifests starts their workloads. A rollback and a change of variables leave them stopped.

use copepod_api::{
    Patch, Request, RequestAction,
    compose::PROJECT_LABEL,
    patch,
    request::TxnPurpose,
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, STATEFUL_SETS},
    stops::{self, STOPPED},
};
use serde_json::Value;

use crate::{
    KindEntry,
    json::{self, at},
    write_txn::WriteTxn,
};

/// The fields that a stop edits.
pub const STOP_FIELDS: [&str; 2] = [".spec.replicas", ".spec.suspend"];

/// Keeps or ends the stop of a workload that is applied, and removes the annotation from one that runs again.
pub fn update(txn: &mut WriteTxn<'_>, entry: &KindEntry, request: &Request, new: &mut Value, old: &Value) {
    if !["", "scale"].contains(&&*request.target.subresource)
        || ![DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, CRON_JOBS].contains(&request.target.resource)
        || at(new, "metadata.annotations").get(STOPPED).is_none()
    {
        return;
    }

    if keeps_stop(request, old) {
        // The manifest's number of replicas becomes the one that `copepod start` restores.
        if !stops::is_stopped(new) {
            let stop = stops::stop_patch(new);
            *new = patch::merge(new.take(), &stop);
        }
    } else if !request.options.changes_variables && applied_manifest(request).is_some_and(asks_to_run) {
        txn.warn(format!("{}/{} was stopped, and this apply starts it", entry.kind.singular, request.target.name));
        if stops::is_stopped(new) {
            let start = stops::start_patch(new, 0);
            *new = patch::merge(new.take(), &start);
        }
    }

    if !stops::is_stopped(new)
        && let Some(annotations) = json::find_mut(new, "metadata.annotations")
    {
        json::remove(annotations, STOPPED);
    }
}

/// Returns whether a request applies or rolls back a Compose service that is stopped.
pub fn keeps_stop(request: &Request, live: &Value) -> bool {
    let RequestAction::Patch { patch: Patch::Apply(manifest) } = &request.action else { return false };
    matches!(request.options.purpose, Some(TxnPurpose::Apply(_) | TxnPurpose::Rollback(_)))
        && at(manifest, "metadata.labels").get(PROJECT_LABEL).is_some()
        && stops::is_stopped(live)
}

fn applied_manifest(request: &Request) -> Option<&Value> {
    match (&request.options.purpose, &request.action) {
        (Some(TxnPurpose::Apply(_)), RequestAction::Patch { patch: Patch::Apply(manifest) }) => Some(manifest),
        _ => None,
    }
}

fn asks_to_run(manifest: &Value) -> bool {
    *at(manifest, "spec.replicas") != 0
        && *at(manifest, "spec.suspend") != true
        && at(manifest, "metadata.annotations").get(STOPPED).is_none()
}
