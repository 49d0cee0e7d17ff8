//! A test plays the memory of some pods over time, on a node whose pods share 1000 MiB.

use super::*;
use crate::{
    eviction::{StarvedResource, victim},
    thresholds::EvictionSignal,
};

const MIB: u64 = 1 << 20;
const LIMIT: u64 = 1000;
const DAY: u64 = 24 * 3600;

struct Node {
    usual: UsualMemory,
    began: Instant,
    second: u64,
    pods: Vec<PodMemory>,
}

impl Node {
    /// Returns a node whose agent has been running for a minute.
    fn new() -> Node {
        let began = Instant::now();
        Node { usual: UsualMemory::new(began), began, second: 60, pods: Vec::new() }
    }

    fn now(&self) -> Instant {
        self.began + Duration::from_secs(self.second)
    }

    /// Measures after `step` seconds. The workload of the pod `web-2` is `web`.
    fn measure(&mut self, step: u64, pods: &[(&str, u64)]) {
        self.second += step;
        self.pods = pods.iter().map(|(name, mebibytes)| pod(name, *mebibytes)).collect();
        self.usual.record(&self.pods, true, self.now());
    }

    fn keep(&mut self, seconds: u64, pods: &[(&str, u64)]) {
        self.measure(1, pods);
        self.measure(seconds, pods);
    }

    fn victim(&self) -> Option<String> {
        let signal = EvictionSignal::MemoryAvailable;
        let starved =
            StarvedResource { signal, threshold: 50 * MIB, available: 49 * MIB, shortage: MIB, is_hard: true };
        let candidates: Vec<_> = self.pods.iter().map(|pod| self.usual.candidate(pod)).collect();
        victim(&starved, &candidates).map(|victim| victim.uid.clone())
    }

    /// Returns the pod that the kernel would kill, by the formula of `oom_badness`.
    fn kernel_victim(&self, pods: &[(&str, u64)]) -> String {
        let badness = |(name, mebibytes): &&(&str, u64)| {
            *mebibytes as i64 + i64::from(oom_score_adj(self.usual.of(name, "main"), LIMIT * MIB)) * LIMIT as i64 / 1000
        };
        pods.iter().max_by_key(badness).unwrap().0.to_owned()
    }
}

fn pod(name: &str, mebibytes: u64) -> PodMemory {
    let container = ContainerMemory { name: "main".into(), used: mebibytes * MIB, request: None };
    let workload = name.split('-').next().unwrap().to_owned();
    PodMemory { uid: name.into(), workload, containers: vec![container], ..PodMemory::default() }
}

/// A linear congruential generator.
struct Random(u64);

impl Random {
    fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        low + (self.0 >> 33) % (high - low + 1)
    }
}

#[test]
fn a_leak_of_any_speed_loses_to_a_larger_database_of_any_age() {
    for seed in 0..200 {
        let mut random = Random(seed);
        let step = [1, 10, 600, 7200][random.between(0, 3) as usize];
        let (db_size, web_size) = (random.between(500, 700), random.between(5, 100));
        let (warm_up, leak_steps) = (random.between(1, 30), random.between(1, 200));
        let steady_steps = warm_up + random.between(5, 100);
        let leaked = 950 - db_size - web_size;

        let mut node = Node::new();
        for n in 1..=warm_up + steady_steps + leak_steps {
            let db = db_size * n.min(warm_up) / warm_up + random.between(0, 20);
            let web = web_size + leaked * n.saturating_sub(warm_up + steady_steps) / leak_steps;
            node.measure(step, &[("db", db), ("web", web)]);

            if n == warm_up + steady_steps {
                assert_eq!(node.victim(), None, "seed {seed}: nobody has grown yet");
                let sudden = [("db", db), ("web", LIMIT - db)];
                assert_eq!(node.kernel_victim(&sudden), "web", "seed {seed}: the leak outruns the agent");
            }
        }

        assert_eq!(node.victim().as_deref(), Some("web"), "seed {seed}");
    }
}

