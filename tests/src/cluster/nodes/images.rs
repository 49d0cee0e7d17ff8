//! Image tags that are moved to other images while pods run them.

use std::fs;

use serde_json::json;

use crate::cluster::harness::{LabCluster, busybox_root, string};

const NAME: &str = "copepod.local/moving:stable";

/// Builds an image that knows its version, and gives it the tag.
fn build(cluster: &LabCluster, version: &str) -> String {
    let file = cluster.directory().join("version");
    // A line is output only when it is complete.
    fs::write(&file, format!("{version}\n")).expect("written");
    let (file, root) = (format!("/version={}", file.display()), busybox_root().display().to_string());
    cluster.ok(&["image", "build", NAME, "--directory", &root, "--file", &file, "--entrypoint", "/bin/sh"])
}

#[test]
#[ignore = "needs root, cluster"]
fn a_pod_can_be_restarted_after_the_name_of_its_image_has_moved() {
    let cluster = LabCluster::up(1, 1);
    build(&cluster, "one");
    let script = "cat /version; while ! test -e /volume/end; do sleep 0.1; done; rm /volume/end; exit 1";
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "moving", "labels": {"app": "moving"}},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "main", "image": NAME, "imagePullPolicy": "IfNotPresent", "args": ["-c", script],
                "volumeMounts": [{"name": "volume", "mountPath": "/volume"}],
            }],
            "volumes": [{"name": "volume", "emptyDir": {}}],
        },
    });
    cluster.apply(&pod.to_string());
    cluster.until_ready("moving", 1);
    let image = |cluster: &LabCluster| string(&cluster.pods("moving")[0]["status"]["containerStatuses"][0]["imageID"]);
    let former = image(&cluster);
    assert!(former.starts_with("copepod.local/moving@sha256:"), "{former}");

    build(&cluster, "two");
    cluster.ok(&["image", "prune"]);
    cluster.ok(&["exec", "moving", "--", "/bin/touch", "/volume/end"]);

    cluster.until("the pod runs what the name means now", || {
        cluster.ready_pods("moving").len() == 1 && image(&cluster) != former
    });
    cluster.until("it has said which one it is", || cluster.ok(&["logs", "moving"]).trim() == "two");
    cluster.until("the node says so", || {
        let nodes = cluster.items(&["nodes"]);
        let images = nodes[0]["status"]["images"].as_array().cloned().unwrap_or_default();
        images.iter().any(|one| one["names"] == json!([image(&cluster), NAME]))
    });
}
