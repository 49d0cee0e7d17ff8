//! Runs a fixed range of seeds, and checks that the simulation finds planted bugs.

use std::{collections::BTreeSet, ops::Range};

use copepod_api::volume_operations::OperationPhase::{Arrive, Fill, Hold, Pending, Switch};

use super::{VolumeMutation, simulate_volumes, world::VolumeWorld};

const SEEDS: Range<u64> = 0..300;

/// A simulation in which one of these never happens would pass without testing it.
const OUTCOMES: [&str; 22] = [
    "move: Done",
    "move: Cancelled",
    "move: Failed",
    "move to a standby: Done",
    "move back: Arrive",
    "promotion: Done",
    "promotion of a backup: Done",
    "adoption: Done",
    "adoption: Cancelled",
    "adoption by the leader: Done",
    "adoption of a group: Done",
    "restore in use: Arrive",
    "restore in use: Cancelled",
    "restore in use: Done",
    "restore from a client in use: Done",
    "restore: Done",
    "restore from a client: Cancelled",
    "restore from a client: Done",
    "restore of a lost node: Done",
    "standby updated",
    "late order executed",
    "write on a node that was given up",
];

#[test]
fn the_invariants_hold_and_every_kind_of_operation_completes() {
    let mut outcomes = BTreeSet::new();
    for seed in SEEDS {
        let report = simulate_volumes(seed, None, false);
        assert_eq!(report.violation, None, "run `copepod-sim --volumes --from {seed} --seeds 1 --trace`");
        outcomes.extend(report.outcomes);
    }

    let missing = Vec::from_iter(OUTCOMES.into_iter().filter(|outcome| !outcomes.contains(*outcome)));
    assert!(missing.is_empty(), "these never happened: {missing:?}");
}

#[test]
fn each_invariant_finds_its_planted_bug() {
    for (mutation, invariant) in VolumeMutation::ALL {
        let is_found = SEEDS.into_iter().any(|seed| {
            simulate_volumes(seed, Some(mutation), false).violation.is_some_and(|it| it.invariant == invariant)
                && simulate_volumes(seed, None, false).violation.is_none()
        });
        assert!(is_found, "{invariant:?} does not find {mutation:?}");
    }
}

/// The invariants check the data and the downtime. A client cannot send its data twice, so its restore may fail in `Fill`.
#[test]
fn a_restore_under_writes_outlives_its_leader_in_every_phase() {
    for (kind, is_from_client) in [("restore in use", false), ("restore from a client in use", true)] {
        for phase in [Pending, Fill, Hold, Switch, Arrive] {
            for seed in 0..10 {
                let report = VolumeWorld::restore_with_new_leader(seed, phase, is_from_client);
                let has = |outcome: String| report.outcomes.contains(&outcome);
                let has_failed_cleanly = is_from_client && phase <= Fill && !has(format!("{kind}: Hold"));

                assert_eq!(report.violation, None, "{kind} in {phase:?}, seed {seed}");
                assert!(has(format!("new leader in {phase:?}")), "{report:?}");
                assert!(has(format!("{kind}: Done")) || has_failed_cleanly, "{phase:?}, seed {seed}: {report:?}");
            }
        }
    }
}

#[test]
fn a_seed_repeats_exactly() {
    for seed in 0..5 {
        let report = simulate_volumes(seed, None, true);
        assert_eq!(report, simulate_volumes(seed, None, true));
        assert_eq!(report.n_events, simulate_volumes(seed, None, false).n_events);
    }
}
