//! Decisions of nodes: static pods, and pods that they refuse.

pub(crate) mod fails_alone;
pub(crate) mod image_registry;
pub(crate) mod images;
pub(crate) mod monitoring;
pub(crate) mod pressure;
pub(crate) mod protection;
pub(crate) mod pushed_images;

use std::fs;

use serde_json::{Value, json};

use super::harness::{BUSYBOX, LabCluster, beside_program, string};

fn pod(name: &str, spec: &Value) -> String {
    let container = json!({"name": "c", "image": BUSYBOX, "args": ["-c", "echo begun; sleep 3600"]});
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    });
    for (field, value) in spec.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    pod.to_string()
}

#[test]
fn nodes_run_pods_from_files_and_refuse_what_has_no_place() {
    let manifests = beside_program("manifests");
    let _ = fs::remove_dir_all(&manifests);
    fs::create_dir(&manifests).expect("a directory");
    let own = manifests.join("own.yaml");
    fs::write(&own, pod("own", &json!({}))).expect("written");
    let settings = beside_program("own-pods.yaml");
    fs::write(&settings, format!("agent: {{staticPodPath: {}}}", manifests.display())).expect("written");
    let cluster = LabCluster::up_with(1, 1, &["--config", &settings.display().to_string()]);

    // The mirror pod shows the static pod and does not control it.
    cluster.until_ready("own", 1);
    assert_eq!(cluster.kubectl("logs own-n1"), "begun\n");
    let shown = || cluster.pods("own").pop().unwrap_or_default();
    let before = shown();
    cluster.kubectl("delete pod own-n1 --wait=false");
    cluster.until("it is shown again", || {
        let uid = shown()["metadata"]["uid"].clone();
        uid.is_string() && uid != before["metadata"]["uid"]
    });
    cluster.until_ready("own", 1);
    let container = |pod: &Value| string(&pod["status"]["containerStatuses"][0]["containerID"]);
    assert_eq!(container(&shown()), container(&before));
    fs::remove_file(&own).expect("removed");
    cluster.until("it is gone", || cluster.pods("own").is_empty());

    // These pods name their node, and so bypass the scheduler.
    let mut greedy: Value = serde_json::from_str(&pod("greedy", &json!({"nodeName": "n1"}))).expect("a pod");
    greedy["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1000"}});
    cluster.apply(&greedy.to_string());
    let choosy = json!({"nodeName": "n1", "nodeSelector": {"disk": "ssd"}});
    cluster.apply(&pod("choosy", &choosy));
    for (name, reason) in [("greedy", "OutOfcpu"), ("choosy", "NodeAffinity")] {
        cluster.until("it has failed", || cluster.get(&["pod", name])["status"]["phase"] == "Failed");
        assert_eq!(cluster.get(&["pod", name])["status"]["reason"], reason);
        assert!(cluster.kubectl(&format!("get pod {name}")).contains(reason), "people see it at a glance");
    }
    cluster.kubectl("label node n1 disk=ssd");
    cluster.apply(&pod("pleased", &choosy));
    cluster.until_ready("pleased", 1);
}
