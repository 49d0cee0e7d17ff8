//! Persistent volumes on a real cluster: data outlives pods, and is deleted with its claim.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use crate::cluster::harness::{LabCluster, string};

fn manifest() -> String {
    let set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
        "spec": {
            "replicas": 2, "serviceName": "db", "selector": {"matchLabels": {"app": "db"}},
            "volumeClaimTemplates": [{
                "metadata": {"name": "data"},
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
            }],
            "template": {
                "metadata": {"labels": {"app": "db"}, "annotations": {"copepod.io/min-uptime-seconds": "0"}},
                "spec": {
                    "terminationGracePeriodSeconds": 0,
                    "securityContext": {"runAsUser": 1000, "runAsGroup": 1000},
                    "containers": [{
                        "name": "main", "image": "copepod.local/busybox:1",
                        "command": ["sh", "-c", "hostname >> /data/log; sleep 3600"],
                        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                    }],
                },
            },
        },
    });
    set.to_string()
}

/// The volume directories of all nodes.
fn directories(cluster: &LabCluster) -> Vec<PathBuf> {
    let entries = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let all = entries(cluster.directory()).flat_map(|node| entries(node.join("storage")));
    all.filter(|path| !path.ends_with(".copies") && !path.ends_with(".old")).collect()
}

/// A claim that names somebody else's volume, and two pods that use it: one is scheduled, one names its node.
fn thieves(volume: &str, node: &str) -> String {
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "stolen"},
        "spec": {"volumeName": volume, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    let pod = |name: &str, node: Option<&str>| {
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {
                "nodeName": node, "terminationGracePeriodSeconds": 0,
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "stolen"}}],
                "containers": [{
                    "name": "main", "image": "copepod.local/busybox:1", "command": ["sleep", "3600"],
                    "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                }],
            },
        })
    };
    json!({"apiVersion": "v1", "kind": "List", "items": [claim, pod("thief", None), pod("bold", Some(node))]})
        .to_string()
}

