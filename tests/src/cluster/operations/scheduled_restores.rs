//! A team lists and restores the scheduled backups of its own namespace, and of no other.

use std::{fs, path::PathBuf};

use copepod_api::{Timestamp, time::rfc3339};

use super::backups::database;
use crate::cluster::harness::{LabCluster, string, text};

/// A user with a role in the namespace `shop`.
struct Member<'a> {
    cluster: &'a LabCluster,
    kubeconfig: String,
}

impl<'a> Member<'a> {
    fn add(cluster: &'a LabCluster, name: &str, role: &str) -> Member<'a> {
        let kubeconfig = cluster.directory().join(name).display().to_string();
        cluster.ok(&[
            "user",
            "add",
            name,
            "--role",
            role,
            "-n",
            "shop",
            "--pod-security=privileged",
            "--kubeconfig-out",
            &kubeconfig,
        ]);
        Member { cluster, kubeconfig }
    }

    fn ok(&self, line: &str) -> String {
        self.cluster.ok(&self.arguments(line))
    }

    #[track_caller]
    fn is_refused(&self, line: &str, words: &str) {
        let refusal = self.cluster.fails(&self.arguments(line));
        assert!(refusal.contains(words), "{line}: {refusal}");
    }

    fn arguments<'b>(&'b self, line: &'b str) -> Vec<&'b str> {
        ["--kubeconfig", &self.kubeconfig, "-n", "shop"].into_iter().chain(line.split(' ')).collect()
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_team_restores_its_own_backups_by_time_and_by_path() {
    let cluster = LabCluster::up(1, 1);
    cluster.kubectl("create namespace shop");
    cluster.apply(&database());
    cluster.apply(&database().replace(r#"{"name":"db"}"#, r#"{"name":"db","namespace":"shop"}"#));
    cluster.until_ready("db", 1);
    cluster.until("the team's database runs", || file(&cluster, "data-db-0", "log").exists());
    let orders = file(&cluster, "data-db-0", "orders");
    let team = Member::add(&cluster, "team", "admin");

    fs::write(&orders, "good").unwrap();
    let repository = cluster.directory().join("backups/").display().to_string();
    cluster.ok(&["backup", "schedule", "nightly", &repository, "--no-password"]);
    let status = || cluster.get(&["backupschedule", "nightly"])["status"].clone();
    cluster.until("the first backup is taken", || status()["lastBackup"].is_string());
    let id = string(&status()["lastBackup"]);
    let before = string(&status()["lastDataTime"]);
    cluster.until("that second is over", || rfc3339(Timestamp::now()) > before);
    fs::write(&orders, "spoilt").unwrap();
    cluster.ok(&["backup", &repository, "--volumes", "all"]);

    let list = team.ok("backup list");
    assert_eq!((list.matches("data-db-0").count(), list.matches("nightly").count()), (2, 1), "{list}");
    assert!(team.ok("describe pvc data-db-0").contains("2; the newest is backup"));
    assert!(team.ok("backup files data-db-0").contains("orders"));
    team.is_refused("backup files data-db-0 missing", "no file or directory");
    team.is_refused("backup files data-db-0 --at 2d", "no good backup");
    team.is_refused("volume list", "requires the role cluster-admin");
    team.is_refused("volume cancel typo", "PVC shop/typo does not exist");
    team.is_refused("backup list -A", "Forbidden");
    team.is_refused("volume restore data-db-0 --to-namespace default --overwrite", "Forbidden");
    let viewer = Member::add(&cluster, "viewer", "view");
    assert!(viewer.ok("backup list").contains(&id));
    viewer.is_refused("backup files data-db-0", "Forbidden");
    let refusal = cluster.fails(&viewer.arguments("volume restore data-db-0 --overwrite --in-use"));
    assert!(refusal.contains("requires the role admin"), "{refusal}");

    let out = cluster.directory().join("out");
    let download = format!("volume restore data-db-0 --at {before} --path orders --to-directory {}", out.display());
    team.ok(&download);
    assert_eq!(fs::read_to_string(out.join("orders")).unwrap(), "good");
    team.is_refused(&download, "already exists");

    let restore = format!("volume restore data-db-0 --at {before} --overwrite");
    team.is_refused(&format!("{restore} --yes"), "--accept downtime:shop/db");
    team.is_refused(&format!("{restore} --dry-run"), "--accept downtime:shop/db");
    team.is_refused("volume restore data-db-0 --dry-run", "of the backup, add --overwrite");
    assert!(team.ok(&format!("{restore} --in-use --dry-run")).contains("pod db-0 would be restarted"));
    assert_eq!(fs::read_to_string(&orders).unwrap(), "spoilt");
    let pod = || string(&cluster.get(&["pod", "db-0", "-n", "shop"])["metadata"]["uid"]);
    let stopped = pod();
    team.ok(&format!("{restore} --in-use"));
    assert_eq!(fs::read_to_string(&orders).unwrap(), "good");
    cluster.until("the pod is replaced", || cluster.items(&["pods", "-n", "shop"]).len() == 1);
    assert_ne!(pod(), stopped);

    cluster.kubectl("delete -n shop statefulset db --cascade=foreground");
    cluster.kubectl("delete -n shop pvc data-db-0");
    team.ok("volume restore data-db-0 --to-claim copy");
    assert_eq!(fs::read_to_string(file(&cluster, "copy", "orders")).unwrap(), "spoilt");
    a_new_namespace_inherits_no_backups(&cluster, &id);
    a_deleted_namespace_comes_back(&cluster, &repository);
}

/// Follows the manual, with a backup that the schedule takes on request.
fn a_deleted_namespace_comes_back(cluster: &LabCluster, repository: &str) {
    cluster.apply(&database().replace(r#"{"name":"db"}"#, r#"{"name":"db","namespace":"shop"}"#));
    cluster.kubectl("create secret generic mail -n shop --from-literal key=abc");
    fs::write(file(cluster, "data-db-0", "orders"), "newest").unwrap();
    let said = text(&cluster.try_run(&["backup", "run", "nightly"]));
    assert!(said.contains("has the state and 2 volumes") && said.contains("not encrypted"), "{said}");

    // After an accepted deletion, only the manifests know that the volumes had data.
    cluster.ok(&["delete", "namespace", "shop", "--accept", "deletes-data:shop"]);

    let out = cluster.directory().join("restored");
    let objects = out.join(".objects/shop.yaml").display().to_string();
    cluster.ok(&["restore", repository, "-n", "shop", "--to-directory", &out.display().to_string()]);
    let refusal = cluster.fails(&["apply", "-f", &objects]);
    assert!(refusal.contains("data-db-0 empty, although the backup of these manifests"), "{refusal}");

    cluster.ok(&["restore", repository, "-n", "shop", "--volumes", "all"]);
    cluster.ok(&["apply", "-f", &objects, "--wait"]);
    assert_eq!(cluster.ok(&["exec", "-n", "shop", "db-0", "--", "cat", "/data/orders"]), "newest");
    assert_eq!(cluster.get(&["secret", "mail", "-n", "shop"])["data"]["key"], "YWJj");

    // The apply has recorded a release, so this list contains its Secrets.
    let printed = cluster.directory().join("secrets.yaml");
    fs::write(&printed, cluster.ok(&["get", "secrets", "-n", "shop", "-o", "yaml"])).unwrap();
    let applied = cluster.try_run(&["apply", "-f", &printed.display().to_string()]);
    assert!(applied.status.success() && text(&applied).contains("release record"), "{}", text(&applied));
}

fn a_new_namespace_inherits_no_backups(cluster: &LabCluster, id: &str) {
    cluster.kubectl("delete namespace shop");
    cluster.kubectl("create namespace shop");
    let successor = Member::add(cluster, "successor", "admin");
    assert!(!successor.ok("backup list").contains(id));
    successor.is_refused(&format!("volume restore data-db-0 --id {id}"), "has no data");

    // The server refuses too, and not only the client that has read the list.
    for (verb, route) in [(&["get"][..], "archive"), (&["create", "-f", "/dev/null"][..], "restore")] {
        let url = format!("/copepod/v1/volume-backups/{route}?namespace=shop&claim=data-db-0&schedule=nightly&id={id}");
        let answer = cluster.try_kubectl(&[verb, &["--kubeconfig", &successor.kubeconfig, "--raw", &url]].concat());
        assert!(text(&answer).contains("NotFound"), "{route}: {}", text(&answer));
    }

    assert!(cluster.ok(&["backup", "list", "-n", "shop"]).contains("of a deleted namespace"));
    cluster.ok(&["volume", "restore", "data-db-0", "-n", "shop", "--id", id]);
    assert_eq!(fs::read_to_string(file(cluster, "data-db-0", "orders")).unwrap(), "good");
}

/// Returns the path of a file in a volume of `shop`.
fn file(cluster: &LabCluster, claim: &str, name: &str) -> PathBuf {
    let volume = string(&cluster.get(&["pvc", claim, "-n", "shop"])["spec"]["volumeName"]);
    cluster.directory().join("n1/storage").join(volume).join(name)
}
