//! Keeps a restored cluster from repeating Jobs that were running at the time of the backup. The original cluster has
//! probably completed them since.

use std::collections::HashSet;

use copepod_api::{
    Object, Op, Timestamp,
    json::{list_at, set_field},
    resource::{JOBS, PODS},
    time,
};
use copepod_store::{TxnError, View};
use serde_json::{Value, json};

use super::RestorePurpose;
use crate::restored_state::{amended, delete, put};

/// Marks the unfinished runs of CronJobs as failed, and in a rehearsal all unfinished Jobs. Also returns their names.
pub(super) fn end(view: View, purpose: RestorePurpose, now: Timestamp) -> Result<(View, Vec<String>), TxnError> {
    let conditions = ["FailureTarget", "Failed"].map(|type_| {
        json!({
            "type": type_, "status": "True", "reason": "ClusterRestored", "lastTransitionTime": time::rfc3339(now),
            "message": "it was running when the backup was taken, and is not repeated because it may have completed",
        })
    });

    let mut ops: Vec<Op> = Vec::new();
    let mut names = Vec::new();
    for job in view.objects(&JOBS, None).filter(|job| is_running(job)) {
        let is_scheduled = job.meta.controller().is_some_and(|owner| owner.kind == "CronJob");
        if !is_scheduled && purpose == RestorePurpose::Recovery {
            continue;
        }

        let mut value = job.value().clone();
        set_field(&mut value, ["status", "conditions"], json!(conditions));
        if let Some(status) = value.get_mut("status").and_then(Value::as_object_mut) {
            status
                .retain(|field, _| !["active", "ready", "terminating", "uncountedTerminatedPods"].contains(&&**field));
            status.entry("startTime").or_insert_with(|| time::rfc3339(now).into());
        }
        ops.push(put(job, &value));
        ops.extend(view.dependents(&job.meta.uid).filter(|it| it.key.resource == PODS).map(|pod| delete(pod)));
        names.push(format!("{}/{}", job.key.namespace(), job.key.name()));
    }

    // A pod can have several owners, and a second deletion would be refused.
    let mut seen = HashSet::new();
    ops.retain(|op| seen.insert(op.key().clone()));
    Ok((amended(view, ops)?, names))
}

fn is_running(job: &Object) -> bool {
    const DECIDED: [&str; 4] = ["Complete", "Failed", "SuccessCriteriaMet", "FailureTarget"];

    let mut conditions = list_at(job.value(), "status.conditions").iter().filter(|it| it["status"] == "True");
    job.value()["spec"]["suspend"] != true && !conditions.any(|it| DECIDED.iter().any(|type_| it["type"] == *type_))
}
