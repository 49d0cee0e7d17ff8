//! Workloads that `copepod stop` has stopped, and the ordered stop of a project that is being deleted.

use serde_json::{Value, json};

use crate::{
    Resource,
    json::{at, text_at},
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, NETWORK_POLICIES, SERVICES},
};

/// The annotation of a stopped workload, with its previous number of replicas if it has one. It keeps a DaemonSet from
/// running pods, and an autoscaler from scaling up. Servers remove it when the workload is scaled up or resumed.
pub const STOPPED: &str = "copepod.io/stopped";

/// The finalizer that keeps an object of a deleted Compose project until the pods that need it have exited.
pub const STOP_ORDER_FINALIZER: &str = "compose.copepod.io/stop-order";

/// The kinds that get `STOP_ORDER_FINALIZER`.
pub const STOP_ORDER_KINDS: [Resource; 6] = [DEPLOYMENTS, DAEMON_SETS, CRON_JOBS, JOBS, SERVICES, NETWORK_POLICIES];

/// How long a pod is awaited beyond its grace period. A pod that takes longer is probably on a node that is down.
pub const EXIT_MARGIN_SECONDS: i64 = 30;

/// Returns whether a workload was stopped, and has not been scaled up or resumed since.
pub fn is_stopped(workload: &Value) -> bool {
    let is_idle = match text_at(workload, "kind") {
        "DaemonSet" => true,
        "CronJob" => *at(workload, "spec.suspend") == true,
        _ => *at(workload, "spec.replicas") == 0,
    };
    is_idle && at(workload, "metadata.annotations").get(STOPPED).is_some()
}

/// Returns the merge patch that stops a workload.
pub fn stop_patch(workload: &Value) -> Value {
    let (record, spec) = match text_at(workload, "kind") {
        "DaemonSet" => ("true".to_owned(), json!({})),
        "CronJob" => ("true".to_owned(), json!({"suspend": true})),
        _ => (at(workload, "spec.replicas").as_u64().unwrap_or(1).to_string(), json!({"replicas": 0})),
    };
    json!({"metadata": {"annotations": {STOPPED: record}}, "spec": spec})
}

/// Returns the merge patch that starts a workload with its previous number of replicas, or at least `replicas_min`.
pub fn start_patch(workload: &Value, replicas_min: u32) -> Value {
    let record = at(workload, "metadata.annotations").get(STOPPED).and_then(Value::as_str);
    let replicas = record.and_then(|record| record.parse::<u32>().ok()).unwrap_or(1).max(replicas_min);

    let spec = match text_at(workload, "kind") {
        "DaemonSet" => json!({}),
        "CronJob" => json!({"suspend": false}),
        _ => json!({"replicas": replicas}),
    };
    json!({"metadata": {"annotations": {STOPPED: null}}, "spec": spec})
}
