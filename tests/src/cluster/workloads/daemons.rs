//! DaemonSets: a pod on each node, while nodes are added and drained.

use serde_json::json;

use crate::cluster::harness::{BUSYBOX, LabCluster};

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn each_node_runs_a_daemon() {
    let set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "log"},
        "spec": {
            "selector": {"matchLabels": {"app": "log"}},
            "template": {
                "metadata": {"labels": {"app": "log"}, "annotations": {"copepod.io/min-uptime-seconds": "0"}},
                "spec": {
                    "terminationGracePeriodSeconds": 0,
                    "containers": [{
                        "name": "main", "image": BUSYBOX, "command": ["sh", "-c", "sleep 3600"],
                        "env": [{"name": "EDITION", "value": "first"}],
                        "ports": [{"containerPort": 80, "hostPort": 8099}],
                    }],
                },
            },
        },
    });
    let cluster = LabCluster::up(1, 2);
    let kubectl = |words: &str| cluster.kubectl(words);
    let nodes = || cluster.spread("log").into_iter().map(|(node, n)| format!("{node}:{n}")).collect::<Vec<_>>();
    cluster.apply(&set.to_string());
    kubectl("rollout status daemonset/log --timeout=60s");
    assert_eq!(nodes(), ["n1:1", "n2:1"]);

    // A new node gets a pod, and a drained node keeps its own.
    cluster.ok(&["up", "--servers", "1", "--nodes", "3"]);
    cluster.until("the new node has its pod", || nodes() == ["n1:1", "n2:1", "n3:1"]);
    cluster.ok(&["drain", "n2"]);
    assert_eq!(nodes(), ["n1:1", "n2:1", "n3:1"]);

    // The pods use a host port, so the new pod can start only when the old one is gone.
    kubectl("set env daemonset/log EDITION=second");
    kubectl("rollout status daemonset/log --timeout=60s");
    assert_eq!(nodes(), ["n1:1", "n2:1", "n3:1"]);
    let edition = || kubectl("get pods -l app=log -o jsonpath={.items[*].spec.containers[0].env[0].value}");
    assert_eq!(edition(), "second second second");
    assert_eq!(kubectl("rollout history daemonset/log").lines().filter(|line| line.starts_with(['1', '2'])).count(), 2);
    kubectl("rollout undo daemonset/log");
    kubectl("rollout status daemonset/log --timeout=60s");
    assert_eq!(edition(), "first first first");

    kubectl("label node n1 pool=a");
    let chosen = r#"{"spec":{"template":{"spec":{"nodeSelector":{"pool":"a"}}}}}"#;
    kubectl(&format!("patch daemonset log -p {chosen}"));
    cluster.until("the others are gone", || nodes() == ["n1:1"]);
    kubectl("delete daemonset log");
    cluster.until("all are gone", || cluster.items(&["pods"]).is_empty());
}
