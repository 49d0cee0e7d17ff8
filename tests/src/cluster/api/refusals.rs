//! Pods that the API refuses: a quota is used up, or a policy forbids them.

use serde_json::Value;

use crate::cluster::harness::{BUSYBOX, LabCluster};

const OWNERS: [&str; 4] = ["Deployment", "ReplicationController", "DaemonSet", "Job"];

fn manifest(kind: &str) -> String {
    let name = kind.to_lowercase();
    let version = match kind {
        "Job" => "batch/v1",
        "ReplicationController" => "v1",
        _ => "apps/v1",
    };
    let selector = match kind {
        "Job" => "parallelism: 2, completions: 2".to_owned(),
        "ReplicationController" => format!("replicas: 2, selector: {{app: {name}}}"),
        "DaemonSet" => format!("selector: {{matchLabels: {{app: {name}}}}}"),
        _ => format!("replicas: 2, selector: {{matchLabels: {{app: {name}}}}}"),
    };
    let policy = if kind == "Job" { "Never" } else { "Always" };
    format!(
        "{{apiVersion: {version}, kind: {kind}, metadata: {{name: {name}}}, spec: {{{selector}, template: {{metadata: \
         {{labels: {{app: {name}}}}}, spec: {{restartPolicy: {policy}, terminationGracePeriodSeconds: 0, containers: \
         [{{name: c, image: '{BUSYBOX}', args: [-c, sleep 3600]}}]}}}}}}}}\n---\n"
    )
}

#[test]
#[ignore = "needs root, cluster"]
fn refused_pods_are_told_and_come_when_the_quota_allows_them() {
    let cluster = LabCluster::up(1, 1);
    let quota = |pods: u32| {
        cluster.apply(&format!(
            "{{apiVersion: v1, kind: ResourceQuota, metadata: {{name: few}}, spec: {{hard: {{pods: {pods}}}}}}}"
        ))
    };
    quota(0);
    cluster.apply(&OWNERS.map(manifest).concat());
    let refusals = || {
        let events = cluster.items(&["events"]);
        events.into_iter().filter(|event| event["reason"] == "FailedCreate").collect::<Vec<Value>>()
    };
    cluster.until("each says why it has no pods", || refusals().len() >= OWNERS.len());
    for event in refusals() {
        let message = event["message"].as_str().unwrap_or_default();
        assert!(message.contains("exceeded quota: few"), "{message}");
    }
    cluster.until("`why` names the quota", || cluster.ok(&["why", "job/job"]).contains("exceeded quota: few"));
    cluster.until("the Job has started", || cluster.get(&["jobs", "job"])["status"]["startTime"].is_string());

    // One pod fits. Its owner's status shows it, although the other pods are refused.
    quota(1);
    let ready = || OWNERS.iter().map(|kind| cluster.ready_pods(&kind.to_lowercase()).len()).sum::<usize>();
    cluster.until("one runs", || ready() == 1);
    cluster.until("its owner knows", || {
        let known = |what: &str, field: &str| {
            cluster.items(&[what]).iter().filter_map(|owner| owner["status"][field].as_u64()).sum::<u64>()
        };
        let sets = known("replicasets", "readyReplicas") + known("replicationcontrollers", "readyReplicas");
        sets + known("daemonsets", "numberReady") + known("jobs", "ready") == 1
    });
    // Repeated refusals make one event. The message depends on whether it was the first or the second pod, so there may
    // be two.
    let told = refusals();
    assert!(told.len() <= 3 * OWNERS.len(), "{} events: {told:#?}", told.len());
    quota(20);
    cluster.until("all run", || ready() == 7);
    cluster.until("nothing is said to be refused", || {
        ["deployments", "replicationcontrollers", "daemonsets", "jobs"].iter().all(|what| {
            !cluster.items(&[what]).iter().any(|owner| owner["status"].to_string().contains("ReplicaFailure"))
        })
    });
}