#[test]
fn a_pod_that_does_not_fit_leaves_before_those_that_were_there() {
    let mut node = Node::new();
    node.keep(DAY, &[("db", 600)]);
    node.measure(1, &[("db", 610), ("worker", 350)]);

    assert_eq!(node.victim().as_deref(), Some("worker"));
}

#[test]
fn a_restarted_database_has_the_usual_use_of_its_predecessor() {
    let mut node = Node::new();
    node.keep(DAY, &[("db-1", 600), ("web", 50)]);
    node.measure(1, &[("web", 350)]);
    node.measure(1, &[("db-2", 600), ("web", 350)]);

    assert_eq!(node.victim().as_deref(), Some("web"));
    assert!(!node.usual.is_spared("db-2", node.now()));
}

#[test]
fn the_replacement_of_a_leaker_is_the_next_victim_after_a_pause() {
    let mut node = Node::new();
    node.keep(DAY, &[("db", 600)]);

    for generation in 0..10 {
        let web = format!("web-{generation}");
        node.measure(1, &[("db", 600), (&web, 1)]);
        assert_eq!(node.usual.is_spared(&web, node.now()), generation > 0);

        for second in 1..=35 {
            node.measure(1, &[("db", 600), (&web, 10 * second)]);
        }
        assert_eq!(node.victim(), Some(web.clone()));
        assert!(!node.usual.is_spared(&web, node.now()));
        node.usual.note_eviction(&web);
    }
}

#[test]
fn a_replacement_that_keeps_its_size_is_not_evicted_again() {
    let mut node = Node::new();
    node.keep(DAY, &[("db", 600)]);
    node.measure(1, &[("db", 600), ("worker-1", 360)]);
    node.usual.note_eviction("worker-1");
    node.keep(SPARED_FOR.as_secs(), &[("db", 600), ("worker-2", 360)]);

    assert_eq!(node.victim(), None);
}

#[test]
fn after_a_restart_of_the_agent_only_further_growth_counts() {
    let mut node = Node { second: 0, ..Node::new() };
    node.measure(0, &[("db", 600), ("web", 300)]);
    assert_eq!(node.victim(), None);

    for added in 1..=50 {
        node.measure(3600, &[("db", 600), ("web", 300 + added)]);
    }
    assert_eq!(node.victim().as_deref(), Some("web"));
}

#[test]
fn a_new_level_becomes_usual_within_a_month() {
    let mut node = Node::new();
    node.keep(365 * DAY, &[("db", 100)]);
    node.keep(15 * DAY, &[("db", 600)]);

    assert_eq!(node.usual.of("db", "main"), 600 * MIB);
}

#[test]
fn what_is_used_during_a_grace_period_does_not_become_usual() {
    let mut node = Node::new();
    node.measure(1, &[("worker", 900)]);
    node.second += 90;
    node.usual.record(&node.pods, false, node.now());
    node.measure(1, &[("worker", 900)]);

    assert_eq!(node.victim().as_deref(), Some("worker"));
}

#[test]
fn a_database_with_a_small_request_outlasts_a_leak() {
    for (of_pod, of_container) in [(Some(64 * MIB), None), (None, Some(64 * MIB))] {
        let mut node = Node::new();
        node.keep(DAY, &[("db", 600), ("web", 50)]);
        node.measure(1, &[("db", 600), ("web", 350)]);
        node.pods[0].request = of_pod;
        node.pods[0].containers[0].request = of_container;

        assert_eq!(node.victim().as_deref(), Some("web"));
    }
}

#[test]
fn a_larger_request_replaces_the_usual_use_of_its_container_or_pod() {
    let mut node = Node::new();
    node.keep(DAY, &[("db", 600)]);

    let mut db = pod("db", 700);
    db.containers.push(ContainerMemory { name: "proxy".into(), used: MIB, request: Some(10 * MIB) });
    assert_eq!(node.usual.candidate(&db).allowance, 610 * MIB);

    db.request = Some(800 * MIB);
    let candidate = node.usual.candidate(&db);
    assert_eq!((candidate.used, candidate.allowance, candidate.is_allowance_usual), (701 * MIB, 800 * MIB, false));
}
