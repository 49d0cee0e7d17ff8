//! Clients read, write, list and watch on three servers while these are killed, frozen, cut off and replaced. What the
//! clients saw must be linearizable.
//!
//! `COPEPOD_HISTORY_SEED` chooses the faults and the requests, and `COPEPOD_HISTORY_SECONDS` how long they go on.

mod checker;
mod clients;
mod history;

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;

use self::{clients::RecordingClients, history::WriteOutcome};
use super::members::{all_vote, killed, leader, signal};
use crate::cluster::{harness::LabCluster, tenants::generator::Dice};

const SERVERS: [&str; 3] = ["s1", "s2", "s3"];

/// How long a fault lasts: several election timeouts.
const BROKEN: Duration = Duration::from_secs(4);

/// How long the cluster is left alone between faults.
const CALM: Duration = Duration::from_secs(2);

/// Gets the servers with the leader first.
type Fault = (&'static str, fn(&LabCluster, [&str; 3]));

const FAULTS: &[Fault] = &[
    ("the leader is killed", |cluster, servers| kill(cluster, &servers[..1])),
    ("the leader and a follower are killed", |cluster, servers| kill(cluster, &servers[..2])),
    ("all servers are killed", |cluster, servers| kill(cluster, &servers)),
    ("the leader is frozen", |cluster, servers| freeze(cluster, servers[0])),
    ("a follower is frozen", |cluster, servers| freeze(cluster, servers[1])),
    ("the leader is cut off", |cluster, [leader, one, other]| cut(cluster, leader, &[one, other], BOTH_WAYS)),
    ("a follower is cut off", |cluster, [leader, one, other]| cut(cluster, one, &[leader, other], BOTH_WAYS)),
    ("one link is cut", |cluster, [leader, one, _]| cut(cluster, leader, &[one], BOTH_WAYS)),
    ("nobody can call the leader", |cluster, [leader, one, other]| cut(cluster, leader, &[one, other], CALLS_IN)),
    ("the leader can call nobody", |cluster, [leader, one, other]| cut(cluster, leader, &[one, other], CALLS_OUT)),
    ("the leader loses packets", |cluster, [leader, one, other]| cut(cluster, leader, &[one, other], SOME_PACKETS)),
    // If it fails, an election came first.
    ("the leader hands over", |cluster, servers| drop(cluster.try_run(&["server", "transfer", servers[1]]))),
    ("a follower misses a snapshot", |cluster, servers| miss_a_snapshot(cluster, servers[1])),
    ("the leader is replaced", |cluster, servers| replace(cluster, servers[0])),
    ("a follower is replaced", |cluster, servers| replace(cluster, servers[1])),
];

/// Netfilter hooks with the packets to drop, in nftables' words.
type Cut = &'static [(&'static str, &'static str)];

const BOTH_WAYS: Cut = &[("input", "ip saddr @peers"), ("output", "ip daddr @peers")];
const CALLS_IN: Cut = &[("input", "ip saddr @peers tcp dport 6443")];
const CALLS_OUT: Cut = &[("output", "ip daddr @peers tcp dport 6443")];
const SOME_PACKETS: Cut = &[("input", "ip saddr @peers numgen random mod 4 0")];

#[test]
#[ignore = "long: minutes of faults; needs root, cluster"]
fn histories_under_faults_are_linearizable() {
    let setting = |name: &str, usual: u64| std::env::var(name).map_or(usual, |text| text.parse().expect("a number"));
    let seed = setting("COPEPOD_HISTORY_SEED", 1);
    let mut dice = Dice::new(seed);
    let cluster = LabCluster::up(3, 0);
    all_vote(&cluster);
    let clients = RecordingClients::start(&cluster, &mut dice);
    let end = Instant::now() + Duration::from_secs(setting("COPEPOD_HISTORY_SECONDS", 300));
    let mut left = Vec::new();
    while Instant::now() < end {
        if left.is_empty() {
            left = FAULTS.to_vec();
        }
        let (name, fault) = left.swap_remove(dice.below(left.len()));
        let leader = leader(&cluster);
        let mut servers = SERVERS;
        servers.rotate_left(dice.below(SERVERS.len()));
        servers.sort_by_key(|server| *server != leader);
        println!("{:.1?}: {name} {servers:?}", clients.elapsed());
        fault(&cluster, servers);
        cluster.ok(&[&["lab", "heal"], &SERVERS[..]].concat());
        all_vote(&cluster);
        thread::sleep(CALM);
    }
    let history = clients.end();
    println!("{history}");

    let violations = checker::check(&history);
    let first: Vec<_> = violations.iter().take(20).collect();
    assert!(first.is_empty(), "seed {seed}: {} violations: {first:#?}\n{}", violations.len(), cluster.logs());
    let n_done = history.writes.iter().filter(|write| matches!(write.outcome, WriteOutcome::Done(_))).count();
    let n_events = history.watches.iter().map(|watch| watch.events.len()).sum();
    let counts = [n_done, history.reads.len(), history.lists.len(), n_events];
    assert!(counts.iter().all(|count| *count >= 20), "too little to judge: {history}");
}

fn kill(cluster: &LabCluster, servers: &[&str]) {
    let pids: Vec<i32> = servers.iter().map(|server| cluster.process(server)).collect();
    servers.iter().for_each(|server| signal(cluster, server, Signal::SIGKILL));
    pids.into_iter().for_each(|pid| cluster.until_ended(pid));
    thread::sleep(CALM);
}

fn freeze(cluster: &LabCluster, server: &str) {
    signal(cluster, server, Signal::SIGSTOP);
    thread::sleep(BROKEN);
    signal(cluster, server, Signal::SIGCONT);
}

/// Drops packets between a server and some peers. Clients still reach all servers, which is when stale reads occur.
fn cut(cluster: &LabCluster, server: &str, peers: &[&str], cut: Cut) {
    let peers: Vec<String> = peers.iter().map(|peer| cluster.node_address_of_file(peer)).collect();
    let mut table = format!("set peers {{ type ipv4_addr; elements = {{ {} }}; }};", peers.join(", "));
    for (hook, packets) in cut {
        table += &format!(" chain {hook} {{ type filter hook {hook} priority 0; {packets} drop; }};");
    }
    cluster.in_namespace(server, &["nft", &format!("table inet cut {{ {table} }}")]);
    thread::sleep(BROKEN);
    cluster.in_namespace(server, &["nft", "delete table inet cut"]);
}

/// The others write more than the log holds between two snapshots.
fn miss_a_snapshot(cluster: &LabCluster, follower: &str) {
    killed(cluster, follower);
    for letter in 'a'..='t' {
        let content = letter.to_string().repeat(900_000);
        let ballast =
            format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: ballast}}, data: {{a: {content}}}}}");
        cluster.until("a large object is written", || cluster.try_apply(&ballast).status.success());
    }
}

/// Removes a server from the cluster, and lets an empty one join under its name.
fn replace(cluster: &LabCluster, server: &str) {
    let pid = cluster.process(server);
    cluster.until("the server is removed", || {
        // The answer may be lost with the leader.
        cluster.try_run(&["server", "remove", server]);
        let list = cluster.try_run(&["server", "list"]);
        list.status.success() && !String::from_utf8_lossy(&list.stdout).lines().any(|line| line.starts_with(server))
    });
    // A removed server may have ended by itself.
    cluster.try_run(&["lab", "stop", server]);
    cluster.until_ended(pid);
    fs::remove_dir_all(cluster.directory().join(server)).expect("removed");
    cluster.ok(&["up", "--servers", "3", "--nodes", "0"]);
}
