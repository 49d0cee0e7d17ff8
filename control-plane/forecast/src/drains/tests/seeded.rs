//! Drains random clusters, and compares what happens with the forecast and with what each verdict promises.

use std::{collections::BTreeMap, ops::Range};

use copepod_api::{
    drain::{DrainRequest, DrainState, MoveState},
    resource::PODS,
};

use super::{announced, cluster::Cluster, verdicts};
use crate::{Forecast, tests::roll};

/// A random cluster and the nodes to drain in it.
struct Case {
    nodes: Vec<String>,
    workloads: Vec<String>,
    drained: String,
}

pub(crate) struct CaseDice(pub u64);

#[test]
fn the_plan_equals_the_outcome() {
    check_seeds(0..50);
}

#[test]
#[ignore = "long: 2,000 more clusters"]
fn the_plan_equals_the_outcome_for_many_seeds() {
    check_seeds(50..2_050);
}

fn check_seeds(seeds: Range<u64>) {
    let mut states = Vec::new();
    for seed in seeds {
        states.extend(check_seed(seed));
    }

    // A generator that no longer produces one of these would make the comparison easier than it should be.
    for state in [MoveState::Moved, MoveState::Restarted, MoveState::Reduced, MoveState::Down, MoveState::Blocked] {
        assert!(states.contains(&state), "no workload ended as {state:?}");
    }
}

/// Returns the final states of the workloads.
fn check_seed(seed: u64) -> Vec<MoveState> {
    let case = Case::draw(&mut CaseDice(seed));
    let text = [case.nodes.join(" | "), case.workloads.join(" | ")].join(" | ");
    let context = format!("seed {seed}: drain {} of {text}", case.drained);

    let mut cluster = Cluster::of(&text, seed);
    let plan = cluster.plan(&case.drained, &DrainRequest::default());
    assert!(plan.is_settled, "{context}");
    let planned_places = places_after(&cluster, &plan);

    cluster.steps_per_leader = 500;
    cluster.start_drain(&case.drained, &announced(&plan));
    let statuses = cluster.finish_drain();
    assert_eq!(verdicts(&statuses), verdicts(&plan.drains), "{context}");

    let entries: Vec<_> = statuses.values().flat_map(|status| &status.workloads).collect();
    let is_drained = statuses.values().all(|status| status.state == DrainState::Drained);
    assert_eq!(is_drained, entries.iter().all(|entry| entry.state != MoveState::Blocked), "{context}");

    for workload in &case.workloads {
        let name = workload.split(' ').nth(1).unwrap();
        let state = entries.iter().find(|entry| entry.workload.name == name).map(|entry| entry.state);
        check_promises(&cluster, workload, state, &context);

        if is_drained {
            let places = cluster.places(name).replace("pending", "").trim().to_owned();
            assert!(!case.drained.split(' ').any(|node| places.contains(node)), "{name} is on {places}; {context}");
            assert_eq!(places, planned_places.get(name).cloned().unwrap_or_default(), "{name}; {context}");
        }
    }
    entries.iter().map(|entry| entry.state).collect()
}

/// Checks what was seen of a workload's pods against its declaration and its verdict.
fn check_promises(cluster: &Cluster, workload: &str, state: Option<MoveState>, context: &str) {
    let words: Vec<&str> = workload.split(' ').collect();
    let name = words[1];
    let replicas: usize = words[2].parse().unwrap();
    let Some(seen) = cluster.seen.get(name) else { return };
    let before = seen.ready_at_first;
    let after = cluster.n_ready(name);
    let context = format!("{name} is {state:?}, has {after} ready pods, and was {seen:?}; {context}");

    let is_only_writer = replicas == 1 && (words.contains(&"nfs") || workload.contains("local="));
    if is_only_writer || words.contains(&"recreate") || words.contains(&"surge=0") {
        assert!(seen.most_running <= replicas, "pods overlapped: {context}");
    }
    if let Some(minimum) = words.iter().find_map(|word| word.strip_prefix("budget=")) {
        assert!(seen.fewest_ready >= before.min(minimum.parse().unwrap()), "the budget was broken: {context}");
    }

    match state {
        None | Some(MoveState::Moved) => assert!(seen.fewest_ready == before && after >= before, "{context}"),
        Some(MoveState::Restarted) => assert!(seen.fewest_ready + 1 == before && after >= before, "{context}"),
        Some(MoveState::Reduced) => assert!((1..before).contains(&after), "{context}"),
        Some(MoveState::Down) => assert_eq!(after, 0, "{context}"),
        Some(MoveState::Blocked | MoveState::Queued) => {}
        Some(_) => panic!("{context}"),
    }
}

