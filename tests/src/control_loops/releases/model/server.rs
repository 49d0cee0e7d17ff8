//! Carries out a client's transaction with the API server's own decisions, for a user who may do anything.

use std::collections::BTreeSet;

use copepod_api::{StatusResult, releases::ReleaseOrder, transactions::ApplyRequest};
use copepod_history::changed_fields;
use copepod_project::plan::DeployPlan;
use copepod_registry::{TxnEnv, transact};
use copepod_releases::{
    ReleaseDraft, ReleaseStart,
    transaction::{TxnWrites, check_foreign_writes},
};
use serde_json::json;

use crate::control_loops::{Cluster, releases::ada};

/// Returns the request of a plan as the server reads it.
pub(super) fn received(plan: &DeployPlan) -> ApplyRequest {
    serde_json::from_value(json!(plan.whole_request())).unwrap()
}

pub(super) fn rollback_request(project: &str, number: u64) -> ApplyRequest {
    let order = ReleaseOrder {
        namespace: "default".into(),
        project: project.into(),
        rollback_to: Some(number),
        ..ReleaseOrder::default()
    };
    ApplyRequest { release: Some(order), ..ApplyRequest::default() }
}

/// Returns what the server commits for a request. The result has no records unless the request is a release.
pub(super) fn prepare(cluster: &Cluster, request: ApplyRequest) -> StatusResult<ReleaseStart> {
    let Cluster { view, now, .. } = cluster;
    let TxnWrites { requests, order, foreign, .. } = TxnWrites::of(request, &ada(), view, &|_| true)?;
    check_foreign_writes(&foreign)?;

    let Some(order) = order else { return Ok(ReleaseStart { writes: requests, ..ReleaseStart::default() }) };
    let draft = match order.rollback_to {
        None => ReleaseDraft::of_apply(view, order, requests)?,
        Some(number) if !requests.is_empty() => ReleaseDraft::keeping_variables(view, order, number, requests)?,
        Some(number) => {
            let history = copepod_releases::history(view, &order.namespace, &order.project);
            ReleaseDraft::of_rollback(view, &history, number, &ada())?
        }
    };

    let trial = transact(view, &draft.trial(view), &mut TxnEnv { now: *now, dice: &mut || 7 })?;
    let mut changed = BTreeSet::new();
    for event in &trial.events {
        let [before, after] = [view, &trial.view].map(|view| view.object(&event.object.key).map(|it| it.to_value()));
        if !changed_fields(before, after).is_empty() {
            changed.insert(event.object.key.clone());
        }
    }
    draft.start(view, &changed, *now)
}

pub(super) fn commit(cluster: &mut Cluster, start: ReleaseStart) {
    cluster.submit(&[start.writes, start.records].concat());
}
