//! Nodes that run out of disk space, and pods that exceed their storage limits, on a real cluster.

use std::fs;

use serde_json::{Value, json};

use crate::cluster::harness::{LabCluster, run, string, text};

/// A pod on a given node that runs a script, with a volume at /cache.
fn pod(name: &str, node: &str, script: &str, limits: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "nodeName": node, "restartPolicy": "Never",
            "volumes": [{"name": "cache", "emptyDir": {}}],
            "containers": [{
                "name": "main", "image": "copepod.local/busybox:1", "command": ["sh", "-c", script],
                "resources": {"limits": limits}, "volumeMounts": [{"name": "cache", "mountPath": "/cache"}],
            }],
        },
    })
}

fn writes(megabytes: u32, file: &str) -> String {
    format!("echo writing; dd if=/dev/zero of={file} bs=1M count={megabytes}; sleep 3600")
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_full_node_and_a_pod_beyond_its_limit() {
    let cluster = LabCluster::up(1, 1);
    // The second node has a small disk.
    let disk = cluster.directory().join("n2");
    fs::create_dir_all(&disk).expect("made");
    run("mount", &["-t", "tmpfs", "-o", "size=128m", "tmpfs", &disk.display().to_string()]);
    let mut up = cluster.command(&["up", "--servers", "1", "--nodes", "2"]);
    up.env("COPEPOD_EVICTION_HARD", "nodefs.available<30%").env("COPEPOD_EVICTION_PRESSURE_TRANSITION_PERIOD", "1h");
    let up = up.output().expect("the binary runs");
    assert!(up.status.success(), "{}", text(&up));

    let pods = [
        pod("modest", "n2", "sleep 3600", &json!({})),
        pod("greedy", "n2", &writes(100, "/cache/file"), &json!({})),
        pod("limited", "n1", &writes(20, "/file"), &json!({"ephemeral-storage": "5Mi"})),
    ];
    cluster.apply(&json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string());
    let status = |pod: &str| cluster.get(&["pod", pod])["status"].clone();
    for pod in ["greedy", "limited"] {
        cluster.until(&format!("{pod} has to leave"), || status(pod)["phase"] == "Failed");
        assert_eq!(status(pod)["reason"], "Evicted");
    }
    let message = |pod: &str| string(&status(pod)["message"]);
    assert!(message("greedy").starts_with("The node was low on resource: ephemeral-storage."), "{}", message("greedy"));
    assert_eq!(message("limited"), "Pod ephemeral local storage usage exceeds the total limit of containers 5Mi.");

    cluster.until("the node reports its disk", || {
        let node = cluster.get(&["node", "n2"]);
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == "DiskPressure" && condition["status"] == "True")
    });
    cluster.until("the node is tainted", || {
        cluster.get(&["node", "n2"])["spec"]["taints"].to_string().contains("node.kubernetes.io/disk-pressure")
    });

    // The node still takes a pod that can run nowhere else.
    let mut late = pod("late", "n2", "sleep 3600", &json!({}));
    late["spec"]["nodeName"] = Value::Null;
    late["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "n2"});
    cluster.apply(&late.to_string());
    cluster.until("the new pod runs", || status("late")["phase"] == "Running");

    // Only the logs of the evicted pods are left, and the pod that used no disk space still runs.
    for (pod, node) in [("greedy", "n2"), ("limited", "n1")] {
        let uid = string(&cluster.get(&["pod", pod])["metadata"]["uid"]);
        let home = cluster.directory().join(node).join("pods").join(uid);
        cluster.until(&format!("the files of {pod} are gone"), || !home.exists());
        assert!(cluster.kubectl(&format!("logs {pod}")).contains("writing"));
    }
    assert_eq!(status("modest")["phase"], "Running");
}