/// Whether another user of the machine can see the path.
fn is_seen_by_nobody(path: &Path) -> bool {
    let looked = Command::new("ls").arg("-d").arg(path).current_dir("/").uid(65534).gid(65534).output();
    looked.expect("ls runs").status.success()
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn what_is_in_a_volume_outlives_its_pod_and_goes_with_its_claim() {
    let cluster = LabCluster::up(1, 2);
    let kubectl = |words: &str| cluster.kubectl(words);
    let node = || string(&cluster.get(&["pod", "db-0"])["spec"]["nodeName"]);
    let phase = |claim: &str| cluster.get(&["pvc", claim])["status"]["phase"].clone();
    cluster.apply(&manifest());
    cluster.until_ready("db", 2);
    assert_eq!([phase("data-db-0"), phase("data-db-1")], ["Bound", "Bound"]);
    assert_eq!(directories(&cluster).len(), 2);
    let first = node();

    let home = cluster.directory().join(&first);
    for path in directories(&cluster).iter().chain([&home.join("logs"), &home.join("pods")]) {
        assert!(path.exists() && !is_seen_by_nobody(path), "{}", path.display());
    }

    // Naming a volume does not bind it.
    cluster.apply(&thieves(&string(&cluster.get(&["pvc", "data-db-0"])["spec"]["volumeName"]), &first));
    let told = |kind: &str, about: &str, text: &str| {
        let events = cluster.items(&["events"]);
        events.iter().any(|event| {
            event["involvedObject"]["name"] == about
                && event["reason"] == kind
                && string(&event["message"]).contains(text)
        })
    };
    cluster.until("the claim says why it waits", || told("FailedBinding", "stolen", "bound to a different claim"));
    cluster.until("a pod says why it does not run", || told("FailedMount", "bold", "is not bound yet"));
    cluster.until("a pod says why it has no node", || {
        cluster.get(&["pod", "thief"])["status"]["conditions"]
            .to_string()
            .contains("is not bound to its requested volume")
    });
    assert_eq!(phase("stolen"), "Pending");
    kubectl("delete pod thief bold");
    kubectl("delete pvc stolen");

    // Even if other nodes have more room, the next db-0 runs on the node with its volume.
    let until_written = |n_pods: usize| {
        cluster.until("each db-0 has written", || {
            cluster.try_kubectl(&["exec", "db-0", "--", "cat", "/data/log"]).stdout
                == "db-0\n".repeat(n_pods).as_bytes()
        });
    };
    until_written(1);
    for n_pods in 2..4 {
        kubectl("delete pod db-0");
        cluster.until_ready("db", 2);
        until_written(n_pods);
        assert_eq!(node(), first);
    }

    // A claim in use is deleted only with its last pod.
    kubectl("delete pvc data-db-1 --wait=false");
    kubectl("exec db-1 -- touch /data/still-there");
    kubectl("delete statefulset db");
    cluster.until("the claim goes with its last pod", || cluster.get(&["pvc", "data-db-1"]) == Value::Null);
    cluster.until("its files are gone", || directories(&cluster).len() == 1);
    kubectl("delete pvc data-db-0");
    cluster.until("nothing is left", || cluster.items(&["pv"]).is_empty() && directories(&cluster).is_empty());
}

/// A claim of a class with an external provisioner, and a pod that writes to it.
fn provisioned() -> String {
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "disks"},
        "provisioner": "example.org/disks", "volumeBindingMode": "WaitForFirstConsumer",
    });
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {
            "storageClassName": "disks", "accessModes": ["ReadWriteOncePod"],
            "resources": {"requests": {"storage": "1Gi"}},
        },
    });
    let pod = |name: &str| {
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
            "spec": {
                "terminationGracePeriodSeconds": 0,
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
                "containers": [{
                    "name": "main", "image": "copepod.local/busybox:1",
                    "command": ["sh", "-c", "hostname > /data/here; sleep 3600"],
                    "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                }],
            },
        })
    };
    json!({"apiVersion": "v1", "kind": "List", "items": [class, claim, pod("first"), pod("second")]}).to_string()
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn whoever_makes_volumes_is_told_for_which_node() {
    let cluster = LabCluster::up(1, 2);
    cluster.apply(&provisioned());
    // The annotations that a provisioner waits for, and the volume that it then creates.
    let annotation = |name: &str| {
        string(&cluster.get(&["pvc", "data"])["metadata"]["annotations"][format!("volume.kubernetes.io/{name}")])
    };
    cluster
        .until("the claim says who is to make its volume", || annotation("storage-provisioner") == "example.org/disks");
    let (node, claim) = (annotation("selected-node"), cluster.get(&["pvc", "data"]));
    assert_eq!(cluster.get(&["pod", "first"])["spec"]["nodeName"], Value::Null, "it waits for its volume");
    let path = cluster.directory().join("provisioned");
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": "made", "annotations": {"pv.kubernetes.io/provisioned-by": "example.org/disks"}},
        "spec": {
            "storageClassName": "disks", "accessModes": ["ReadWriteOncePod"], "capacity": {"storage": "1Gi"},
            "persistentVolumeReclaimPolicy": "Delete", "hostPath": {"path": path, "type": "DirectoryOrCreate"},
            "claimRef": {"namespace": "default", "name": "data", "uid": claim["metadata"]["uid"]},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]},
            ]}]}},
        },
    });
    cluster.apply(&volume.to_string());
    let ready = || ["first", "second"].into_iter().filter(|pod| cluster.ready_pods(pod).len() == 1).collect::<Vec<_>>();
    cluster.until("a pod has it", || !ready().is_empty());
    let [holder] = ready()[..] else { panic!("the claim is for one pod at a time: {:?}", ready()) };
    assert_eq!(cluster.get(&["pod", holder])["spec"]["nodeName"], node);
    cluster
        .until("it has written", || fs::read_to_string(path.join("here")).is_ok_and(|it| it == format!("{holder}\n")));

    let other = if holder == "first" { "second" } else { "first" };
    cluster.until("the other says why it waits", || {
        cluster.get(&["pod", other])["status"]["conditions"].to_string().contains("ReadWriteOncePod access mode")
    });
    cluster.kubectl(&format!("delete pod {holder}"));
    cluster.until_ready(other, 1);
    cluster.kubectl(&format!("delete pod {other}"));
    cluster.kubectl("delete pvc data");
    cluster.until("its maker may take it away", || cluster.get(&["pv", "made"])["status"]["phase"] == "Released");
}
