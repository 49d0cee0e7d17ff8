//! Servers that return with a state which the cluster has left behind.

use std::fs;

use super::damage::{copy_of, put_back, write};
use crate::cluster::{
    harness::{LabCluster, hello_manifest, string},
    operations::{crash, directory, endpoint},
};

fn is_superseded(cluster: &LabCluster, server: &str, witness: &str) -> bool {
    let said = cluster.last_words(server);
    said.contains("was recovered or restored without this server") && said.contains(witness)
}

fn revision_of_write(cluster: &LabCluster, name: &str) -> u64 {
    write(cluster, name);
    string(&cluster.get(&["configmap", name])["metadata"]["resourceVersion"]).parse().expect("a number")
}

#[test]
#[ignore = "needs root, cluster"]
fn former_servers_stop_after_a_recovery_and_no_node_obeys_them() {
    let cluster = LabCluster::up(3, 1);
    cluster.ok(&["lab", "stop", "s1", "s2", "s3"]);
    let before_recovery = copy_of(&cluster, "s1");
    cluster.ok(&[
        "server",
        "recover",
        "--data-dir",
        &directory(&cluster, "s1"),
        "--advertise",
        &endpoint(&cluster, "s1"),
    ]);
    cluster.ok(&["lab", "heal", "s1"]);
    write(&cluster, "recovered");
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until_ready("hello", 1);
    let running = cluster.running_programs("n1");

    cluster.ok(&["lab", "heal", "s2"]);
    cluster.until("s2 learns it from s1", || is_superseded(&cluster, "s2", "server s1"));
    let said = cluster.fails(&["server", "--listen", "127.0.0.1:0", "--data-dir", &directory(&cluster, "s2")]);
    assert!(said.contains("was recovered or restored without this server"), "it stays stopped: {said}");

    // A former quorum, at the address that the node knows. The node remembers through its own restart.
    cluster.ok(&["lab", "stop", "s1"]);
    let recovered = directory(&cluster, "s1-recovered");
    fs::rename(directory(&cluster, "s1"), &recovered).expect("moved");
    fs::rename(before_recovery, directory(&cluster, "s1")).expect("moved");
    crash(&cluster, "n1");
    cluster.ok(&["lab", "heal", "n1"]);
    cluster.ok(&["lab", "heal", "s1", "s3"]);
    cluster.until("the former s1 learns it from the node", || is_superseded(&cluster, "s1", "system:node:n1"));

    put_back(&cluster, "s1", &recovered);
    cluster.ok(&["lab", "heal", "s1"]);
    cluster.until("s3 stops too", || is_superseded(&cluster, "s3", ""));
    write(&cluster, "again");
    cluster.until_ready("hello", 1);
    assert_eq!(cluster.running_programs("n1"), running);
}

#[test]
#[ignore = "needs root, cluster"]
fn a_node_takes_the_whole_state_when_its_revision_was_used_again() {
    let cluster = LabCluster::up(1, 1);
    cluster.ok(&["lab", "stop", "s1"]);
    let older = copy_of(&cluster, "s1");
    cluster.ok(&["lab", "heal", "s1"]);
    write(&cluster, "lost");
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until_ready("hello", 1);
    let reached = revision_of_write(&cluster, "last");

    cluster.ok(&["lab", "partition", "n1"]);
    cluster.ok(&["lab", "stop", "s1"]);
    put_back(&cluster, "s1", &older);
    cluster.ok(&["lab", "heal", "s1"]);
    let mut revisions = (0..).map(|number| revision_of_write(&cluster, &format!("other-{number}")));
    revisions.find(|revision| *revision > reached + 10);
    cluster.ok(&["lab", "heal", "n1"]);
    cluster.until("the node stops the pod that the server does not know", || cluster.running_pids("n1").is_empty());
}
