//! `copepod why` for pods that are scheduled and do not work, or do not listen.

use serde_json::{Value, json};

use crate::cluster::{
    harness::{BUSYBOX, LabCluster},
    operations::endpoint,
};

#[test]
#[ignore = "needs root, cluster"]
fn the_cause_is_told_with_the_last_words() {
    let cluster = LabCluster::up(1, 1);
    let pod = |name: &str, more: Value| {
        let mut container = json!({"name": "main", "image": BUSYBOX, "command": ["sh", "-c", "sleep 3600"]});
        container["volumeMounts"] = json!([{"name": "settings", "mountPath": "/settings"}]);
        container.as_object_mut().unwrap().extend(more.as_object().cloned().unwrap_or_default());
        let volumes = json!([{"name": "settings", "configMap": {"name": name, "optional": name != "bare"}}]);
        let spec = json!({"terminationGracePeriodSeconds": 0, "containers": [container], "volumes": volumes});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
    };
    let probe = json!({"exec": {"command": ["sh", "-c", "echo no database; exit 1"]}, "periodSeconds": 1});
    let pods = [
        pod("crash", json!({"command": ["sh", "-c", "echo cannot open /etc/app.conf >&2; exit 3"]})),
        pod("unready", json!({"command": ["sh", "-c", "echo serving; sleep 3600"], "readinessProbe": probe})),
        pod("bare", json!({})),
        pod("far", json!({"image": "127.0.0.1:1/far:1"})),
    ];
    let texts: Vec<String> = pods.iter().map(Value::to_string).collect();
    cluster.apply(&texts.join("\n---\n"));
    let table: [(&str, &[&str]); 4] = [
        ("crash", &["pod crash, container main:", "exited with code 3", "    cannot open /etc/app.conf", "hint: "]),
        ("unready", &["but not ready: Readiness probe failed: no database", "    serving", "hint: "]),
        ("bare", &["configmap \"bare\" not found", "hint: "]),
        ("far", &["failed to pull the image 127.0.0.1:1/far:1: ", "Connection refused", "hint: "]),
    ];
    for (pod, words) in table {
        cluster.until(&format!("it is said why {pod} does not get on"), || {
            let told = cluster.ok(&["why", &format!("pod/{pod}")]);
            words.iter().all(|word| told.contains(word))
        });
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn every_server_names_the_pod_of_a_service_that_refuses_connections() {
    let cluster = LabCluster::up(3, 1);
    let labels = json!({"app": "api"});
    let pod = |name: &str, script: &str| {
        let container = json!({"name": "main", "image": BUSYBOX, "command": ["sh", "-c", script]});
        let spec = json!({"terminationGracePeriodSeconds": 0, "containers": [container]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels}, "spec": spec})
    };
    let spec = json!({"selector": labels, "ports": [{"port": 80, "targetPort": 8000}]});
    let objects = [
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "api"}, "spec": spec}),
        pod("open", "exec busybox httpd -f -p 8000 -h /bin"),
        pod("closed", "echo the listener has ended; exec busybox httpd -f -p 127.0.0.1:8000 -h /bin"),
    ];
    cluster.apply(&objects.map(|object| object.to_string()).join("\n---\n"));
    cluster.until_ready("api", 2);

    for server in ["s1", "s2", "s3"] {
        cluster.until(&format!("{server} names the pod"), || {
            let told = cluster.ok(&["why", "service/api", "--server", &endpoint(&cluster, server)]);
            told.starts_with("pod closed, container main:\n  it is ready, but refuses")
                && told.contains("    the listener has ended")
                && !told.contains("pod open")
        });
    }
}