/// The nodes that each workload would have pods on, in the form of `Cluster::places`.
fn places_after(cluster: &Cluster, plan: &Forecast) -> BTreeMap<String, String> {
    let untouched = cluster.view.objects(&PODS, None).filter(|pod| !plan.changes.contains_key(&pod.key));
    let touched = plan.changes.values().filter_map(|(_, after)| after.as_ref());

    let mut nodes: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for pod in untouched.chain(touched).filter(|object| object.key.resource == PODS) {
        nodes.entry(pod.key.namespace().to_owned()).or_default().extend(pod.node.as_deref());
    }
    nodes.values_mut().for_each(|nodes| nodes.sort_unstable());
    nodes.into_iter().map(|(name, nodes)| (name, nodes.join(" "))).collect()
}

impl Case {
    fn draw(dice: &mut CaseDice) -> Case {
        let n_nodes = dice.pick(&[1, 2, 2, 3, 3, 3, 4, 5]);
        let nodes = (1..=n_nodes).map(|number| format!("node n{number} cpu={}", dice.pick(&[1000, 2000, 4000])));
        let nodes = nodes.collect();

        let n_workloads = 2 + dice.below(4);
        let workloads = (0..n_workloads).map(|number| draw_workload(dice, number, n_nodes)).collect();

        let first = 1 + dice.below(n_nodes);
        let drained = match n_nodes > 2 && dice.is_one_in(3) {
            true => format!("n{first} n{}", first % n_nodes + 1),
            false => format!("n{first}"),
        };
        Case { nodes, workloads, drained }
    }
}

fn draw_workload(dice: &mut CaseDice, number: u64, n_nodes: u64) -> String {
    let kind = dice.pick(&["deployment", "deployment", "deployment", "statefulset"]);
    let replicas = dice.pick(&[1, 1, 2, 2, 3, 4]);
    let mut words = vec![format!("{kind} app{number} {replicas}")];

    if kind == "deployment" {
        words.push(dice.pick(&["", "", "", "recreate", "surge=0", "surge=2"]).to_owned());
    }
    words.push(dice.pick(&["", "", "cpu=300", "cpu=600", "cpu=900"]).to_owned());
    words.push(dice.pick(&["", "", "", "", "", "apart", "min-ready=10", "tolerant"]).to_owned());

    match dice.below(8) {
        0 => words.push(format!("local=n{}", 1 + dice.below(n_nodes))),
        1 => words.push("nfs".to_owned()),
        2 => words.push("tmpfs".to_owned()),
        _ => {}
    }
    if dice.is_one_in(5) {
        words.push(format!("budget={}", 1 + dice.below(replicas)));
    }
    if dice.is_one_in(8) {
        words.push(format!("quota={}", replicas + dice.below(2)));
    }

    words.retain(|word| !word.is_empty());
    words.join(" ")
}

impl CaseDice {
    /// The low bits of the generator have short periods, so the high ones are used.
    fn below(&mut self, limit: u64) -> u64 {
        roll(&mut self.0);
        (roll(&mut self.0) >> 24) % limit
    }

    pub(crate) fn is_one_in(&mut self, odds: u64) -> bool {
        self.below(odds) == 0
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }
}
