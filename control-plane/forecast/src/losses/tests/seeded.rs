//! Loses a node of random clusters, and compares what happens with the rehearsal.
//!
//! The clusters run all controllers in a random order, and share no code with the fork. Pods that are replaced at the same
//! moment race for the scheduler, and no rehearsal can know who wins. So there are two kinds of cases. Without requests,
//! the race is left alone, and the numbers of pods are compared. With requests, the scheduler gets each wave of
//! replacements at once, and their nodes are compared too.

use std::ops::Range;

use copepod_problems::{LossOutcome, WorkloadLoss};
use copepod_scheduler::MeasuredMemory;

use super::lose;
use crate::drains::tests::{cluster::Cluster, seeded::CaseDice, workloads::report_health};

#[test]
fn the_rehearsal_equals_the_outcome_for_seeds_0_to_99() {
    check_seeds(0..100);
}

#[test]
fn the_rehearsal_equals_the_outcome_for_seeds_100_to_199() {
    check_seeds(100..200);
}

fn check_seeds(seeds: Range<u64>) {
    use LossOutcome::*;
    let entries: Vec<WorkloadLoss> = seeds.flat_map(check_seed).collect();

    // A generator that no longer produces one of these would make the comparison easier than it should be.
    for outcome in [Restarts, NoRoom, Reduced, Tied, Waits] {
        assert!(entries.iter().any(|entry| entry.outcome == outcome), "no workload ended as {outcome:?}");
    }
    assert!(entries.iter().any(|entry| entry.is_concentrated));
    assert!(entries.iter().any(|entry| entry.delay_seconds >= 300));
}

fn check_seed(seed: u64) -> Vec<WorkloadLoss> {
    let has_requests = seed.is_multiple_of(2);
    let names = ["app0", "app1", "app2"];
    let text = draw_cluster(&mut CaseDice(seed), &names, has_requests);

    let mut cluster = Cluster::of(&text, seed);
    let loss = lose(&cluster, "n1", &MeasuredMemory::default());
    let before = names.map(|name| serving_nodes(&cluster, name));
    let n_pending = names.map(|name| count_pending(&cluster, name));
    fail_first_node(&mut cluster, has_requests);

    for ((name, before), n_pending) in names.into_iter().zip(before).zip(n_pending) {
        let entry = loss.workloads.iter().find(|entry| entry.workload.name == name).cloned().unwrap_or_default();
        let after = serving_nodes(&cluster, name);
        let context =
            format!("seed {seed}: {name} went from {before:?} to {after:?}, rehearsed as {entry:?}, in {text}");

        let (lost, mut expected): (Vec<String>, Vec<String>) = before.into_iter().partition(|node| node == "n1");
        assert_eq!(entry.lost, lost.len(), "{context}");
        assert!(lost.is_empty() || entry.surviving == expected.len(), "{context}");
        let had_all_replicas = lost.len() > 1 && expected.is_empty();
        assert_eq!(entry.is_concentrated, had_all_replicas && entry.outcome != LossOutcome::Tied, "{context}");

        expected.extend(entry.replacements.iter().cloned());
        expected.sort_unstable();
        assert_eq!(after.len(), expected.len(), "{context}");
        assert!(!has_requests || after == expected, "{context}");

        let is_stranded = matches!(entry.outcome, LossOutcome::NoRoom | LossOutcome::Reduced);
        assert_eq!(count_pending(&cluster, name) > n_pending, is_stranded, "{context}");
    }
    loss.workloads
}

/// Lets `n1` fall silent, and runs the cluster until the pods that are evicted after five minutes have been replaced.
fn fail_first_node(cluster: &mut Cluster, schedules_waves: bool) {
    cluster.submit(&[report_health("n1", "Unknown")]);
    if schedules_waves {
        cluster.pause_scheduler(10);
        cluster.wait(285);
        cluster.pause_scheduler(10);
        cluster.wait(95);
    } else {
        cluster.wait(400);
    }
}

fn serving_nodes(cluster: &Cluster, workload: &str) -> Vec<String> {
    let pods = cluster.pods(workload).filter(|pod| pod.facts().is_ready && !pod.meta.is_terminating());
    let mut nodes: Vec<String> = pods.filter_map(|pod| pod.node.as_deref().map(str::to_owned)).collect();
    nodes.sort_unstable();
    nodes
}

fn count_pending(cluster: &Cluster, workload: &str) -> usize {
    cluster.pods(workload).filter(|pod| pod.node.is_none()).count()
}

fn draw_cluster(dice: &mut CaseDice, workloads: &[&str], has_requests: bool) -> String {
    let n_nodes = dice.pick(&[2, 2, 3, 4]);
    let mut items: Vec<String> =
        (1..=n_nodes).map(|number| format!("node n{number} cpu={}", dice.pick(&[1000, 2000]))).collect();

    for name in workloads {
        let kind = dice.pick(&["deployment", "deployment", "deployment", "statefulset"]);
        let replicas = dice.pick(&[1, 2, 2, 3]);
        let requests = if has_requests { dice.pick(&["cpu=300", "cpu=600"]) } else { "" };
        let rule = dice.pick(&["", "", "", "recreate", "apart", "apart", "tolerant", "local=n1", "nfs"]);

        // A workload that is older than the second node has all its replicas on the first.
        let position = if dice.is_one_in(4) { 1 } else { items.len() };
        items.insert(position, format!("{kind} {name} {replicas} {requests} {rule}"));
    }
    items.join(" | ")
}
