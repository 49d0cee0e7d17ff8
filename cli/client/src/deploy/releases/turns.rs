//! Lets the commands that change one project take turns.

use std::time::Duration;

use copepod_api::{
    Timestamp,
    releases::{RELEASE_OF, Release, ReleaseHistory, ReleaseOrder, patience},
};
use copepod_project::facts::ProjectFacts;
use kube_core::params::ListParams;

use crate::{
    connection::Client,
    error::{CliResult, FailureCause},
    follow::{Wait, Watched},
    output::plain,
};

/// How long a release keeps the next one waiting. After that it may be broken, and the next one its fix.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);

/// The shortest and the longest time before a refused attempt is repeated. An attempt sends about twenty requests.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Returns whether the facts of a plan show that it has no release to wait for. The server refuses an order that is
/// based on a release if another one has come in between.
pub fn is_known_free(order: &ReleaseOrder, facts: &ProjectFacts) -> bool {
    let Ok(Some(history)) = facts.history(&order.namespace, &order.project) else { return false };
    order.based_on.is_some() && history.newest().is_none_or(|newest| !newest.is_under_way())
}

/// Waits for the outcome of a project's newest release, which would otherwise be superseded, and fail its command.
/// Returns whether there was such a release, and its turn has ended in time.
pub async fn await_previous(client: &Client, namespace: &str, project: &str, timeout: Duration) -> CliResult<bool> {
    let mut wait = Wait::new(client, format!("the releases of {project}")).timeout(timeout);
    let selector = ListParams::default().labels(&format!("{RELEASE_OF}={project}"));
    let mut releases = Watched::list(super::api(client, namespace), selector);

    let mut awaited = None;
    loop {
        // A user who may not list releases, or a cluster without them, has nothing to wait for.
        match wait.next([&mut releases]).await {
            Err(error) if !error.is_unavailable() => return Ok(false),
            outcome => outcome?,
        };

        let history = ReleaseHistory::new(releases.objects().map(super::parse).collect::<CliResult<_>>()?);
        let Some(previous) = history.newest().filter(|newest| has_turn(newest, Timestamp::now())) else {
            return Ok(awaited.is_some());
        };
        if wait.is_late() {
            return Ok(false);
        }
        if awaited.replace(previous.spec.number) != Some(previous.spec.number) {
            eprintln!("waiting: {} by {} is still in progress", previous.title(), plain(&previous.spec.user));
        }
    }
}

/// Makes an attempt again for as long as the server refuses it because of another release.
pub async fn retrying<T>(
    client: &Client,
    namespace: &str,
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> CliResult<T>,
) -> CliResult<T> {
    // The time counts from the first refusal, because the attempt before it may have waited for an answer.
    let mut wait: Option<Wait> = None;
    let mut printed = String::new();
    loop {
        let outcome = attempt().await;
        let wait = wait.get_or_insert_with(|| Wait::new(client, "the previous release").timeout(timeout));
        let refusal = match outcome {
            Err(error) if error.cause == Some(FailureCause::ReleaseConflict) && !wait.is_late() => error.message,
            outcome => return outcome,
        };
        if refusal != printed {
            eprintln!("waiting: {}", plain(&refusal));
            printed = refusal;
        }

        let refused_at = wait.elapsed();
        let mut releases = Watched::list(super::api(client, namespace), ListParams::default());
        let mut most_migrating = 0;
        while wait.elapsed() < refused_at + RETRY_MAX && !wait.is_late() && wait.next([&mut releases]).await.is_ok() {
            let n_migrating = releases.objects().filter(|it| it["status"]["phase"] == "Migrating").count();
            if n_migrating == 0 || n_migrating < most_migrating {
                break;
            }
            most_migrating = n_migrating;
        }
        wait.until_elapsed(refused_at + RETRY_MIN).await;
    }
}

/// Returns whether a command may still be waiting for this release, and its turn is not over.
fn has_turn(release: &Release, now: Timestamp) -> bool {
    let Some(since) = release.status.since.filter(|_| release.is_under_way()) else { return false };
    let patience = patience(Some(release), release.status.workloads.iter().flatten());

    // The server's clock may be ahead of this machine's.
    now.duration_since(since).unsigned_abs() < patience.unwrap_or(TURN_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        releases::ReleasePhase,
        rollouts::{verdict::RolloutOutlook, workloads::WorkloadVerdict},
    };

    use super::*;

    #[test]
    fn only_a_recent_release_that_makes_progress_is_awaited() {
        for (phase, outlook, age, expected) in [
            (ReleasePhase::Progressing, RolloutOutlook::Waits, 29, true),
            (ReleasePhase::Progressing, RolloutOutlook::Waits, 30, false),
            (ReleasePhase::Migrating, RolloutOutlook::Stuck, 1, true),
            (ReleasePhase::Migrating, RolloutOutlook::Stuck, 5, false),
            (ReleasePhase::Failed, RolloutOutlook::Waits, 1, false),
        ] {
            let mut release = Release::default();
            release.status.phase = phase;
            release.status.since = Some(Timestamp::UNIX_EPOCH);
            release.status.workloads = Some(vec![WorkloadVerdict { outlook, ..Default::default() }]);
            assert_eq!(
                has_turn(&release, Timestamp::from_second(age).unwrap()),
                expected,
                "{phase:?} {outlook:?} {age}"
            );
        }
    }
}
