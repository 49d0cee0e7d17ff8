//! A server whose clock is a month ahead, and is corrected.

use std::fs;

use copepod_api::Timestamp;

use crate::cluster::harness::{LabCluster, clock, run, string, text};

#[test]
#[ignore = "needs root, cluster"]
fn a_wrong_clock_is_named_and_leaves_no_harm() {
    let cluster = LabCluster::up(1, 2);
    cluster.ok(&["create", "configmap", "before"]);
    let (file, pid) = (cluster.directory().join("clock"), cluster.process("s1"));
    run("kill", &["-9", &pid.to_string()]);
    cluster.until_ended(pid);
    fs::write(&file, "0").expect("written");
    let mut heal = cluster.command(&["lab", "heal", "s1"]);
    let output = heal.env("LD_PRELOAD", clock()).env("COPEPOD_TEST_CLOCK", &file).output().expect("the binary runs");
    assert!(output.status.success(), "{}", text(&output));
    cluster.until("the server is back", || cluster.try_run(&["get", "nodes"]).status.success());

    fs::write(&file, (30 * 24 * 3600).to_string()).expect("written");
    let names_it = |line: &str| ["ClockSkew", "server/s1"].iter().all(|word| line.contains(word));
    cluster.until("an alert names the server", || text(&cluster.try_run(&["alerts"])).lines().any(names_it));
    let leaked = cluster.directory().join("leaked.kubeconfig").display().to_string();
    fs::copy(cluster.directory().join("s1/admin.kubeconfig"), &leaked).expect("copied");
    cluster
        .apply("{apiVersion: copepod.io/v1, kind: Revocation, metadata: {name: all}, spec: {adminKubeconfigs: true}}");

    fs::write(&file, "0").expect("written");
    let own = cluster.directory().join("s1/admin.kubeconfig").display().to_string();
    let as_admin = |words: &[&str]| cluster.try_run(&[&["--kubeconfig", own.as_str()], words].concat());
    let is_revoked = || text(&cluster.try_run(&["--kubeconfig", &leaked, "get", "nodes"])).contains("revocation/all");
    cluster.until("the former admin.kubeconfig is denied", is_revoked);
    cluster.until("the new one works", || as_admin(&["create", "configmap", "after"]).status.success());
    let after = as_admin(&["get", "configmap", "after", "-o", "json"]);
    let after: serde_json::Value = serde_json::from_slice(&after.stdout).expect("JSON");
    assert!(string(&after["metadata"]["creationTimestamp"]).parse::<Timestamp>().expect("a time") <= Timestamp::now());
    let history = text(&as_admin(&["history", "configmap/before"]));
    assert!(history.contains("created"), "{history}");
}
