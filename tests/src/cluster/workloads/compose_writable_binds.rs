//! Writable bind mounts of a Compose project, while users and containers both change them.

use std::{fs, path::Path};

use crate::cluster::harness::{BUSYBOX, LabCluster};

const PROJECT: &str = r#"
name: shop
services:
  app:
    image: $IMAGE
    entrypoint: [sleep, "3600"]
    user: "70:71"
    stop_grace_period: 0s
    volumes: ["./data:/data", "./settings:/settings", "./fresh:/fresh"]
"#;

fn write(directory: &Path, names: &str, text: &str) {
    fs::create_dir_all(directory.join("data/pg")).expect("created");
    fs::write(directory.join("compose.yaml"), PROJECT.replace("$IMAGE", BUSYBOX)).expect("written");
    for name in names.split_whitespace() {
        fs::write(directory.join(name), format!("{text} ")).expect("written");
    }
}

/// Applies a checkout, and returns the warnings.
fn apply(cluster: &LabCluster, directory: &Path) -> String {
    let output = cluster.try_run(&["apply", "-f", directory.to_str().expect("a plain path"), "--wait"]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn in_app(cluster: &LabCluster, command: &str) -> String {
    let output = cluster.ok(&["exec", "deployment/app", "--", "sh", "-c", command]);
    output.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "needs root, cluster"]
fn an_apply_sends_local_changes_and_keeps_those_of_the_container() {
    const FILES: &str = "settings data/edited data/both data/deleted data/pg/PG_VERSION";
    const READ: &str = "cd /data; cat /settings edited both pg/PG_VERSION; busybox ls -A";
    const EXPECTED: &str = "v2 v2 live v1 added both edited pg";

    let cluster = LabCluster::up(1, 1);
    let own = cluster.directory().join("own");
    write(&own, FILES, "v1");
    let unstartable = PROJECT.replace("$IMAGE", "missing\n    pull_policy: never");
    fs::write(own.join("compose.yaml"), unstartable).expect("written");
    let failed = cluster.try_run(&["apply", "-f", own.to_str().expect("a plain path"), "--wait", "--timeout", "30s"]);
    assert!(String::from_utf8_lossy(&failed.stderr).contains("no service was changed"), "{failed:?}");
    cluster.until("the unused PVCs are deleted", || cluster.items(&["pvc"]).is_empty());

    write(&own, FILES, "v1");
    let first = cluster.ok(&["apply", "-f", own.to_str().expect("a plain path"), "--wait"]);
    assert!(first.contains(" seeded from ") && !first.contains(" unchanged"), "{first}");
    assert_eq!(in_app(&cluster, "busybox stat -c %u:%g /data /settings /fresh"), "70:71 70:71 70:71");

    in_app(&cluster, "echo live >/data/both; busybox rm /data/deleted; busybox touch /dev/shm/same-container");
    write(&own, &format!("{FILES} data/added"), "v2");
    assert!(cluster.ok(&["plan", "-f", own.to_str().expect("a plain path")]).contains("added, both, deleted, edited"));
    let warnings = apply(&cluster, &own);
    for conflict in ["both (changed", "deleted (deleted", "pg/PG_VERSION (the files of a database"] {
        assert!(warnings.contains(conflict), "{warnings}");
    }
    assert_eq!(in_app(&cluster, READ), EXPECTED);
    in_app(&cluster, "test -e /dev/shm/same-container");

    let teammate = cluster.directory().join("teammate");
    write(&teammate, "", "other");
    apply(&cluster, &teammate);
    write(&teammate, FILES, "other");
    let refusal = cluster.fails(&["apply", "-f", teammate.to_str().expect("a plain path"), "--wait"]);
    assert!(refusal.contains("app:/data (edited)") && refusal.contains("--accept replaces-content:"), "{refusal}");
    assert_eq!(in_app(&cluster, READ), EXPECTED);

    // A volume may have no record.
    for secret in cluster.items(&["secrets"]).iter().filter(|it| it["type"] == "compose.copepod.io/sent-files") {
        cluster.ok(&["delete", "secret", secret["metadata"]["name"].as_str().expect("a name")]);
    }
    assert!(apply(&cluster, &own).contains("deleted (missing in the volume"));
    apply(&cluster, &own);
    assert_eq!(in_app(&cluster, READ), EXPECTED);
    write(&own, "data/edited data/deleted data/later", "v3");
    apply(&cluster, &own);
    assert_eq!(in_app(&cluster, "cd /data; cat edited deleted later"), "v3 v3 v3");

    // A quota that has no room for the temporary pod fails the apply.
    let quota = cluster.directory().join("quota.yaml");
    let manifest = "apiVersion: v1\nkind: ResourceQuota\nmetadata: {name: full}\nspec: {hard: {pods: '1'}}\n";
    fs::write(&quota, manifest).expect("written");
    cluster.ok(&["apply", "-f", quota.to_str().expect("a plain path")]);
    cluster.until("the quota is full", || cluster.items(&["resourcequotas"])[0]["status"]["used"]["pods"] == "1");
    write(&own, "data/edited settings", "v4");
    let refusal = cluster.fails(&["apply", "-f", own.to_str().expect("a plain path"), "--wait"]);
    assert!(refusal.contains("no service was changed") && refusal.contains("exceeded quota"), "{refusal}");
    assert_eq!(in_app(&cluster, "cat /data/edited /settings"), "v3 v2");

    cluster.ok(&["delete", "resourcequota", "full"]);
    apply(&cluster, &own);
    assert_eq!(in_app(&cluster, "cat /data/edited /settings"), "v4 v4");
}
