//! `copepod why` for pods that are scheduled and do not work.

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LabCluster};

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
