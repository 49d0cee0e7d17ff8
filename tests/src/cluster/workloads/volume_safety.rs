//! No two writers on a volume, no empty directory in place of a lost one, and no deletion of files that is not named.

use std::{fs, path::PathBuf};

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LabCluster, string, text};

/// The service keeps appending its pod's name to a file. After SIGTERM it goes on until the file `exit` appears.
const PROJECT: &str = r#"
name: shop
services:
  db:
    image: $IMAGE
    entrypoint: [sh, -c]
    command:
      - |
        read id < /proc/sys/kernel/random/uuid
        write() { echo $$id >> /data/writers; sleep 0.05; }
        trap 'until rm /data/exit 2>/dev/null; do write; done; exit' TERM
        while :; do write; done
    stop_grace_period: 10m
    volumes: ["data:/data"]
volumes: {data: }
"#;

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn volumes_have_one_writer_and_are_never_lost_silently() {
    let cluster = LabCluster::up(1, 1);
    let tenant = tenant(&cluster);
    a_replacement_waits_for_the_old_writer(&cluster, &tenant);
    a_lost_volume_has_three_ways_out(&cluster, &tenant);
    deletions_name_their_volumes(&cluster, &tenant);
}

/// The kubeconfig of a user who may edit the namespace `default` and nothing else.
fn tenant(cluster: &LabCluster) -> String {
    cluster.kubectl("create serviceaccount tenant");
    cluster.kubectl("create rolebinding tenant --clusterrole edit --serviceaccount default:tenant");
    let mut config: Value = serde_json::from_str(&cluster.kubectl("config view --raw -o json")).expect("JSON");
    config["users"][0]["user"] = json!({"token": cluster.kubectl("create token tenant").trim()});
    let path = cluster.directory().join("tenant.kubeconfig");
    fs::write(&path, config.to_string()).expect("written");
    path.display().to_string()
}

fn output_for(cluster: &LabCluster, kubeconfig: &str, words: &str) -> String {
    let arguments: Vec<&str> = ["--kubeconfig", kubeconfig].into_iter().chain(words.split(' ')).collect();
    text(&cluster.try_run(&arguments))
}

fn directory(cluster: &LabCluster, claim: &str) -> PathBuf {
    let mut volume = Value::Null;
    cluster.until("the claim is bound", || {
        volume = cluster.get(&["pvc", claim])["spec"]["volumeName"].take();
        volume.is_string()
    });
    cluster.directory().join("n1/storage").join(string(&volume))
}

fn a_replacement_waits_for_the_old_writer(cluster: &LabCluster, tenant: &str) {
    let file = cluster.directory().join("compose.yaml").display().to_string();
    fs::write(&file, PROJECT.replace("$IMAGE", BUSYBOX)).expect("written");
    cluster.ok(&["apply", "-f", &file, "--no-wait"]);
    let data = directory(cluster, "shop-data");
    let writers = || {
        let log = fs::read_to_string(data.join("writers")).unwrap_or_default();
        let mut writers: Vec<String> = log.lines().map(str::to_owned).collect();
        writers.dedup();
        writers
    };
    let next_writer = |former: &str| {
        cluster.until("a new pod writes", || writers().last().is_some_and(|last| last != former));
        writers().pop().expect("one has written")
    };
    let mut writer = next_writer("");
    for commands in [
        "delete pod POD --no-wait",
        "scale deployment/db --replicas 0; scale deployment/db --replicas 1",
        "delete -f FILE --no-wait; apply -f FILE --no-wait",
        "delete pod POD --no-wait; delete pod POD --grace-period 0",
    ] {
        let pods = cluster.items(&["pods"]);
        let running = pods.iter().find(|pod| pod["metadata"]["deletionTimestamp"].is_null()).expect("a pod writes");
        let pod = running["metadata"]["name"].as_str().expect("a name");
        for (index, command) in commands.replace("POD", pod).replace("FILE", &file).split("; ").enumerate() {
            cluster.ok(&command.split(' ').collect::<Vec<_>>());
            if index == 0 {
                cluster
                    .until("it terminates", || cluster.get(&["pod", pod])["metadata"]["deletionTimestamp"].is_string());
            }
        }
        if !commands.contains("--grace-period") {
            let reason = format!("waiting for pod {pod} to exit, which writes to PVC shop-data");
            cluster.until(&reason, || cluster.ok(&["why", "deployment/db"]).contains(&reason));
            cluster
                .until("tenants learn it too", || output_for(cluster, tenant, "why deployment/db").contains(&reason));
        }
        fs::write(data.join("exit"), "").expect("written");
        writer = next_writer(&writer);
    }
    fs::write(data.join("exit"), "").expect("written");
    cluster.ok(&["delete", "-f", &file]);
    cluster.until("the project is gone", || cluster.items(&["pods"]).is_empty());
    assert_eq!(writers().len(), 5, "each pod writes once, after the one before: {:?}", writers());
}

