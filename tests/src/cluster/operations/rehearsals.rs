//! A schedule is changed without losing anything, and its backup is restored as a rehearsal that cannot act as production.

use std::{fs, net::TcpListener};

use copepod_api::Timestamp;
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
    only_backup_resume_resumes(&cluster, &repository);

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
    allow_all_egress(&cluster);
    assert!(!connects(&cluster, &provider_address));
    skips_a_due_run(&cluster);

    let unmark = json!({"metadata": {"annotations": {"copepod.io/rehearsal": null}}}).to_string();
    for (command, refusal) in [
        (&["backup", "resume", "nightly"][..], "is a rehearsal"),
        (&["backup", "schedule", "nightly", "--keep", "1"], "is a rehearsal"),
        (&["backup", &repository, "--volumes", "none"], "belongs to cluster"),
        (&["patch", "namespace/kube-system", "-p", &unmark], "cannot be added or removed"),
    ] {
        let said = cluster.fails(command);
        assert!(said.contains(refusal), "{said}");
    }
    assert!(cluster.ok(&["server", "list"]).contains("this cluster is a rehearsal"));

    let own = cluster.directory().join("of-rehearsal/").display().to_string();
    cluster.ok(&["backup", &own, "--volumes", "all", "--no-password"]);
    assert!(cluster.fails(&["restore", &own, "--check"]).contains("a backup of a rehearsal"));
    cluster.ok(&["restore", &own, "--check", "--rehearsal"]);
    fs::remove_dir_all(&outside).expect("removed");
}

fn schedule_and_change(cluster: &LabCluster, repository: &str) {
    let (said, created) = schedule(cluster, &[repository, "--cron", "@yearly", "--keep", "5", "--no-password"]);
    assert!(said.contains("does not count as protection"), "{said}");
    assert_eq!(created["status"]["conditions"][1]["reason"], "SameMachine");
    assert!(cluster.ok(&["why", "pvc/data-db-0"]).contains("on the same machine"));

    // Version 0.5.0 recorded no choice about the password.
    let is_reported = || text(&cluster.try_run(&["status"])).contains("its backups are not encrypted");
    assert!(!is_reported());
    cluster.ok(&["annotate", "backupschedule/nightly", "copepod.io/no-password-"]);
    cluster.until("status reports the missing password", is_reported);

    let first = string(&created["status"]["lastBackup"]);
    let (_, changed) = schedule(cluster, &["--keep=1", "--keep-hourly=0", "--keep-daily=0", "--keep-weekly=0"]);
    assert_eq!(changed["spec"]["schedule"], "@yearly");
    assert!(!cluster.ok(&["backup", "list", repository]).contains(&first));
}

fn only_backup_resume_resumes(cluster: &LabCluster, repository: &str) {
    cluster.ok(&["patch", "backupschedule/nightly", "--type", "merge", "-p", r#"{"spec": {"suspend": true}}"#]);
    for flags in [&["--keep", "2"][..], &[repository], &[repository, "--yes"]] {
        let said = text(&cluster.try_run(&[&["backup", "schedule", "nightly"], flags].concat()));
        assert!(said.contains("takes no backups"), "{said}");
        assert_eq!(cluster.get(&["backupschedule", "nightly"])["spec"]["suspend"], true);
    }

    cluster.ok(&["backup", "resume", "nightly"]);
    let resumed = until_run(cluster);
    assert_eq!(resumed["status"]["conditions"][0]["reason"], "Completed");
    assert_eq!(resumed["spec"]["keep"], 2);
}

/// Runs `backup schedule`, and returns its output and the schedule after the backup that follows.
fn schedule(cluster: &LabCluster, flags: &[&str]) -> (String, Value) {
    let output = cluster.try_run(&[&["backup", "schedule", "nightly"], flags].concat());
    assert!(output.status.success(), "{}", text(&output));
    (text(&output), until_run(cluster))
}

/// Returns the schedule once it has run with its current spec.
fn until_run(cluster: &LabCluster) -> Value {
    cluster.until("the schedule has run", || {
        let schedule = cluster.get(&["backupschedule", "nightly"]);
        schedule["status"]["conditions"][0]["observedGeneration"] == schedule["metadata"]["generation"]
    });
    cluster.get(&["backupschedule", "nightly"])
}

/// Whether the database's pod can open a connection to `HOST PORT`.
fn connects(cluster: &LabCluster, destination: &str) -> bool {
    let script = format!("busybox nc -w 2 {destination} -e busybox true; echo status=$?");
    cluster.ok(&["exec", "db-0", "--", "sh", "-c", &script]).contains("status=0")
}

/// Returns when the node enforces a policy that allows all egress. The policy first denies all, so that the change shows.
fn allow_all_egress(cluster: &LabCluster) {
    let api = format!("{} 443", string(&cluster.get(&["service", "kubernetes"])["spec"]["clusterIP"]));

    for (egress, is_open) in [(json!([]), false), (json!([{}]), true)] {
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "egress"},
            "spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": egress},
        });
        cluster.apply(&policy.to_string());
        cluster.until(&format!("the egress rules {egress} apply"), || connects(cluster, &api) == is_open);
    }
}

/// Checks that the controller starts no Job when one is due. A skipped run leaves no trace, so the CronJob is given a
/// Job of the test's own: the pass that lists it as active would also have started the due run.
fn skips_a_due_run(cluster: &LabCluster) {
    let cron = cluster.get(&["cronjob", "invoices"]);
    let created: Timestamp = string(&cron["metadata"]["creationTimestamp"]).parse().expect("a time");
    cluster.until("a run is due", || Timestamp::now().as_second() > created.as_second() + 1);

    let owner = json!({
        "apiVersion": "batch/v1", "kind": "CronJob", "name": "invoices", "uid": cron["metadata"]["uid"], "controller": true,
    });
    let marker = json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "marker", "ownerReferences": [owner]},
        "spec": {"suspend": true, "template": cron["spec"]["jobTemplate"]["spec"]["template"]},
    });
    cluster.apply(&marker.to_string());
    cluster.until("the controller has seen the CronJob", || {
        cluster.get(&["cronjob", "invoices"])["status"]["active"].is_array()
    });

    let jobs: Vec<String> = cluster.items(&["jobs"]).iter().map(|job| string(&job["metadata"]["name"])).collect();
    assert_eq!(jobs, ["marker"]);
}

fn apply_ways_out(cluster: &LabCluster) {
    let containers = json!([{"name": "main", "image": "copepod.local/busybox:1", "command": ["sleep", "3600"]}]);
    let job = json!({"spec": {"template": {"spec": {"restartPolicy": "Never", "containers": containers}}}});
    let share = json!([{"name": "share", "nfs": {"server": "127.0.0.1", "path": "/"}}]);
    let mut mounting = containers.clone();
    mounting[0]["volumeMounts"] = json!([{"name": "share", "mountPath": "/share"}]);

    for (version, kind, name, spec) in [
        ("batch/v1", "CronJob", "invoices", json!({"schedule": "@every 1s", "jobTemplate": job})),
        ("v1", "Pod", "host", json!({"hostNetwork": true, "containers": containers})),
        ("v1", "Pod", "share", json!({"volumes": share, "containers": mounting})),
    ] {
        cluster
            .apply(&json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string());
    }
}
