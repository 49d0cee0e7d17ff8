//! The local class on a real cluster: clones and snapshots of a volume in use, and what claims and drains say.

use std::{fs, path::PathBuf};

use serde_json::{Value, json};

use crate::cluster::harness::{LabCluster, string, text};

fn claim(name: &str, size: &str, source: Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}, "dataSource": source},
    })
}

fn with_pod(claim: Value, script: &str) -> String {
    let name = &claim["metadata"]["name"];
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "terminationGracePeriodSeconds": 0, "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
            "containers": [{
                "name": "main", "image": "copepod.local/busybox:1", "command": ["sh", "-c", script],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            }],
        },
    });
    json!({"apiVersion": "v1", "kind": "List", "items": [claim, pod]}).to_string()
}

fn snapshot(name: &str, source: Value) -> String {
    json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": name}, "spec": {"source": source}}).to_string()
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn clones_and_snapshots_are_a_volume_at_one_moment() {
    let cluster = LabCluster::up(1, 2);
    cluster.apply(include_str!("../../../../manifests/volume-snapshots.yaml"));
    // The first and the last file to be copied grow in step, with many files between them.
    let writer = "cd /data; seq 300 | sed s/^/m/ | xargs touch; while :; do echo >> a; echo >> z; usleep 1000; done";
    let (data, file) = (claim("data", "1Gi", Value::Null), cluster.directory().join("data.json"));
    cluster.apply(&data.to_string());
    fs::write(&file, with_pod(data.clone(), writer)).unwrap();
    let planned = cluster.ok(&["plan", "-f", &file.display().to_string()]);
    assert!(planned.contains("persistentvolumeclaim/data would be bound"), "{planned}");
    cluster.apply(&with_pod(data, writer));
    cluster.until_ready("data", 1);
    let node = string(&cluster.get(&["pod", "data"])["spec"]["nodeName"]);
    let storage = cluster.directory().join(&node).join("storage");
    let directory =
        |claim: &str| -> PathBuf { storage.join(string(&cluster.get(&["pvc", claim])["spec"]["volumeName"])) };
    let sizes =
        |claim: &str| ["a", "z"].map(|name| fs::metadata(directory(claim).join(name)).map_or(0, |file| file.len()));
    cluster.until("it writes", || sizes("data")[1] > 0);
    cluster.until("the claim says whether its size counts", || {
        cluster.get(&["pvc", "data"])["status"]["conditions"][0]["type"] == "SizeEnforced"
    });

    cluster.apply(&snapshot("before", json!({"persistentVolumeClaimName": "data"})));
    let of_snapshot =
        |name: &str| json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name});
    let of_claim = json!({"kind": "PersistentVolumeClaim", "name": "data"});
    for (name, source) in [("restored", of_snapshot("before")), ("clone", of_claim.clone())] {
        cluster.apply(&with_pod(claim(name, "1Gi", source), "sleep 3600"));
        cluster.until_ready(name, 1);
        let [first, last] = sizes(name);
        assert!(last > 0 && (last..=last + 1).contains(&first), "{name}: {first} {last}");
        cluster.until("the writer goes on", || sizes("data")[1] > first);
    }
    let status = cluster.get(&["volumesnapshot", "before"])["status"].clone();
    assert_eq!((&status["readyToUse"], &status["restoreSize"]), (&json!(true), &json!("1Gi")));

    // Naming the content of another snapshot gives nothing of it.
    cluster.apply(&snapshot("stolen", json!({"volumeSnapshotContentName": status["boundVolumeSnapshotContentName"]})));
    for (name, size, source, why) in
        [("thief", "1Gi", of_snapshot("stolen"), "is not a ready snapshot"), ("small", "1Mi", of_claim, "at least 1Gi")]
    {
        cluster.apply(&claim(name, size, source).to_string());
        cluster.until(why, || cluster.items(&["events"]).iter().any(|event| string(&event["message"]).contains(why)));
    }

    let warning = "pvc/data in default is down";
    let planned = text(&cluster.try_run(&["plan", "--drain", &node]));
    assert!(planned.contains(warning) && planned.contains("3 pods would end"), "{planned}");
    let other = cluster.try_run(&["plan", "--drain", if node == "n1" { "n2" } else { "n1" }]);
    assert!(other.status.success() && !text(&other).contains(warning), "{}", text(&other));
    let drained = text(&cluster.try_run(&["drain", &node, "--force", "--yes"]));
    assert!(drained.contains(warning), "{drained}");

    cluster.kubectl("delete volumesnapshots,pvc --all");
    let is_own = |entry: fs::DirEntry| [".projects", ".copies", ".old"].iter().any(|own| entry.file_name() == *own);
    let is_empty = || fs::read_dir(&storage).expect("listed").flatten().all(is_own);
    cluster.until("nothing is left", || cluster.items(&["volumesnapshotcontents"]).is_empty() && is_empty());
}
