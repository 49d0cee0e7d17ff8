//! Backups with their volumes: a cluster that loses every disk comes back with its data, and schedules say how they fare.

use std::{fs, path::PathBuf};

use serde_json::{Value, json};

use super::{crash, directory, endpoint};
use crate::cluster::harness::{LabCluster, string, text};

/// A database that notes each of its starts in its volume.
pub(super) fn database() -> String {
    let set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
        "spec": {
            "replicas": 1, "serviceName": "db", "selector": {"matchLabels": {"app": "db"}},
            "volumeClaimTemplates": [{
                "metadata": {"name": "data"},
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
            }],
            "template": {
                "metadata": {"labels": {"app": "db"}, "annotations": {"copepod.io/min-uptime-seconds": "0"}},
                "spec": {
                    "terminationGracePeriodSeconds": 0, "securityContext": {"runAsUser": 1000},
                    "containers": [{
                        "name": "main", "image": "copepod.local/busybox:1",
                        "command": ["sh", "-c", "echo started >> /data/log; sleep 3600"],
                        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                    }],
                },
            },
        },
    });
    set.to_string()
}

/// The directory of the database's volume, if that is on `node`.
fn volume(cluster: &LabCluster, node: &str) -> PathBuf {
    let name = string(&cluster.get(&["pvc", "data-db-0"])["spec"]["volumeName"]);
    cluster.directory().join(node).join("storage").join(name)
}

fn until_started(cluster: &LabCluster, node: &str, n_times: usize) {
    let log = || fs::read_to_string(volume(cluster, node).join("log")).unwrap_or_default();
    cluster.until("the database has started", || log() == "started\n".repeat(n_times));
    cluster.until_ready("db", 1);
}

fn has_event(cluster: &LabCluster, reason: &str, words: &str) -> bool {
    let events = cluster.items(&["events"]);
    events.iter().any(|event| event["reason"] == reason && string(&event["message"]).contains(words))
}

