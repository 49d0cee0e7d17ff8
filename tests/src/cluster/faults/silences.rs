//! Nodes that are silent for a while, and whose pods are healthy all the time.

use std::{thread, time::Duration};

use serde_json::{Value, json};

use crate::cluster::harness::{HELLO, LabCluster, is_ready, string};

/// A Deployment and a StatefulSet without a grace period, each with a local volume. Both have the label `app: db`.
fn apply_databases(cluster: &LabCluster) {
    for (kind, name) in [("Deployment", "one"), ("StatefulSet", "two")] {
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}});
        let claim =
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": claim});
        let pod = json!({
            "terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
            "containers": [{"name": "db", "image": HELLO, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        });
        let labels = json!({"app": "db", "name": name});
        let spec =
            json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
        cluster.apply(&claim.to_string());
        cluster.apply(
            &json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string(),
        );
    }
    cluster.until_ready("db", 2);
}

fn containers(cluster: &LabCluster) -> Vec<Value> {
    let container = |pod: &Value| {
        let id = &pod["status"]["containerStatuses"][0]["containerID"];
        json!([pod["metadata"]["uid"], pod["metadata"]["deletionTimestamp"], id])
    };
    cluster.items(&["pods"]).iter().map(container).collect()
}

fn until_back(cluster: &LabCluster) {
    cluster.until("all nodes are back", || cluster.items(&["nodes"]).iter().all(|it| it["spec"]["taints"].is_null()));
    cluster.until_ready("db", 2);
}

#[test]
#[ignore = "needs root, cluster"]
fn pods_with_a_local_volume_outlast_the_silence_of_their_node() {
    let cluster = LabCluster::up(1, 2);
    cluster.ok(&["cordon", "n2"]);
    apply_databases(&cluster);
    let before = containers(&cluster);
    // The eviction of this one shows that the others have been judged.
    let canary = json!({
        "nodeName": "n1", "containers": [{"name": "c", "image": HELLO}],
        "tolerations": [{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 3}],
        "terminationGracePeriodSeconds": 0,
    });
    cluster
        .apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "canary"}, "spec": canary}).to_string());
    cluster.ok(&["uncordon", "n2"]);
    cluster.ok(&["lab", "partition", "n1"]);
    cluster.until("the canary is evicted, and the others count as lost", || {
        let pods = cluster.items(&["pods"]);
        !pods.iter().any(|pod| pod["metadata"]["name"] == "canary" || is_ready(pod))
    });
    cluster.ok(&["lab", "heal", "n1"]);
    until_back(&cluster);
    assert_eq!(containers(&cluster), before);
}

#[test]
#[ignore = "long: three minutes of silences; needs root, cluster"]
fn no_silence_of_one_node_or_of_all_restarts_a_pod_with_a_local_volume() {
    let cluster = LabCluster::up(1, 2);
    apply_databases(&cluster);
    let before = containers(&cluster);
    let own = string(&cluster.pods("db")[0]["spec"]["nodeName"]);
    for seconds in [5, 10, 20, 60] {
        for nodes in [&[own.as_str()][..], &["n1", "n2"]] {
            cluster.ok(&[&["lab", "partition"], nodes].concat());
            thread::sleep(Duration::from_secs(seconds));
            cluster.ok(&[&["lab", "heal"], nodes].concat());
            until_back(&cluster);
            assert_eq!(containers(&cluster), before, "after {seconds} s without {nodes:?}");
        }
    }
}
