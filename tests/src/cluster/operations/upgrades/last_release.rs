//! The way of every user: `copepod upgrade` from the binary of the last release, which is 0.2.0.

use std::{fs, path::Path};

use super::{
    NODES, SERVERS, has,
    lookups::Lookups,
    released, settled_status, snapshot_and_change_leader,
    traffic::{Traffic, WebSocket},
};
use crate::cluster::harness::{LabCluster, program};

const COMMIT: &str = "3c364b4b";

/// Each machine runs a copy of the binary.
#[track_caller]
fn assert_all_run(cluster: &LabCluster, program: &Path) {
    let wanted = fs::read(program).expect("a binary");
    for member in SERVERS.into_iter().chain(NODES) {
        let running = fs::read(format!("/proc/{}/exe", cluster.process(member))).expect("it runs");
        assert!(running == wanted, "{member} does not run {}", program.display());
    }
}

#[test]
#[ignore = "long: builds the last release, and restarts six machines three times; needs root, cluster, git"]
fn the_last_release_is_upgraded_rolled_back_upgraded_and_finalized_under_load() {
    let old = released("COPEPOD_RELEASED", COMMIT);
    let new = program();
    let file = new.display().to_string();
    let mut cluster = LabCluster::up_as(&old, 3, 3, &[]);
    settled_status(&cluster);

    // The backup does not exist, so the refusal has to come before the restore begins.
    for [flag, value] in [["--volumes", "all"], ["--lost-node", "n1"]] {
        let refusal = cluster.fails(&["restore", "missing.backup", flag, value, "--yes"]);
        has(&refusal, "nothing was changed");
        has(&refusal, "the client of the leader's version");
    }

    // This sends the binary, which would take several times as long beside the traffic.
    cluster.ok(&["upgrade", &file, "--dry-run"]);
    let traffic = Traffic::start(&cluster, &NODES);
    let mut socket = WebSocket::open(&cluster, "n1");

    // The installed command stays the old one until its user replaces it.
    for (client, argument, outcome) in [(&old, &*file, &new), (&old, "rollback", &old), (&new, &*file, &new)] {
        let lookups = Lookups::start(&cluster, &NODES);
        cluster.copepod.clone_from(client);
        println!("{}", cluster.ok(&["upgrade", argument]));
        cluster.copepod.clone_from(&new);
        assert_all_run(&cluster, outcome);
        has(&cluster.ok(&["version"]), "cluster level: 2");
        // The next binary has to read a snapshot of this one.
        snapshot_and_change_leader(&cluster);
        // The next command needs all nodes, which are still looking for the new leader.
        settled_status(&cluster);
        socket.check();
        println!("{}", lookups.end());
    }

    let lookups = Lookups::start(&cluster, &NODES);
    has(&cluster.ok(&["upgrade", "finalize"]), "now at level 4");
    has(&cluster.fails(&["upgrade", "rollback"]), "cannot go back, because the upgrade was finalized");
    snapshot_and_change_leader(&cluster);
    socket.check();
    println!("{}; {}", lookups.end(), traffic.end(&cluster));
}
