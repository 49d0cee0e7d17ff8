//! When a command stops waiting for a rollout.

use std::time::Duration;

use super::{Release, ReleasePhase};
use crate::rollouts::{
    verdict::RolloutOutlook,
    workloads::{AutomaticRollback, WorkloadVerdict},
};

/// How long all workloads have to be stuck. Controllers fix some things in a moment, such as a missing service account,
/// and a published verdict may be a second old.
const STUCK_TIMEOUT: Duration = Duration::from_secs(4);

/// The same with automatic rollback, whose controller has the last word and takes up to ten seconds for it.
const STUCK_TIMEOUT_WITH_ROLLBACK: Duration = Duration::from_secs(15);

/// Returns how long a command tolerates these verdicts, or `None` if the rollout is making progress.
pub fn patience<'v>(
    release: Option<&Release>,
    mut verdicts: impl Iterator<Item = &'v WorkloadVerdict> + Clone,
) -> Option<Duration> {
    let has = |outlook| verdicts.clone().any(|verdict| verdict.outlook == outlook);
    let may_roll_back = verdicts.clone().any(|verdict| verdict.rollback == Some(AutomaticRollback::Possible));

    // The controllers get a moment to draw their own conclusion, because the error reports a rollback.
    if has(RolloutOutlook::Hopeless) {
        let is_final = !may_roll_back && !release.is_some_and(Release::is_under_way);
        return Some(if is_final { Duration::ZERO } else { STUCK_TIMEOUT });
    }

    // A workload that is still starting may be what the others need.
    if has(RolloutOutlook::Waits) {
        return None;
    }
    let is_stuck = verdicts.next().is_some() || release.is_some_and(|it| it.status.phase == ReleasePhase::Failed);
    is_stuck.then_some(if may_roll_back { STUCK_TIMEOUT_WITH_ROLLBACK } else { STUCK_TIMEOUT })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_gives_up_only_if_no_workload_can_help() {
        use ReleasePhase::{Failed, Progressing, Succeeded};
        use RolloutOutlook::{Hopeless, Stuck, Waits};

        let possible = Some(AutomaticRollback::Possible);
        for (phase, outlooks, rollback, expected) in [
            (Progressing, &[][..], None, None),
            (Progressing, &[Stuck, Waits], None, None),
            (Failed, &[Stuck, Waits], None, None),
            (Progressing, &[Stuck, Stuck], None, Some(STUCK_TIMEOUT)),
            (Progressing, &[Stuck], possible, Some(STUCK_TIMEOUT_WITH_ROLLBACK)),
            (Progressing, &[Hopeless, Waits], None, Some(STUCK_TIMEOUT)),
            (Succeeded, &[Hopeless, Waits], None, Some(Duration::ZERO)),
            (Failed, &[], None, Some(STUCK_TIMEOUT)),
        ] {
            let mut release = Release::default();
            release.status.phase = phase;
            let verdict =
                |outlook: &RolloutOutlook| WorkloadVerdict { outlook: *outlook, rollback, ..Default::default() };
            let verdicts: Vec<WorkloadVerdict> = outlooks.iter().map(verdict).collect();
            assert_eq!(patience(Some(&release), verdicts.iter()), expected, "{phase:?} {outlooks:?}");
        }
    }
}
