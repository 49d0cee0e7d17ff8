//! The HorizontalPodAutoscaler: more pods under load, and fewer without it.

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LabCluster, PATIENCE, fetch_within, hello_manifest, text};

/// Pods that use processor time for as long as a ConfigMap says so. Each requests a tenth of a core.
fn workers() -> String {
    let script = "while :; do if grep -q busy /load/level; then :; else sleep 0.2; fi; done";
    let container = json!({
        "name": "worker", "image": BUSYBOX, "command": ["sh", "-c", script],
        "resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "100m"}},
        "volumeMounts": [{"name": "load", "mountPath": "/load"}],
    });
    let volumes = json!([{"name": "load", "configMap": {"name": "load"}}]);
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "worker"},
        "spec": {
            "replicas": 1,
            "selector": {"matchLabels": {"app": "worker"}},
            "template": {
                "metadata": {"labels": {"app": "worker"}},
                "spec": {"containers": [container], "volumes": volumes, "terminationGracePeriodSeconds": 0},
            },
        },
    });
    format!("{}\n---\n{deployment}", load("busy"))
}

fn load(level: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "load"}, "data": {"level": level}})
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_deployment_follows_its_load() {
    let cluster = LabCluster::up(3, 2);
    cluster.apply(&workers());
    cluster.until_ready("worker", 1);
    let kubectl = |words: &str| cluster.kubectl(words);
    kubectl("autoscale deployment worker --cpu-percent=50 --min=1 --max=3");
    cluster.until_ready("worker", 3);
    let scaler = cluster.get(&["hpa", "worker"]);
    assert_eq!(scaler["status"]["desiredReplicas"], 3, "{scaler:#}");
    assert!(kubectl("describe hpa worker").contains("SuccessfulRescale"));
    cluster.until("the autoscaler tells the load", || kubectl("get hpa worker").contains("%/50%"));

    // Users see the same usage as the autoscaler, on every server.
    cluster.until("the use of each pod is known", || {
        let told = cluster.try_kubectl(&["top", "pods", "--no-headers", "-l", "app=worker"]);
        told.status.success() && text(&told).lines().count() == 3
    });
    let nodes = kubectl("top nodes --no-headers");
    assert!(nodes.lines().count() == 2 && nodes.contains('%'), "{nodes}");
    assert!(kubectl("top pods --containers --sum").contains("worker"));
    let told = cluster.ok(&["top", "pods"]);
    assert!(told.starts_with("NAME") && told.lines().count() == 4, "{told}");
    assert!(cluster.ok(&["top"]).contains("n2"));

    // A new leader has the usage too, and does not take missing samples for idleness.
    cluster.ok(&["lab", "stop", &cluster.leader()]);
    let fast = r#"{"spec":{"behavior":{"scaleDown":{"stabilizationWindowSeconds":0}}}}"#;
    cluster.until("another server leads", || {
        cluster.try_kubectl(&["patch", "hpa", "worker", "-p", fast]).status.success()
    });
    cluster.apply(&load("idle").to_string());
    cluster.until_ready("worker", 1);
    let scaler = cluster.get(&["hpa", "worker"]);
    assert_eq!(scaler["status"]["desiredReplicas"], 1, "{scaler:#}");
}

fn autoscaler(target: &str, least: u32, metrics: &Value) -> Value {
    json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": target},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": target},
            "minReplicas": least, "maxReplicas": 3, "metrics": metrics, "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}},
        },
    })
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_first_request_brings_back_an_application_without_pods() {
    let cluster = LabCluster::up(1, 1);
    cluster.apply(&hello_manifest(1, "awake"));
    cluster.kubectl("create ingress hello --rule=test/*=hello:80");
    let requests = json!([{"type": "Object", "object": {
        "describedObject": {"apiVersion": "v1", "kind": "Service", "name": "hello"},
        "metric": {"name": "gateway-requests-per-second"}, "target": {"type": "AverageValue", "averageValue": "100"},
    }}]);
    cluster.until_ready("hello", 1);
    cluster.apply(&autoscaler("hello", 0, &requests).to_string());
    cluster.until("no pod is left", || cluster.items(&["pods"]).is_empty());
    let answer = fetch_within(PATIENCE, &format!("{}:80", cluster.node_address("n1")), "/");
    assert!(answer.as_ref().is_ok_and(|answer| answer.starts_with("awake")), "{answer:?}");
}

/// Pods that have a metric of their own, and answer as Prometheus does.
const MEASURED: &str = r#"mkdir -p /tmp/api/v1; echo 'jobs{queue="a"} 2' > /tmp/metrics
echo '{"data": {"resultType": "scalar", "result": [0, "25"]}}' > /tmp/api/v1/query; exec busybox httpd -f -p 9090 -h /tmp"#;

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn pods_and_prometheus_are_asked_for_metrics() {
    let cluster = LabCluster::up(1, 1);
    let create = ["create", "deployment", "worker", "--image", BUSYBOX, "--", "sh", "-c", MEASURED];
    assert!(cluster.try_kubectl(&create).status.success());
    cluster.kubectl("expose deployment worker --port=9090");
    let source =
        |name: &str| json!({"metric": {"name": name}, "target": {"type": "AverageValue", "averageValue": "10"}});
    let metrics =
        json!([{"type": "Pods", "pods": source("jobs")}, {"type": "External", "external": source("waiting")}]);
    let mut scaler = autoscaler("worker", 1, &metrics);
    scaler["metadata"]["annotations"] = json!({
        "copepod.io/scrape": "9090", "copepod.io/prometheus": "worker:9090", "query.copepod.io/waiting": r#"sum(a{b="c d"})"#,
    });
    cluster.apply(&scaler.to_string());
    cluster.until_ready("worker", 3);
    cluster.until("the pods' own metric is told", || cluster.kubectl("get hpa worker").contains(" 2/10"));
}
