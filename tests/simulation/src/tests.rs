//! Runs of a fixed set of seeds, and tests that the checks find bugs introduced on purpose.

use std::ops::Range;

use crate::{Mutation, SimFault, SimPlan, run};

// Forty seeds, split into tests that run in parallel.

#[test]
fn clusters_keep_their_promises_from_seed_0() {
    keep_their_promises(0..10);
}

#[test]
fn clusters_keep_their_promises_from_seed_10() {
    keep_their_promises(10..20);
}

#[test]
fn clusters_keep_their_promises_from_seed_20() {
    keep_their_promises(20..30);
}

#[test]
fn clusters_keep_their_promises_from_seed_30() {
    keep_their_promises(30..40);
}

fn keep_their_promises(seeds: Range<u64>) {
    for seed in seeds {
        let report = run(&SimPlan::of(seed, 0, None));
        if let Some(failure) = report.failure {
            panic!("seed {seed}: {failure}\n{}", report.trace.join("\n"));
        }
        assert!(report.n_calls > 10, "seed {seed}: the clients did next to nothing");
    }
}

#[test]
fn a_seed_is_a_whole_run() {
    for seed in 0..3 {
        let plan = SimPlan::of(seed, 0, None);
        assert_eq!(run(&plan).hash, run(&plan).hash, "{seed}");
    }
}

/// One test for each mutation, so that they run in parallel.
macro_rules! mistakes {
    ($($name:ident: $mutation:ident,)*) => {
        $(#[test]
        fn $name() {
            is_found(Mutation::$mutation);
        })*

        #[test]
        fn no_mistake_is_left_out() {
            assert_eq!(Mutation::ALL, [$(Mutation::$mutation),*]);
        }
    };
}

mistakes! {
    skip_sync_is_found: SkipSync,
    amnesia_is_found: Amnesia,
    ignore_term_is_found: IgnoreTerm,
    local_reads_is_found: LocalReads,
    early_answers_is_found: EarlyAnswers,
    drop_precondition_is_found: DropPrecondition,
    split_transaction_is_found: SplitTransaction,
    lose_event_is_found: LoseEvent,
    forget_synced_is_found: ForgetSynced,
    forget_pod_is_found: ForgetPod,
    boast_is_found: Boast,
    ignore_deletion_is_found: IgnoreDeletion,
    say_once_is_found: SayOnce,
    ignore_budget_is_found: IgnoreBudget,
    skip_collection_is_found: SkipCollection,
    early_release_is_found: EarlyRelease,
    give_up_early_is_found: GiveUpEarly,
    count_untold_is_found: CountUntold,
    believe_clock_is_found: BelieveClock,
    forget_running_is_found: ForgetRunning,
    keep_version_is_found: KeepVersion,
}

fn is_found(mutation: Mutation) {
    let plans = (0..mutation.budget()).map(|seed| SimPlan::of(seed, 0, Some(mutation)));
    let found = plans.filter(may_show_its_mutation).any(|plan| run(&plan).failure.is_some());
    assert!(found, "{mutation:?} is not found by {} seeds", mutation.budget());
}

/// Some mistakes need a rare fault, and most of their tests' time would go into runs without it.
fn may_show_its_mutation(plan: &SimPlan) -> bool {
    let mut faults = plan.faults.iter().map(|(_, fault)| fault);
    match plan.mutation {
        Some(Mutation::BelieveClock) => faults.any(|fault| matches!(fault, SimFault::NodeClock { by: ..0, .. })),
        Some(Mutation::KeepVersion) => faults.any(|fault| matches!(fault, SimFault::Upgrade { .. })),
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
