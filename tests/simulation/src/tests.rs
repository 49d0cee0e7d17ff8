//! Runs of a fixed set of seeds, and tests that the checks find bugs introduced on purpose.

use std::ops::Range;

use crate::{Mutation, SimFault, SimPlan, SimReport, fault_plan::SECOND, run};

#[test]
fn clusters_keep_their_promises() {
    // Seed 0 is run by `a_seed_is_a_whole_run`.
    keep_their_promises(1..4);
}

#[test]
#[ignore = "long: more seeds"]
fn clusters_keep_their_promises_with_more_seeds() {
    keep_their_promises(4..40);
}

#[test]
#[ignore = "long: replaces 94 pods, one at a time"]
fn a_slow_rollout_gets_the_time_that_it_needs() {
    let minutes = sound_run(401_180_507_831).simulated / (60 * SECOND);
    assert!(minutes >= 8, "the run took {minutes} simulated minutes; choose a seed with a slower rollout");
}

fn keep_their_promises(seeds: Range<u64>) {
    for seed in seeds {
        sound_run(seed);
    }
}

fn sound_run(seed: u64) -> SimReport {
    let report = run(&SimPlan::of(seed, 0, None));
    if let Some(failure) = &report.failure {
        panic!("seed {seed}: {failure}\n{}", report.trace.join("\n"));
    }
    assert!(report.n_calls > 10, "seed {seed}: the clients did next to nothing");
    report
}

#[test]
fn a_seed_is_a_whole_run() {
    runs_repeat(0..1);
}

#[test]
#[ignore = "long: more seeds"]
fn a_seed_is_a_whole_run_with_more_seeds() {
    runs_repeat(1..3);
}

fn runs_repeat(seeds: Range<u64>) {
    for seed in seeds {
        assert_eq!(sound_run(seed).hash, sound_run(seed).hash, "{seed}");
    }
}

/// One test for each mutation, so that they run in parallel. They test the checks and not the product, so those that
/// search through whole runs are long tests.
macro_rules! mistakes {
    ($($(#[$attribute:meta])* $name:ident: $mutation:ident by $seed:literal,)*) => {
        $(#[test]
        $(#[$attribute])*
        fn $name() {
            is_found(Mutation::$mutation, $seed);
        })*

        #[test]
        fn no_mistake_is_left_out() {
            assert_eq!(Mutation::ALL, [$(Mutation::$mutation),*]);
        }
    };
}

mistakes! {
    skip_sync_is_found: SkipSync by 0,
    amnesia_is_found: Amnesia by 0,
    #[ignore = "long: searches whole runs"]
    ignore_term_is_found: IgnoreTerm by 8,
    local_reads_is_found: LocalReads by 0,
    early_answers_is_found: EarlyAnswers by 79,
    drop_precondition_is_found: DropPrecondition by 0,
    split_transaction_is_found: SplitTransaction by 3,
    lose_event_is_found: LoseEvent by 0,
    forget_synced_is_found: ForgetSynced by 4,
    ignore_level_is_found: IgnoreLevel by 2,
    found_again_is_found: FoundAgain by 0,
    ignore_commit_is_found: IgnoreCommit by 0,
    ignore_generation_is_found: IgnoreGeneration by 0,
    #[ignore = "long: searches whole runs"]
    forget_pod_is_found: ForgetPod by 0,
    boast_is_found: Boast by 0,
    #[ignore = "long: searches whole runs"]
    ignore_deletion_is_found: IgnoreDeletion by 0,
    #[ignore = "long: searches whole runs"]
    say_once_is_found: SayOnce by 4,
    #[ignore = "long: searches whole runs"]
    ignore_budget_is_found: IgnoreBudget by 0,
    #[ignore = "long: searches whole runs"]
    skip_collection_is_found: SkipCollection by 1,
    early_release_is_found: EarlyRelease by 0,
    #[ignore = "long: searches whole runs"]
    give_up_early_is_found: GiveUpEarly by 1,
    count_untold_is_found: CountUntold by 1,
    #[ignore = "long: searches whole runs"]
    believe_clock_is_found: BelieveClock by 6,
    forget_running_is_found: ForgetRunning by 1,
    keep_version_is_found: KeepVersion by 5,
    #[ignore = "long: searches whole runs"]
    keep_future_time_is_found: KeepFutureTime by 1,
    evict_at_once_is_found: EvictAtOnce by 0,
    #[ignore = "long: searches whole runs"]
    obey_any_server_is_found: ObeyAnyServer by 0,
    #[ignore = "long: searches whole runs"]
    trust_revision_is_found: TrustRevision by 0,
}

/// `likely` found the mistake last time, and is tried first. Changes of the code make other runs of the same seeds,
/// which then only costs time.
fn is_found(mutation: Mutation, likely: u64) {
    let mut seeds: Vec<u64> = (0..mutation.budget()).collect();
    seeds.sort_by_key(|seed| *seed != likely);
    let plans = seeds.into_iter().map(|seed| SimPlan::of(seed, 0, Some(mutation)));
    // A bug that needs a disaster must not count as found for a failure before that.
    let is_harmless_before =
        |plan: &SimPlan| plan.disaster.is_none() || run(&SimPlan { disaster: None, ..plan.clone() }).failure.is_none();
    let found =
        plans.filter(may_show_its_mutation).find(|plan| run(plan).failure.is_some() && is_harmless_before(plan));
    let found = found.unwrap_or_else(|| panic!("{mutation:?} is not found by {} seeds", mutation.budget()));
    println!("{mutation:?} by {}", found.seed);
}

/// Some mistakes need a rare fault, and most of their tests' time would go into runs without it.
fn may_show_its_mutation(plan: &SimPlan) -> bool {
    let mut faults = plan.faults.iter().map(|(_, fault)| fault);
    match plan.mutation {
        Some(Mutation::BelieveClock) => faults.any(|fault| matches!(fault, SimFault::NodeClock { by: ..0, .. })),
        Some(Mutation::KeepVersion | Mutation::IgnoreLevel) => {
            faults.any(|fault| matches!(fault, SimFault::Upgrade { .. }))
        }
        Some(Mutation::KeepFutureTime) => faults.any(|fault| matches!(fault, SimFault::MonthAhead { node: None })),
        _ => true,
    }
}

#[test]
fn a_failing_plan_becomes_smaller_and_fails_still() {
    let mutation = Some(Mutation::SkipSync);
    let fails = |plan: &SimPlan| run(plan).failure.is_some();
    let plan = (0..mutation.map_or(0, Mutation::budget))
        .map(|seed| SimPlan::of(seed, 0, mutation))
        .find(|plan| fails(plan))
        .unwrap();
    let less = plan.minimised(&mut |plan| fails(plan));
    assert!(fails(&less) && less.faults.len() <= plan.faults.len());
}
