//! Runs the state machines in a seeded model of three to five machines, and checks that it finds planted bugs.
//!
//! With `COPEPOD_LONG`, there are twenty times as many runs. A run that fails prints its faults and commits.

mod bugs;
mod clients;
mod daemons;
mod decisions;
mod faults;
mod nodes;
mod servers;
mod world;

use std::{collections::BTreeSet, env};

use self::{
    bugs::BUGS,
    faults::{ModelFault, ModelScenario},
    world::{FailoverWorld, SECOND},
};

/// How many runs may pass before a planted bug counts as missed.
const SEARCH_MAX: u64 = 3000;

/// How many runs had a promotion, and in how many the old copy wrote afterwards because its clock had stood still.
struct RunCounts {
    n_runs: u64,
    n_promoted: u64,
    n_fenced: u64,
}

#[test]
fn the_site_is_back_in_time_after_the_holder_is_lost() {
    let counts = check(ModelScenario::HolderLoss, 200);
    assert!(counts.n_promoted >= counts.n_runs * 95 / 100, "{} promotions", counts.n_promoted);
}

#[test]
fn routine_events_do_not_disturb_the_database() {
    assert_eq!(check(ModelScenario::Routine, 200).n_promoted, 0);
}

#[test]
fn races_break_no_promise() {
    let counts = check(ModelScenario::Races, 250);
    assert!(counts.n_promoted >= counts.n_runs / 4, "{} promotions", counts.n_promoted);
}

#[test]
fn a_holder_that_returns_during_the_switch_is_fenced() {
    let counts = check(ModelScenario::LateReturn, 150);
    assert!(counts.n_fenced >= counts.n_runs / 4, "the old copy wrote in {} runs", counts.n_fenced);
}

#[test]
fn an_old_standby_is_promoted_only_within_the_bound() {
    let counts = check(ModelScenario::OldStandby, 100);
    assert!((counts.n_runs / 20..counts.n_runs / 2).contains(&counts.n_promoted), "{} promotions", counts.n_promoted);
}

#[test]
fn the_status_says_what_prevents_a_promotion() {
    check(ModelScenario::BlockedPromotion, 30);
}

#[test]
fn random_faults_break_no_promise() {
    assert!(check(ModelScenario::Chaos, 100).n_promoted > 0);
}

#[test]
fn a_hundred_elections_and_agent_restarts_cause_no_freeze() {
    for seed in 0..3 {
        let mut world = FailoverWorld::new(seed, None);
        world.oracle.expects_no_outage = true;
        let mut n_armed = 0;
        for _ in 0..100 {
            world.recover();
            let (leader, node) = (world.leaders().next().unwrap(), world.likely_machine());
            let duration = world.pick(&[1, 3, 3, 20]) * SECOND;
            world.inject(ModelFault::StopServer(leader, 2 * SECOND));
            world.inject(ModelFault::StopAgent(node, duration));
            world.run_for(duration.max(3 * SECOND));
            n_armed += u64::from(world.is_armed());
        }
        assert_eq!(world.broken, BTreeSet::new(), "seed {seed}");
        assert!(
            world.oracle.n_elections > 100 && n_armed >= 75,
            "{} elections, {n_armed} armed",
            world.oracle.n_elections
        );
    }
}

#[test]
fn every_planted_bug_is_found() {
    let mut missed = Vec::new();
    for (bug, scenario, promise) in BUGS {
        let finds = |seed: &u64| {
            let mut world = FailoverWorld::new(*seed, Some(*bug));
            world.play(*scenario);
            world.broken.contains(promise)
        };
        match (0..SEARCH_MAX).find(finds) {
            Some(seed) => {
                println!("{bug:?} breaks {promise:?} with seed {seed}");
                play_without_bug(*scenario, seed);
            }
            None => missed.push(*bug),
        }
    }
    assert_eq!(missed, []);
}

/// Runs the scenario with many seeds, and fails if a run breaks a promise.
fn check(scenario: ModelScenario, n_usual: u64) -> RunCounts {
    let n_runs = if env::var_os("COPEPOD_LONG").is_some() { 20 * n_usual } else { n_usual };
    let mut counts = RunCounts { n_runs, n_promoted: 0, n_fenced: 0 };
    for seed in 0..n_runs {
        let world = play_without_bug(scenario, seed);
        counts.n_promoted += u64::from(!world.oracle.promotions.is_empty());
        counts.n_fenced += u64::from(world.oracle.n_fenced_writes > 0);
    }
    println!(
        "{scenario:?}: {n_runs} runs, {} with a promotion, {} with fenced writes",
        counts.n_promoted, counts.n_fenced
    );
    counts
}

/// Fails with a trace if the run breaks a promise.
fn play_without_bug(scenario: ModelScenario, seed: u64) -> FailoverWorld {
    let mut world = FailoverWorld::new(seed, None);
    world.play(scenario);
    if !world.broken.is_empty() {
        let mut traced = FailoverWorld::new(seed, None);
        traced.is_traced = true;
        traced.play(scenario);
        panic!("seed {seed} of {scenario:?} breaks {:?}", world.broken);
    }
    world
}
