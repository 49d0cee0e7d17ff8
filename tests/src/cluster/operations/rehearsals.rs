//! A schedule is changed without losing anything, and its backup is restored as a rehearsal that cannot act as production.

use std::{fs, net::TcpListener};

use serde_json::{Value, json};

use super::{backups::database, directory, endpoint};
use crate::cluster::harness::{BUSYBOX, LabCluster, beside_program, busybox_root, string, text};

#[test]
#[ignore = "needs root, cluster"]
fn a_rehearsal_has_the_data_and_cannot_reach_the_outside() {
    let cluster = LabCluster::up(1, 1);
    let outside = beside_program("rehearsal");
    let _ = fs::remove_dir_all(&outside);
    let repository = format!("{}/", outside.display());
    cluster.apply(&database());
    cluster.until_ready("db", 1);
    schedule_and_change(&cluster, &repository);

    // The machine that runs the lab stands for a payment provider.
    let address = endpoint(&cluster, "s1");
    let host = format!("{}.1", address.rsplit_once('.').expect("IPv4").0);
    let provider = TcpListener::bind((&*host, 0)).expect("bound");
    let provider_address = format!("{host} {}", provider.local_addr().expect("an address").port());
    cluster.until("production reaches the provider", || connects(&cluster, &provider_address));
    assert!(cluster.fails(&["restore", &repository, "--volumes", "all", "--rehearsal"]).contains("not a rehearsal"));

    let data_dir = directory(&cluster, "s1");
    cluster.ok(&["down", "--yes"]);
    cluster.ok(&[
        "restore",
        &repository,
        "--rehearsal",
        "--data-dir",
        &data_dir,
        "--name",
        "s1",
        "--advertise",
        &address,
    ]);

    // An imported image is in no backup.
    let root = busybox_root().display().to_string();
    cluster.ok(&["image", "build", BUSYBOX, "--directory", &root, "--entrypoint", "/bin/sh"]);
    cluster.ok(&["up", "--servers", "1", "--nodes", "1"]);
    cluster.ok(&["restore", &repository, "--volumes", "all", "--rehearsal"]);
    cluster.until("the database continues its log", || {
        text(&cluster.try_run(&["exec", "db-0", "--", "cat", "/data/log"])).matches("started\n").count() == 2
    });
    cluster.until("the rehearsal reaches its API", || connects(&cluster, "kubernetes.default.svc.cluster.local 443"));
    assert!(!connects(&cluster, &provider_address));

    apply_ways_out(&cluster);
    for refusal in ["a rehearsal starts no pod with hostNetwork", "a rehearsal mounts no NFS"] {
        cluster.until(refusal, || cluster.items(&["events"]).iter().any(|it| string(&it["message"]).contains(refusal)));
    }
    assert!(!connects(&cluster, &provider_address));
    assert!(cluster.items(&["jobs"]).is_empty());

    let unmark = json!({"metadata": {"annotations": {"copepod.io/rehearsal": null}}}).to_string();
    for (command, refusal) in [
        (&["backup", "resume", "nightly"][..], "is a rehearsal"),
        (&["backup", "schedule", "nightly", "--keep", "1"], "is a rehearsal"),
        (&["backup", &repository], "belongs to cluster"),
        (&["patch", "namespace/kube-system", "-p", &unmark], "cannot be added or removed"),
    ] {
        let said = cluster.fails(command);
        assert!(said.contains(refusal), "{said}");
    }
    assert!(cluster.ok(&["server", "list"]).contains("this cluster is a rehearsal"));
    fs::remove_dir_all(&outside).expect("removed");
}

fn schedule_and_change(cluster: &LabCluster, repository: &str) {
    let (said, created) = schedule(cluster, &[repository, "--cron", "@yearly", "--keep", "5"]);
    assert!(said.contains("does not count as protection"), "{said}");
    assert_eq!(created["status"]["conditions"][1]["reason"], "SameMachine");
    assert!(cluster.ok(&["why", "pvc/data-db-0"]).contains("on the same machine"));

    let first = string(&created["status"]["lastBackup"]);
    let (said, changed) = schedule(cluster, &["--keep", "1"]);
    assert!(said.contains("1 backup will be deleted") && said.contains(&first), "{said}");
    assert_eq!(changed["spec"]["schedule"], "@yearly");
    assert!(!cluster.ok(&["backup", "list", repository]).contains(&first));
}

/// Runs `backup schedule`, and returns its output and the schedule after the backup that follows.
fn schedule(cluster: &LabCluster, flags: &[&str]) -> (String, Value) {
    let output = cluster.try_run(&[&["backup", "schedule", "nightly"], flags].concat());
    assert!(output.status.success(), "{}", text(&output));

    cluster.until("the schedule has run", || {
        let schedule = cluster.get(&["backupschedule", "nightly"]);
        schedule["status"]["conditions"][0]["observedGeneration"] == schedule["metadata"]["generation"]
    });
    (text(&output), cluster.get(&["backupschedule", "nightly"]))
}

/// Whether the database's pod can open a connection to `HOST PORT`.
fn connects(cluster: &LabCluster, destination: &str) -> bool {
    let script = format!("busybox nc -w 2 {destination} -e busybox true; echo status=$?");
    cluster.ok(&["exec", "db-0", "--", "sh", "-c", &script]).contains("status=0")
}

fn apply_ways_out(cluster: &LabCluster) {
    let containers = json!([{"name": "main", "image": "copepod.local/busybox:1", "command": ["sleep", "3600"]}]);
    let job = json!({"spec": {"template": {"spec": {"restartPolicy": "Never", "containers": containers}}}});
    let share = json!([{"name": "share", "nfs": {"server": "127.0.0.1", "path": "/"}}]);

    for (version, kind, name, spec) in [
        ("networking.k8s.io/v1", "NetworkPolicy", "open", json!({"podSelector": {}, "egress": [{}]})),
        ("batch/v1", "CronJob", "invoices", json!({"schedule": "@every 1s", "jobTemplate": job})),
        ("v1", "Pod", "host", json!({"hostNetwork": true, "containers": containers})),
        ("v1", "Pod", "share", json!({"volumes": share, "containers": containers})),
    ] {
        cluster
            .apply(&json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string());
    }
}