fn stateful_set(replicas: u32) -> String {
    let container = json!({
        "name": "main", "image": BUSYBOX, "command": ["sleep", "3600"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let (labels, size) = (json!({"app": "a"}), json!({"requests": {"storage": "1Gi"}}));
    let metadata = json!({"labels": labels, "annotations": {"copepod.io/min-uptime-seconds": "0"}});
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "a"}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": labels},
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete", "whenScaled": "Delete"},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": size}}],
        "template": {"metadata": metadata, "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}},
    }});
    set.to_string()
}

fn a_lost_volume_has_three_ways_out(cluster: &LabCluster, tenant: &str) {
    cluster.apply(&stateful_set(1));
    cluster.until_ready("a", 1);
    let (data, away) = (directory(cluster, "data-a-0"), cluster.directory().join("away"));
    fs::write(data.join("file"), "precious").expect("written");
    let backups = format!("{}/backups/", cluster.directory().display());
    let only = ["--volumes", "metadata.name=data-a-0"];
    cluster.ok(&[&["backup", &backups, "--no-password"][..], &only].concat());
    let in_pod = |command: &str| cluster.try_run(&["exec", "a-0", "--", "sh", "-c", command]).status.success();
    let lose = || {
        cluster.ok(&["lab", "stop", "n1"]);
        fs::rename(&data, &away).expect("moved");
        cluster.ok(&["lab", "heal", "n1"]);
        for object in ["pod/a-0", "statefulset/a", "pvc/data-a-0"] {
            let why = || output_for(cluster, tenant, &format!("why {object}"));
            cluster.until(object, || why().contains("copepod delete -n default pvc/data-a-0 pod/a-0"));
        }
        assert!(!data.exists());
    };

    lose();
    assert!(cluster.fails(&[&["backup", &backups][..], &only].concat()).contains("data-a-0"));
    fs::rename(&away, &data).expect("moved");
    cluster.until("the directory is back", || in_pod("test -s /data/file"));

    lose();
    cluster.ok(&[&["restore", &backups][..], &only].concat());
    cluster.until("the data is restored", || in_pod("test -s /data/file"));

    fs::remove_dir_all(&away).expect("removed");
    lose();
    cluster.ok(&["delete", "-n", "default", "pvc/data-a-0", "pod/a-0"]);
    cluster.until("the pod starts empty", || in_pod("test ! -e /data/file"));
}

fn deletions_name_their_volumes(cluster: &LabCluster, tenant: &str) {
    cluster.apply(&stateful_set(3));
    cluster.until_ready("a", 3);
    // The retention policy states that the files go with the set.
    let dry_run = output_for(cluster, tenant, "delete statefulset/a --dry-run");
    assert!(dry_run.contains("would be deleted") && !dry_run.contains("--accept"), "{dry_run}");
    output_for(cluster, tenant, "scale statefulset/a --replicas 2");
    cluster.until("the PVC is deleted", || !cluster.ok(&["get", "pvc"]).contains("data-a-2"));

    // Only an operand stands for its files.
    let selected = output_for(cluster, tenant, "delete pvc --all");
    assert!(selected.contains("--accept deletes-data:default/shop-data"), "{selected}");
    assert!(cluster.items(&["pvc"]).iter().all(|claim| claim["metadata"]["deletionTimestamp"].is_null()));
    let named = output_for(cluster, tenant, "delete pvc/shop-data --dry-run");
    assert!(named.contains("this would delete") && !named.contains("--accept"), "{named}");

    let last_transaction = |object: &str| {
        let history = cluster.ok(&["history", object]);
        history
            .lines()
            .rev()
            .find_map(|line| line.split_whitespace().next()?.parse::<u64>().ok())
            .expect("one")
            .to_string()
    };
    let volume = format!("pv/{}", string(&cluster.get(&["pvc", "shop-data"])["spec"]["volumeName"]));
    let data = directory(cluster, "shop-data");
    cluster.kubectl(&format!(r#"patch {volume} -p {{"spec":{{"persistentVolumeReclaimPolicy":"Retain"}}}}"#));
    let retained = last_transaction(&volume);
    let deleted = output_for(cluster, tenant, "delete pvc/shop-data");
    assert!(deleted.contains("shop-data deleted") && !deleted.contains("this will"), "{deleted}");
    assert!(cluster.fails(&["undo", &retained, "--dry-run"]).contains("--accept deletes-data:"));
    cluster.ok(&["undo", &last_transaction("pvc/shop-data"), "--yes"]);
    cluster.until("it is bound again", || cluster.get(&["pvc", "shop-data"])["status"]["phase"] == "Bound");
    assert!(directory(cluster, "shop-data") == data && data.join("writers").exists());
}