/// Whether the condition of a schedule has this reason, and these words in its message.
fn reports(cluster: &LabCluster, schedule: &str, reason: &str, words: &str) -> bool {
    let condition = &cluster.get(&["backupschedule", schedule])["status"]["conditions"][0];
    condition["reason"] == reason && string(&condition["message"]).contains(words)
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn servers_and_volumes_are_lost_and_come_back_from_a_repository() {
    let cluster = LabCluster::up(1, 2);
    cluster.apply(&database());
    cluster.until_ready("db", 1);
    let node = string(&cluster.get(&["pod", "db-0"])["spec"]["nodeName"]);
    until_started(&cluster, &node, 1);
    let table: Vec<u8> =
        (0..300_000_u64).flat_map(|row| row.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes()).collect();
    fs::write(volume(&cluster, &node).join("table"), &table).expect("written");
    let [repository, stream] = ["backups/", "stream"].map(|name| cluster.directory().join(name).display().to_string());
    cluster.ok(&["backup", &stream, "--volumes", "app=db", "--no-password"]);
    cluster.ok(&["backup", "schedule", "often", &repository, "--no-password"]);
    let condition = || cluster.get(&["backupschedule", "often"])["status"]["conditions"][0].clone();
    cluster.until("the first backup is taken at once", || condition()["status"] == "True");
    let second = text(&cluster.try_run(&["backup", &repository, "--volumes", "all"]));
    assert!(second.contains("default/data-db-0: 2 files, 2.3 MiB") && second.contains(" 0 bytes stored"), "{second}");
    assert!(cluster.ok(&["restore", &repository, "--check"]).contains("default/data-db-0: 2 files"));
    let refusal = cluster.fails(&["restore", &repository, "--volumes", "all", "--overwrite"]);
    assert!(refusal.contains("--accept downtime:default/db"), "{refusal}");
    is_for_administrators(&cluster, &repository);

    let lost = volume(&cluster, &node);
    crash(&cluster, "s1");
    fs::remove_dir_all(directory(&cluster, "s1")).expect("removed");
    let founder = ["--data-dir", &directory(&cluster, "s1"), "--name", "s1", "--advertise", &endpoint(&cluster, "s1")];
    cluster.ok(&[&["restore", &repository][..], &founder].concat());
    cluster.ok(&["up", "--servers", "1", "--nodes", "2"]);
    cluster.until("the schedule waits for people", || condition()["reason"] == "Suspended");
    fs::remove_dir_all(&lost).expect("removed");
    cluster.kubectl("delete pod db-0");
    cluster.until("the pod says what it waits for", || has_event(&cluster, "FailedMount", "waits for its data"));
    let edit =
        |spec: Value| cluster.kubectl(&format!("patch backupschedule often --type merge -p {}", json!({"spec": spec})));
    cluster.ok(&["backup", "resume", "often"]);
    cluster.until("the schedule shouts", || {
        reports(&cluster, "often", "BackupIncomplete", "default/data-db-0 was not saved")
    });
    assert_eq!(condition()["status"], "False");
    let incomplete = string(&cluster.get(&["backupschedule", "often"])["status"]["lastBackup"]);
    let refusal = cluster.fails(&["restore", &repository, "--volumes", "all", "--id", &incomplete]);
    assert!(refusal.contains("it was not saved") && refusal.contains("use --id"), "{refusal}");
    assert!(cluster.ok(&["backup", "list", &repository]).contains("default/data-db-0 (not saved)"));
    let restore = ["restore", &repository, "--volumes", "all"];
    assert!(cluster.ok(&[&restore[..], &["--check"]].concat()).contains("would be restored") && !lost.exists());
    cluster.ok(&restore);
    until_started(&cluster, &node, 2);
    assert!(fs::read(lost.join("table")).expect("the table") == table);
    is_copied_and_pruned(&cluster, &repository);

    // A claim that is gone is made again, on any node.
    cluster.kubectl("scale statefulset db --replicas 0");
    cluster.kubectl("delete pvc data-db-0");
    let other = if node == "n1" { "n2" } else { "n1" };
    cluster.until("the restore names the deleted files, which are newer than the backup", || {
        let told = cluster.ok(&["restore", &stream, "--volumes", "all"]);
        told.contains("skipped: the PVC was deleted after")
            && told.contains("--volumes metadata.name=data-db-0")
            && told.contains("copepod volume adopt")
    });
    cluster.ok(&["restore", &stream, "--volumes", "all", "--node", other]);
    assert!(cluster.ok(&["restore", &stream, "--volumes", "all"]).contains("skipped: its volume is intact"));
    assert!(cluster.fails(&["restore", &stream, "--volumes", "app=db"]).contains("--overwrite"));
    cluster.kubectl("scale statefulset db --replicas 1");
    until_started(&cluster, other, 2);

    let elsewhere = cluster.directory().join("elsewhere");
    edit(json!({"destination": elsewhere}));
    cluster.until("an edited schedule is refused", || reports(&cluster, "often", "BackupFailed", "spec.sealed"));
    assert!(!elsewhere.exists());

    assert!(cluster.fails(&["backup", "schedule", "often", "--keep", "3"]).contains("edited directly"));

    let schedule = [
        "backup",
        "schedule",
        "often",
        &format!("{}/backups/", elsewhere.display()),
        "--cron",
        "@yearly",
        "--no-password",
    ];
    cluster.ok(&schedule);
    cluster.until("the schedule works again", || condition()["reason"] == "Completed");

    // Its share is not mounted after a reboot, and the next scheduled time is a year away.
    let unmounted = elsewhere.with_extension("unmounted");
    fs::rename(&elsewhere, &unmounted).expect("moved");
    assert!(cluster.fails(&schedule).contains("has vanished"));
    edit(json!({"suspend": true}));
    edit(json!({"suspend": false}));
    cluster.until("the schedule misses its repository", || reports(&cluster, "often", "BackupFailed", "has vanished"));
    fs::rename(&unmounted, &elsewhere).expect("no new repository is in the way");
    cluster.until("the retry succeeds", || condition()["reason"] == "Completed");
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_hook_of_one_team_holds_up_no_other_schedule_and_its_output_stays_in_its_namespace() {
    let cluster = LabCluster::up(1, 1);
    cluster.kubectl("create namespace team");
    cluster.apply(&database().replacen(r#""name":"db""#, r#""name":"db","namespace":"team""#, 1));
    cluster.kubectl("-n team rollout status statefulset/db --timeout=120s");
    let hook = |script: &str| {
        let command = format!("pre.hook.backup.velero.io/command={}", json!(["sh", "-c", script]));
        let words = ["-n", "team", "annotate", "pod", "db-0", "--overwrite", "pre.hook.backup.velero.io/timeout=1h"];
        assert!(cluster.try_kubectl(&[&words[..], &[&command]].concat()).status.success());
    };
    let schedule = |name: &str, flags: &[&str]| {
        let repository = format!("{}/{name}/", cluster.directory().display());
        cluster.ok(&[&["backup", "schedule", name, &repository, "--cron", "@yearly", "--no-password"], flags].concat());
    };
    hook("echo pass$((1+1))word; exit 3");
    schedule("failing", &[]);
    cluster.until("the status is passed on", || reports(&cluster, "failing", "BackupIncomplete", "exit status 3"));
    cluster.until("the team reads the output", || cluster.kubectl("-n team get events").contains("pass2word"));
    cluster.until("the schedule has its event", || has_event(&cluster, "BackupIncomplete", "is not complete"));
    let public = cluster.kubectl("-n default get events");
    assert!(!public.contains("team/") && !public.contains("pass2word"), "{public}");
    for elsewhere in [cluster.kubectl("get backupschedules -o json"), cluster.log("s1"), cluster.log("n1")] {
        assert!(!elsewhere.contains("pass2word"), "{elsewhere}");
    }

    hook("touch /data/began; sleep 3000");
    schedule("bounded", &["--hook-timeout", "1s"]);
    cluster.until("the hook is ended", || reports(&cluster, "bounded", "BackupIncomplete", "--hook-timeout"));
    cluster.kubectl("-n team exec db-0 -- rm -f /data/began");
    schedule("patient", &["--hook-timeout", "1h"]);
    let began = ["-n", "team", "exec", "db-0", "--", "cat", "/data/began"];
    cluster.until("the hook runs", || cluster.try_kubectl(&began).status.success());
    schedule("state", &["--volumes", "none"]);
    cluster.until("another schedule completes", || reports(&cluster, "state", "Completed", "0 volumes"));
    assert_eq!(cluster.get(&["backupschedule", "patient"])["status"]["active"], true);
    let refusal = cluster.fails(&["restore", &format!("{}/state/", cluster.directory().display()), "--check"]);
    assert!(refusal.contains("the backup is missing the data of PVC team/data-db-0"), "{refusal}");
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_scheduled_backup_is_retried_if_the_node_disconnects_during_it() {
    let cluster = LabCluster::up(1, 1);
    cluster.apply(&database());
    cluster.until_ready("db", 1);
    let hook = json!(["sh", "-c", "test -e /data/hook || { touch /data/hook; sleep 20; }"]);
    let annotation = format!("pre.hook.backup.velero.io/command={hook}");
    assert!(cluster.try_kubectl(&["annotate", "pod", "db-0", &annotation]).status.success());
    let (repository, started) = (cluster.directory().join("backups/"), volume(&cluster, "n1").join("hook"));
    cluster.ok(&[
        "backup",
        "schedule",
        "rare",
        &repository.to_string_lossy(),
        "--volumes",
        "all",
        "--cron",
        "@yearly",
        "--no-password",
    ]);
    cluster.until("the hook runs", || started.exists());
    crash(&cluster, "n1");
    cluster.until("a retry is announced", || reports(&cluster, "rare", "BackupIncomplete", "retrying by"));
    assert!(has_event(&cluster, "BackupFailed", "lost the connection to the node"), "the PVC is told why");
}

#[test]
#[ignore = "needs root, cluster"]
fn a_pvc_name_from_two_namespaces_can_be_restored_to_a_directory() {
    let cluster = LabCluster::up(1, 1);
    let path = |name: &str| cluster.directory().join(name).display().to_string();
    fs::write(path("db.json"), database()).expect("written");
    for namespace in ["shop", "staging"] {
        cluster.ok(&["create", "namespace", namespace]);
        cluster.ok(&["apply", "-n", namespace, "-f", &path("db.json"), "--wait"]);
        cluster.ok(&["exec", "-n", namespace, "db-0", "--", "touch", &format!("/data/{namespace}")]);
    }
    let backup = path("both.backup");
    cluster.ok(&["backup", &backup, "--volumes", "all", "--no-password"]);

    let selector = "metadata.name=data-db-0";
    assert!(cluster.fails(&["restore", &backup, "--volumes", selector]).contains("is ambiguous"));

    cluster.ok(&["restore", &backup, "--volumes", selector, "--to-directory", &path("extracted")]);
    for namespace in ["shop", "staging"] {
        assert!(cluster.directory().join(format!("extracted/{namespace}/data-db-0/{namespace}")).exists());
    }

    // The command fails if it can write the volumes but not the objects.
    fs::create_dir(path("blocked")).expect("created");
    fs::write(path("blocked/.objects"), "").expect("written");
    let failure = cluster.fails(&["restore", &backup, "--volumes", selector, "--to-directory", &path("blocked")]);
    assert!(failure.contains("error: the objects of namespace shop were not written"), "{failure}");
    assert!(cluster.directory().join("blocked/shop/data-db-0/shop").exists());

    // A bare word may be a mistyped subcommand, so a script does not write the CA's key there.
    assert!(cluster.fails(&["backup", "nightly"]).contains("for a file, write ./nightly"));
}

/// `cluster` was restored from the repository, which has one backup of its original that no schedule took.
fn is_copied_and_pruned(cluster: &LabCluster, repository: &str) {
    let copy = ["restore", repository, "--volumes", "app=db", "--to-namespace", "new", "--to-claim", "copy"];
    assert!(cluster.ok(&[&copy[..], &["--check"]].concat()).contains("in a new namespace"));
    assert!(cluster.ok(&copy).contains("as new/copy (from backup "));
    let backup = ["backup", repository, "--volumes", "all", "--keep", "1"];
    let first = text(&cluster.try_run(&backup));
    assert!(first.contains("new/copy: 2 files") && first.contains("kept 1 backup from before a restore"), "{first}");

    cluster.kubectl("delete pvc copy -n new");
    let second = text(&cluster.try_run(&backup));
    assert!(second.contains("deleted 1 old backup;") && second.contains("the last copy of new/copy"), "{second}");
    let claims = cluster.ok(&["backup", "list", repository, "--claims"]);
    let id = claims.lines().find_map(|line| line.strip_prefix("new/copy")?.split_whitespace().next());
    let delete = ["backup", "delete", repository, id.expect("a backup of the copy")];
    assert!(cluster.fails(&delete).contains("the last copy of new/copy"));
    cluster.ok(&[&delete[..], &["--force"]].concat());
    assert!(!cluster.ok(&["backup", "list", repository]).contains("new/copy"));
}

/// The role `cluster-admin` is enough for volumes and for the state, but not if it is bound in one namespace.
fn is_for_administrators(cluster: &LabCluster, repository: &str) {
    let kubeconfig = cluster.directory().join("account.kubeconfig");
    let mut settings: Value = serde_json::from_str(&cluster.kubectl("config view --raw -o json")).expect("JSON");
    settings["users"][0]["user"] = json!({"token": cluster.kubectl("create token default").trim()});
    fs::write(&kubeconfig, settings.to_string()).expect("written");
    let account = ["--kubeconfig", kubeconfig.to_str().expect("a path")];
    let restore =
        [&["restore", repository, "--volumes", "all", "--overwrite", "--in-use", "--check"][..], &account].concat();

    cluster.kubectl("create rolebinding own --clusterrole=cluster-admin --serviceaccount=default:default");
    let other = format!("{}/by-account/", cluster.directory().display());
    let back_up = [&["backup", &other, "--volumes", "all", "--no-password"][..], &account].concat();
    let schedule = [&["backup", "schedule", "own", &other, "--no-password"][..], &account].concat();
    for words in [&restore, &back_up, &schedule] {
        assert!(cluster.fails(words).contains("needs the role cluster-admin"), "{words:?}");
    }
    let direct = cluster.try_kubectl(&[&["get", "--raw", "/copepod/v1/volume"][..], &account].concat());
    assert!(text(&direct).contains("Forbidden"), "{}", text(&direct));

    cluster.kubectl("create clusterrolebinding all --clusterrole=cluster-admin --serviceaccount=default:default");
    assert!(cluster.ok(&restore).contains("would be restored on node"));
    assert!(cluster.ok(&[&["volume", "move", "data-db-0", "--dry-run"][..], &account].concat()).contains("would move"));
    cluster.ok(&back_up);
    cluster.ok(&[&["server", "list"][..], &account].concat());
}
