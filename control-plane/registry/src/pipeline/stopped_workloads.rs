//! Ends the stop of a workload: `copepod apply` starts it, as `docker compose up` does. A rollback and a change of
//! variables leave it stopped.

use copepod_api::{
    Patch, Request, RequestAction, patch,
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

/// Starts a stopped workload that is applied, and removes the annotation from one that runs again.
pub fn update(txn: &mut WriteTxn<'_>, entry: &KindEntry, request: &Request, new: &mut Value) {
    if !["", "scale"].contains(&&*request.target.subresource)
        || ![DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, CRON_JOBS].contains(&request.target.resource)
        || at(new, "metadata.annotations").get(STOPPED).is_none()
    {
        return;
    }

    if applied_manifest(request).is_some_and(asks_to_run) {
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

fn applied_manifest(request: &Request) -> Option<&Value> {
    match (&request.options.purpose, &request.action) {
        (Some(TxnPurpose::Apply(_)), RequestAction::Patch { patch: Patch::Apply(manifest) }) => {
            (!request.options.changes_variables).then_some(manifest)
        }
        _ => None,
    }
}

fn asks_to_run(manifest: &Value) -> bool {
    *at(manifest, "spec.replicas") != 0
        && *at(manifest, "spec.suspend") != true
        && at(manifest, "metadata.annotations").get(STOPPED).is_none()
}
