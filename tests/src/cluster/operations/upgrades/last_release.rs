//! `copepod upgrade` under load, from the binary of the last release.

use std::{fs, path::Path};

use copepod_api::ClusterLevel;

use super::{
    NODES, SERVERS, has, last_released,
    lookups::Lookups,
    settled_status, snapshot_and_change_leader,
    traffic::{Traffic, WebSocket},
};
use crate::cluster::harness::{LabCluster, program, text};

/// Each machine runs a copy of the binary.
#[track_caller]
fn assert_all_run(cluster: &LabCluster, program: &Path) {
    let wanted = fs::read(program).expect("a binary");
    for member in SERVERS.into_iter().chain(NODES) {
        let running = fs::read(format!("/proc/{}/exe", cluster.process(member))).expect("it runs");
        assert!(running == wanted, "{member} does not run {}", program.display());
    }
}

/// Asserts that no write is lost, no request fails and no container restarts.
#[test]
#[ignore = "long: builds the last release, and restarts six machines three times; needs root, cluster, git"]
fn the_last_release_is_upgraded_rolled_back_upgraded_and_finalized_under_load() {
    let released = last_released();
    let old = released.as_path();
    let tested = program();
    let new = tested.as_path();
    let file = new.display().to_string();
    let level = format!("cluster level: {}", ClusterLevel::OLDEST);

    let mut cluster = LabCluster::up_as(old, 3, 3, &[]);
    settled_status(&cluster);
    has(&cluster.ok(&["version"]), &level);

    // This sends the binary, which would take several times as long beside the traffic.
    cluster.ok(&["upgrade", &file, "--dry-run"]);
    let traffic = Traffic::start(&cluster, &NODES);
    let mut socket = WebSocket::open(&cluster, "n1");

    // The installed command stays the old one until its user replaces it.
    for (client, argument, outcome) in [(old, &*file, new), (old, "rollback", old), (new, &*file, new)] {
        let lookups = Lookups::start(&cluster, &NODES);
        client.clone_into(&mut cluster.copepod);
        println!("{}", cluster.ok(&["upgrade", argument]));
        new.clone_into(&mut cluster.copepod);
        assert_all_run(&cluster, outcome);
        has(&cluster.ok(&["version"]), &level);
        // The next binary has to read a snapshot of this one.
        snapshot_and_change_leader(&cluster);
        // The next command needs all nodes, which are still looking for the new leader.
        settled_status(&cluster);
        socket.check();
        println!("{}", lookups.end());
    }

    // The switch to WireGuard resets connections between nodes, so a firewall holds it back until the traffic ends.
    // The first node stays open, so its pairs work in one direction, which must not be enough.
    let closed =
        "table ip closed { chain c { type filter hook input priority -10; iifname eth0 udp dport 8473 drop; }; }";
    NODES[1..].iter().for_each(|node| cluster.in_namespace(node, &["nft", closed]));

    let lookups = Lookups::start(&cluster, &NODES);
    has(&cluster.ok(&["upgrade", "finalize"]), &format!("now at level {}", ClusterLevel::NEWEST));
    has(&cluster.fails(&["upgrade", "rollback"]), "cannot be rolled back, because the upgrade was finalized");
    snapshot_and_change_leader(&cluster);
    let reports_plain_pair = || text(&cluster.try_run(&["status"])).contains("is not encrypted");
    cluster.until("status reports the pairs in plain text", reports_plain_pair);
    socket.check();
    println!("{}; {}", lookups.end(), traffic.end(&cluster));

    NODES[1..].iter().for_each(|node| cluster.in_namespace(node, &["nft", "delete table ip closed"]));
    cluster.until("the pairs switch to WireGuard", || {
        let why = cluster.ok(&["why", "node/n1"]);
        why.lines().filter(|line| line.contains("WireGuard") && line.contains("IPv4 ok")).count() == NODES.len() - 1
    });
}
