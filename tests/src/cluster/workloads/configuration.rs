//! A Deployment that rolls when its ConfigMap or its Secret changes, as its containers see it.

use serde_json::json;

use crate::cluster::harness::{BUSYBOX, LabCluster, string, text};

fn manifests(colour: &str, password: &str) -> String {
    let container = json!({
        "name": "c", "image": BUSYBOX, "args": ["-c", "echo $(cat /settings/colour) $PASSWORD; sleep 3600"],
        "env": [
            {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "db", "key": "password"}}},
            {"name": "CPUS", "valueFrom": {"resourceFieldRef": {"resource": "requests.cpu"}}},
        ],
        "resources": {"requests": {"cpu": 0.01}},
        "volumeMounts": [{"name": "settings", "mountPath": "/settings"}],
    });
    let pod = json!({
        "terminationGracePeriodSeconds": 0, "containers": [container],
        "volumes": [{"name": "settings", "configMap": {"name": "web"}}],
    });
    let metadata = json!({"labels": {"app": "web"}, "annotations": {"copepod.io/min-uptime-seconds": "0"}});
    let objects = [
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "web"}, "data": {"colour": colour}}),
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db"}, "stringData": {"password": password}}),
        json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": "web", "annotations": {"copepod.io/roll-on-change": "true"}},
            "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": {"metadata": metadata, "spec": pod}},
        }),
    ];
    objects.map(|object| object.to_string()).join("\n---\n")
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_rollback_by_kubectl_gets_its_old_configuration_back() {
    let cluster = LabCluster::up(1, 1);
    let until_it_says = |words: &str| {
        cluster.until(words, || {
            cluster.pods("web").len() == 1 && text(&cluster.try_run(&["logs", "deployment/web"])).trim() == words
        });
    };
    cluster.apply(&manifests("red", "one"));
    until_it_says("red one");
    cluster.apply(&manifests("blue", "one"));
    until_it_says("blue one");
    cluster.apply(&manifests("blue", "two"));
    until_it_says("blue two");
    cluster.kubectl("rollout undo deployment/web --to-revision=1");
    until_it_says("red one");

    // The node holds this copy, for the pod above.
    let secrets = cluster.items(&["secrets"]);
    let copy = secrets.iter().find(|secret| secret["data"]["password"] == "b25l").expect("the old Secret's copy");
    let container =
        json!({"name": "c", "image": BUSYBOX, "envFrom": [{"secretRef": {"name": string(&copy["metadata"]["name"])}}]});
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "direct"}, "spec": {"containers": [container]}});
    cluster.apply(&pod.to_string());
    cluster
        .until("no pod can name a copy", || cluster.kubectl("get pod direct").contains("CreateContainerConfigError"));

    cluster.apply(&manifests("green", "two"));
    until_it_says("green two");
}
