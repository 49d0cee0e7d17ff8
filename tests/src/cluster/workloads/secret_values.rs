//! Secret values of a Compose project in health checks and hooks, and applies by a role that cannot read Secrets.

use std::fs;

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LabCluster};

const PROJECT: &str = r#"
name: shop
services:
  web:
    image: IMAGE
    entrypoint: []
    command: sleep 3600
    environment: [WORD, WRITTEN=in-the-file]
    stop_grace_period: 0s
    post_start: [{command: [busybox, touch, "/dev/shm/${WORD}"]}]
    healthcheck: {test: [CMD, busybox, ls, "/dev/shm/${WORD}"], interval: 1s, retries: 1}
"#;

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_health_check_without_a_shell_keeps_its_secret_value() {
    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("compose.yaml").display().to_string();
    fs::write(&file, PROJECT.replace("IMAGE", BUSYBOX)).unwrap();
    fs::write(cluster.directory().join(".env"), "WORD=hunter2").unwrap();
    cluster.ok(&["apply", "-f", &file, "--wait"]);

    fs::write(&file, PROJECT.replace("IMAGE", BUSYBOX).replace("in-the-file", "edited")).unwrap();
    let plan = cluster.ok(&["plan", "-f", &file]);
    for line in
        ["- services.web.environment.WRITTEN: \"in-the-file\"", "+ services.web.environment.WRITTEN: \"edited\""]
    {
        assert!(plan.contains(line) && !plan.contains("hunter2"), "{plan}");
    }
    fs::write(&file, PROJECT.replace("IMAGE", BUSYBOX)).unwrap();

    let released = cluster.get(&["deployment/web"]);
    let apply_as_ci = ["--kubeconfig", &write_only_kubeconfig(&cluster), "apply", "-f", &file];
    cluster.ok(&apply_as_ci);
    assert_eq!(cluster.get(&["deployment/web"])["spec"], released["spec"]);

    fs::write(cluster.directory().join(".env"), "").unwrap();
    let refusal = cluster.fails(&apply_as_ci);
    assert!(refusal.contains("the running release has WORD"), "{refusal}");

    // The check must continue to use the value that the container was started with.
    cluster.kubectl(r#"patch secret shop-web.values -p {"stringData":{"WORD":"rotated"}}"#);
    wait_until_the_node_has_the_value(&cluster, "rotated");
    cluster.ok(&["exec", "deployment/web", "--", "busybox", "rm", "/dev/shm/hunter2"]);
    cluster.until("the check fails", || cluster.kubectl("get events").contains("/dev/shm/${WORD}"));
    cluster.until("the pod is not ready", || cluster.get(&["deployment/web"])["status"]["readyReplicas"] != 1);
    cluster.ok(&["exec", "deployment/web", "--", "busybox", "touch", "/dev/shm/hunter2"]);
    cluster.until("the check passes", || cluster.get(&["deployment/web"])["status"]["readyReplicas"] == 1);

    let visible = cluster.kubectl("get deployments,pods,events,releases -o json");
    assert!(!visible.contains("hunter2") && !visible.contains("in-the-file"), "{visible}");
}

/// Reads the Secret through a volume of another pod on the service's node.
fn wait_until_the_node_has_the_value(cluster: &LabCluster, value: &str) {
    let node = cluster.kubectl("get pods -o jsonpath={.items[0].spec.nodeName}");
    let container = json!({
        "name": "c", "image": BUSYBOX, "command": ["sleep", "3600"],
        "volumeMounts": [{"name": "values", "mountPath": "/values"}],
    });
    let spec = json!({
        "nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container],
        "volumes": [{"name": "values", "secret": {"secretName": "shop-web.values"}}],
    });
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "reader"}, "spec": spec});
    cluster.apply(&pod.to_string());

    cluster.until("the node has the new value", || {
        cluster.try_run(&["exec", "reader", "--", "busybox", "cat", "/values/WORD"]).stdout == value.as_bytes()
    });
}

/// Returns the kubeconfig of a user who may apply the project, but may neither list nor get Secrets.
fn write_only_kubeconfig(cluster: &LabCluster) -> String {
    cluster.kubectl("create serviceaccount ci");
    cluster
        .kubectl("create role ci --verb=create,patch --resource=secrets,services,deployments,networkpolicies,releases");
    cluster.kubectl("create rolebinding ci --role=ci --serviceaccount=default:ci");
    cluster.kubectl("create rolebinding view --clusterrole=view --serviceaccount=default:ci");

    let mut config: Value = serde_json::from_str(&cluster.kubectl("config view --raw -o json")).unwrap();
    config["users"][0]["user"] = json!({"token": cluster.kubectl("create token ci").trim()});
    let path = cluster.directory().join("ci");
    fs::write(&path, config.to_string()).unwrap();
    path.display().to_string()
}
