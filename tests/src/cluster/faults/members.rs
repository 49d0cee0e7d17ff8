//! Signals for the servers and agents of a local cluster, and what the servers say of each other.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::cluster::harness::LabCluster;

/// Kills a server or an agent, and waits for its end: `lab heal` would take a dying process for a running one.
pub fn killed(cluster: &LabCluster, member: &str) {
    let pid = cluster.process(member);
    kill(Pid::from_raw(pid), Signal::SIGKILL).expect("it runs");
    cluster.until_ended(pid);
}

pub fn leader(cluster: &LabCluster) -> String {
    let mut leader = None;
    cluster.until("a server leads", || {
        leader = told_leader(cluster);
        leader.is_some()
    });
    leader.expect("found")
}

fn told_leader(cluster: &LabCluster) -> Option<String> {
    let list = String::from_utf8_lossy(&cluster.try_run(&["server", "list"]).stdout).into_owned();
    let line = list.lines().find(|line| line.contains(" leader "))?;
    line.split_whitespace().next().map(str::to_owned)
}

pub fn all_vote(cluster: &LabCluster) {
    cluster.until("all servers vote", || has_all_votes(cluster));
}

fn has_all_votes(cluster: &LabCluster) -> bool {
    let list = String::from_utf8_lossy(&cluster.try_run(&["server", "list"]).stdout).into_owned();
    list.contains("3 of 3 voting servers are reachable") && list.contains(" leader ")
}

pub fn signal(cluster: &LabCluster, member: &str, signal: Signal) {
    kill(Pid::from_raw(cluster.process(member)), signal).expect("it runs");
}
