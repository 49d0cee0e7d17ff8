//! What drivers are told, what pods get, and how a volume moves between nodes.

use std::fs;

use serde_json::{Value, json};

use super::{
    claim,
    driver::{DRIVER, TestDriver},
    pod,
};
use crate::cluster::harness::{LabCluster, string, text};

fn csi_driver(name: &str, spec: Value) -> String {
    format!(
        "{}\n---\n",
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIDriver", "metadata": {"name": name}, "spec": spec})
    )
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_driver_is_told_of_pod_and_volume_and_the_pod_gets_files_and_devices() {
    let cluster = LabCluster::up(1, 1);
    let mut driver = TestDriver::start(&cluster, &["n1"]);
    let expected = json!({"name": DRIVER, "nodeID": "id-n1", "topologyKeys": ["disks.example.org/rack"], "allocatable": {"count": 200}});
    assert_eq!(cluster.get(&["csinodes", "n1"])["spec"]["drivers"], json!([expected]));
    assert_eq!(cluster.get(&["nodes", "n1"])["metadata"]["labels"]["disks.example.org/rack"], "a");

    cluster.kubectl("create secret generic login -n kube-system --from-literal=password=sesame");
    let asks = json!({
        "podInfoOnMount": true, "volumeLifecycleModes": ["Persistent", "Ephemeral"], "tokenRequests": [{"audience": "vault"}],
        "serviceAccountTokenInSecrets": true,
    });
    let files = claim("files", |spec| {
        spec["mountOptions"] = json!(["noatime"]);
        spec["csi"]["nodeStageSecretRef"] = json!({"namespace": "kube-system", "name": "login"});
    });
    let mut app = pod("app", "n1", "files");
    app["spec"]["securityContext"] = json!({"runAsUser": 1000, "fsGroup": 2000});
    app["spec"]["volumes"].as_array_mut().expect("a list").extend([
        json!({"name": "device", "persistentVolumeClaim": {"claimName": "device"}}),
        json!({"name": "inline", "csi": {"driver": DRIVER, "volumeAttributes": {"csi.storage.k8s.io/pod.name": "another"}}}),
    ]);
    app["spec"]["containers"][0]["volumeDevices"] = json!([{"name": "device", "devicePath": "/dev/disk0"}]);
    let mounts = app["spec"]["containers"][0]["volumeMounts"].as_array_mut().expect("a list");
    mounts.push(json!({"name": "data", "mountPath": "/part", "subPath": "a/b"}));
    mounts.push(json!({"name": "inline", "mountPath": "/inline"}));
    let device = claim("device", |spec| spec["volumeMode"] = json!("Block"));
    cluster.apply(&format!("{}{files}{device}{app}", csi_driver(DRIVER, asks)));
    cluster.until_pod_runs("app");
    cluster
        .until("it has written", || fs::read_to_string(driver.disk("files").join("log")).is_ok_and(|it| it == "app\n"));
    let seen = cluster.ok(&[
        "exec",
        "app",
        "--",
        "sh",
        "-c",
        "touch /part/f; stat -c %g /data/a/b/f; stat -c '%F %t:%T' /dev/disk0",
    ]);
    assert_eq!(seen, "2000\nblock special file 3c:7\n");
    {
        let disks = driver.disks.lock();
        let staged = disks.stagings.iter().find(|it| it.volume_id == "files").expect("staged");
        assert_eq!(staged.secrets["password"], "sesame");
        assert_eq!(staged.volume_capability.clone().and_then(|it| it.mount).expect("a mount").mount_flags, ["noatime"]);
        assert_eq!((disks.stagings.len(), disks.publishings.len()), (2, 3));
        for published in &disks.publishings {
            assert_eq!(published.volume_context["csi.storage.k8s.io/pod.name"], "app");
            let tokens: Value =
                serde_json::from_str(&published.secrets["csi.storage.k8s.io/serviceAccount.tokens"]).expect("JSON");
            assert_eq!(string(&tokens["vault"]["token"]).split('.').count(), 3, "{tokens}");
        }
    }

    cluster.until_event("app", "Volume files: a mirror is missing");
    let metrics = cluster.kubectl("get --raw /api/v1/nodes/n1/proxy/metrics");
    for line in [
        "used_bytes{namespace=\"default\",persistentvolumeclaim=\"files\"} 400",
        "abnormal{namespace=\"default\",persistentvolumeclaim=\"files\"} 1",
    ] {
        assert!(metrics.contains(line), "{line} in {metrics}");
    }
    grow(&cluster, &driver);

    let mut intruder = pod("intruder", "n1", "");
    intruder["spec"]["volumes"][0] = json!({"name": "data", "csi": {"driver": "shares.example.org"}});
    cluster.apply(&format!("{}{intruder}", csi_driver("shares.example.org", json!({}))));
    cluster.until_event("intruder", "volume mode \"Ephemeral\" not supported by driver shares.example.org");

    driver.stop("n1");
    cluster.until("the driver is gone", || cluster.get(&["csinodes", "n1"])["spec"]["drivers"][0].is_null());
    cluster.kubectl("delete pods app intruder --wait=false");
    cluster.until_event("app", "not found in the list of registered CSI drivers");
    driver.restart("n1");
    driver.until_idle(&cluster);
    assert!(driver.disk("files").join("log").exists());
}

/// Plays the driver's resizer.
fn grow(cluster: &LabCluster, driver: &TestDriver) {
    let ask = ["patch", "pvc", "files", "-p", r#"{"spec":{"resources":{"requests":{"storage":"2Gi"}}}}"#];
    let refusal = String::from_utf8_lossy(&cluster.try_kubectl(&ask).stderr).into_owned();
    assert!(refusal.contains("allowVolumeExpansion"), "{refusal}");
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "disks"}, "provisioner": DRIVER,
        "allowVolumeExpansion": true,
    });
    cluster.apply(&class.to_string());
    cluster.kubectl(&ask.join(" "));
    cluster.kubectl(r#"patch pv files -p {"spec":{"capacity":{"storage":"2Gi"}}}"#);
    let handed_over = r#"{"status":{"allocatedResourceStatuses":{"storage":"NodeResizePending"}}}"#;
    cluster.kubectl(&format!("patch pvc files --subresource status -p {handed_over}"));
    cluster.until("the claim has grown", || {
        let status = &cluster.get(&["pvc", "files"])["status"];
        status["capacity"]["storage"] == "2Gi" && status["allocatedResourceStatuses"].is_null()
    });
    let asked = driver.disks.lock().expansions.first().and_then(|it| it.capacity_range);
    assert_eq!(asked.map(|range| range.required_bytes), Some(2 << 30));
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn no_advice_promises_a_restart_if_a_volume_is_written_through_its_pod() {
    let cluster = LabCluster::up(1, 1);
    let driver = TestDriver::start(&cluster, &["n1"]);
    let local = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "cache"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    let mut app = pod("app", "n1", "db");
    app["spec"]["nodeName"].take();
    let volume = json!({"name": "cache", "persistentVolumeClaim": {"claimName": "cache"}});
    app["spec"]["volumes"].as_array_mut().unwrap().push(volume);
    let mount = json!({"name": "cache", "mountPath": "/cache"});
    app["spec"]["containers"][0]["volumeMounts"].as_array_mut().unwrap().push(mount);
    cluster.apply(&format!("{}{local}\n---\n{app}", claim("db", |_| ())));
    cluster.until_pod_runs("app");
    cluster.until("the pod has written", || driver.disk("db").join("log").exists());
    cluster.ok(&["exec", "app", "--", "touch", "/cache/entry"]);
    let repository = cluster.directory().join("backups/").display().to_string();
    cluster.ok(&["backup", "schedule", "nightly", &repository, "--volumes", "all", "--no-password"]);
    cluster.ok(&["backup", "run", "nightly"]);

    let refusal = cluster.fails(&["volume", "restore", "cache", "db", "--overwrite"]);
    assert!(refusal.contains("if it does not touch the files") && !refusal.contains("restart"), "{refusal}");

    let skipped = text(&cluster.try_run(&["restore", &repository, "--volumes", "all"]));
    assert!(skipped.contains("--volumes all --overwrite\n") && !skipped.contains("--in-use"), "{skipped}");
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_lost_node_gives_up_its_volume_when_it_is_out_of_service_and_does_not_touch_it_again() {
    let cluster = LabCluster::up(1, 2);
    let driver = TestDriver::start(&cluster, &["n1", "n2"]);
    let log = || fs::read_to_string(driver.disk("db").join("log")).unwrap_or_default();
    cluster.apply(&format!("{}{}\n---\n{}", claim("db", |_| ()), pod("a", "n1", "db"), pod("b", "n1", "db")));
    cluster.until("both pods of the node have written", || log().lines().count() == 2);
    let backup = cluster.directory().join("backup").display().to_string();
    cluster.ok(&["backup", &backup, "--volumes", "all", "--no-password"]);
    let saved = log();
    fs::remove_file(driver.disk("db").join("log")).expect("removed");
    cluster.ok(&["restore", &backup, "--volumes", "all", "--in-use"]);
    assert_eq!(log(), saved);
    cluster.kubectl("delete pod a");
    assert_eq!(driver.disks.lock().stagings.len(), 1);
    assert_eq!(driver.disks.lock().staged.len(), 1);

    cluster.ok(&["lab", "stop", "n1"]);
    driver.disks.lock().off.insert("n1".into());
    cluster.kubectl("delete pod b --force");
    cluster.apply(&pod("c", "n2", "db").to_string());
    cluster.until_event("c", "copepod delete node n1");
    cluster.kubectl("taint node n1 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute");
    cluster.until("the other node has written", || log().ends_with("c\n"));

    // It starts with what it knew, which is that it runs `b`, and reaches no server at first.
    cluster.ok(&["lab", "stop", "s1"]);
    cluster.ok(&["lab", "heal", "n1"]);
    cluster.until("the node has its driver", || cluster.log("n1").matches("CSI driver registered").count() == 2);
    cluster.ok(&["lab", "heal", "s1"]);
    cluster.until("it has unmounted the volume", || driver.disks.lock().staged.len() == 1);
    cluster.kubectl("delete pod c");
    driver.until_idle(&cluster);
    assert_eq!((log().lines().count(), driver.disks.lock().publishings.len()), (3, 3));
}

#[test]
#[ignore = "needs root, cluster"]
fn a_driver_that_asks_for_it_may_change_how_many_volumes_a_node_can_have() {
    let cluster = LabCluster::up(1, 1);
    cluster.apply(&csi_driver(DRIVER, json!({"nodeAllocatableUpdatePeriodSeconds": 10})));
    let driver = TestDriver::start(&cluster, &["n1"]);
    let limit = || cluster.get(&["csinodes", "n1"])["spec"]["drivers"][0]["allocatable"]["count"].clone();
    assert_eq!(limit(), 200);
    driver.disks.lock().slots_taken = 3;
    cluster.until("the scheduler can know it", || limit() == 197);
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_pod_goes_although_its_volume_cannot_be_unstaged_which_stays_attached_until_it_is() {
    let cluster = LabCluster::up(1, 1);
    let driver = TestDriver::start(&cluster, &["n1"]);
    cluster.apply(&format!("{}{}", claim("data", |_| ()), pod("first", "n1", "data")));
    cluster.until_pod_runs("first");
    driver.disks.lock().trap = Some(Box::new(|step, _| step != "unstage"));
    cluster.kubectl("delete pod first --timeout=60s");
    cluster.until_event("n1", "failed to remove a volume from the node: NodeUnstageVolume failed");
    assert_eq!(cluster.items(&["volumeattachments"]).len(), 1);

    // The driver may have undone a part, so it is asked to stage the volume again.
    cluster.apply(&pod("second", "n1", "data").to_string());
    cluster.until_pod_runs("second");
    assert_eq!(driver.disks.lock().stagings.len(), 2);
    cluster.kubectl("delete pod second --timeout=60s");
    driver.disks.lock().trap = None;
    driver.until_idle(&cluster);
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_volume_that_its_driver_has_refused_to_stage_is_not_unstaged() {
    let cluster = LabCluster::up(1, 1);
    let driver = TestDriver::start(&cluster, &["n1"]);
    // Without an attachment this driver stages nothing.
    let unattached = csi_driver(DRIVER, json!({"attachRequired": false}));
    driver.disks.lock().trap = Some(Box::new(|step, _| step != "unstage"));
    cluster.apply(&format!("{unattached}{}{}", claim("data", |_| ()), pod("app", "n1", "data")));
    cluster.until_event("app", "NodeStageVolume failed: FailedPrecondition");
    cluster.kubectl("delete pod app --timeout=60s");
    assert_eq!(cluster.left_of_volumes(), [""; 0]);
}
