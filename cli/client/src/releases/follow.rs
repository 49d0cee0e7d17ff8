//! Watches a release that the cluster carries through, and says how it ends.

use std::time::{Duration, Instant};

use copepod_api::{
    StatusResult,
    releases::{Release, ReleaseCause, ReleaseHistory, ReleasePhase, ReleasedObject},
};
use futures::{
    FutureExt,
    future::{Fuse, LocalBoxFuture},
};
use k8s_openapi::api::apps::v1::Deployment;
use kube_core::params::ListParams;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    client::{Api, Client},
    error::{CliError, CliResult, ErrorContext},
    output::plain,
    workloads,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a release waits for is told at most this often.
const TELL_INTERVAL: Duration = Duration::from_secs(2);

/// How long the release controller gets to draw its conclusion from what the client has seen already.
const VERDICT_WAIT: Duration = Duration::from_secs(3);

/// How long a failed command stays to see an automatic rollback through.
const ROLLBACK_WAIT_MAX: Duration = Duration::from_secs(90);

/// What the answer to a transaction says of its release.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StartedRelease {
    name: String,
    number: u64,
    is_new: bool,
}

pub struct ReleaseFollower<'a> {
    client: &'a Client,
    namespace: String,
    project: String,
    started: StartedRelease,
    /// Lines to print when it is rolled out.
    pub deferred: Vec<String>,
    /// Whether the release applies only some files of its project.
    pub is_partial: bool,
    told: ReportedMessage,
    /// Ends one pause early. It is kept between pauses, because opening its watch may take longer than one of them.
    success: Fuse<LocalBoxFuture<'a, ()>>,
}

/// The last message of a release that was printed or skipped.
struct ReportedMessage {
    at: Instant,
    text: String,
}

impl ReportedMessage {
    fn new(text: &str) -> ReportedMessage {
        ReportedMessage { at: Instant::now(), text: text.to_owned() }
    }

    fn is_outdated_by(&self, message: &str, now: Instant) -> bool {
        message != self.text && !message.is_empty() && now.duration_since(self.at) > TELL_INTERVAL
    }
}

impl<'a> ReleaseFollower<'a> {
    /// `None` if the answer is of a transaction that is no release.
    pub fn of(client: &'a Client, namespace: &str, answer: &Value) -> Option<ReleaseFollower<'a>> {
        let started = StartedRelease::deserialize(&answer["release"]).ok()?;
        Some(ReleaseFollower {
            client,
            namespace: namespace.to_owned(),
            project: started.name.rsplit_once('-')?.0.to_owned(),
            success: watch_for_success(super::api(client, namespace), started.name.clone()).boxed_local().fuse(),
            started,
            deferred: Vec::new(),
            is_partial: false,
            told: ReportedMessage::new(""),
        })
    }

    fn title(&self) -> String {
        format!("release {} of {}", self.started.number, self.project)
    }

    /// "Unchanged" is about the manifests, and must not be taken for "works". A command that `waits` reports a failure
    /// as its error instead.
    pub async fn announce(&self, waits: bool) {
        eprintln!("{} {}", self.title(), if self.started.is_new { "has started" } else { "is unchanged" });
        if self.started.is_new {
            return;
        }
        let Ok(Release { status, .. }) = self.read().await else { return };
        let (title, why) = (self.title(), format!("copepod why release/{} -n {}", self.started.name, self.namespace));
        if status.phase == ReleasePhase::Failed && !waits {
            eprintln!("warning: {title} has failed: {}; see `{why}`", plain(&status.message));
        } else if !status.changed.is_empty() {
            eprintln!("warning: {} changed since {title}, without a release; see `{why}`", status.changed.join(", "));
        }
    }

    pub async fn read(&self) -> CliResult<Release> {
        self.find().await?.ok_or_else(|| CliError::new(format!("{} was deleted", self.title())))
    }

    async fn find(&self) -> CliResult<Option<Release>> {
        let answer = super::api(self.client, &self.namespace).get(&self.started.name).await;
        parse_release(answer.map_err(|error| error.hint(self.goes_on()))?, &self.title())
    }

    /// The release as it is now. Fails if it is over without being live.
    pub async fn look(&mut self) -> CliResult<Release> {
        let release = self.read().await?;
        if release.status.rolled_out_at.is_some() {
            self.deferred.drain(..).for_each(|line| println!("{line}"));
        }
        match release.status.phase {
            ReleasePhase::Failed if release.status.rolled_out_at.is_none() => Err(self.failure(&release).await),
            ReleasePhase::RolledBack => Err(self.failure(&release).await),
            ReleasePhase::Superseded | ReleasePhase::Cancelled => {
                let why = format!("{} did not finish: {}", self.title(), release.status.message);
                Err(CliError::new(why).hint(format!("see `copepod releases -n {}`", self.namespace)))
            }
            _ => Ok(release),
        }
    }

    /// Waits before the next look, but not beyond the moment at which the release succeeds.
    pub async fn pause(&mut self, interval: Duration) {
        tokio::time::timeout(interval, &mut self.success).await.ok();
    }

    /// Says what it waits for, if that is news.
    pub fn tell(&mut self, release: &Release) {
        let message = &release.status.message;
        if self.told.is_outdated_by(message, Instant::now()) {
            eprintln!("{}", plain(message));
            self.told = ReportedMessage::new(message);
        }
    }

    /// Marks the release's message as reported. It lags behind the workloads, which the caller has just seen ready.
    pub async fn skip_current_message(&mut self) -> CliResult {
        let message = self.read().await?.status.message;
        self.told = ReportedMessage::new(&message);
        Ok(())
    }

    pub async fn until_live(&mut self, timeout: Duration) -> CliResult {
        let began = Instant::now();
        let mut not_failed_at = began;
        loop {
            let release = self.look().await?;
            match release.status.phase {
                ReleasePhase::Succeeded => break,
                ReleasePhase::Failed if not_failed_at.elapsed() > VERDICT_WAIT => {
                    return Err(self.failure(&release).await);
                }
                ReleasePhase::Failed => (),
                _ if began.elapsed() > timeout => return Err(self.timed_out(&release)),
                _ => not_failed_at = Instant::now(),
            }
            self.tell(&release);
            self.pause(POLL_INTERVAL).await;
        }
        eprintln!("{} is live", self.title());
        Ok(())
    }

    /// Reports a partial release whose own workloads were ready. It fails if one of them has failed since, or if the
    /// release was rolled back.
    pub async fn report_outcome(&mut self, is_own: impl Fn(&ReleasedObject) -> bool) -> CliResult {
        let began = Instant::now();

        // A release is gone once a Job that was its only object has deleted itself.
        while let Some(release) = self.find().await? {
            match release.status.phase {
                ReleasePhase::RolledBack => return Err(self.failure(&release).await),
                ReleasePhase::Succeeded => eprintln!("{} is live", self.title()),
                ReleasePhase::Superseded => (),
                _ if began.elapsed() < VERDICT_WAIT => {
                    self.pause(POLL_INTERVAL).await;
                    continue;
                }
                ReleasePhase::Failed if failed_object(&release).is_some_and(&is_own) => {
                    return Err(self.failure(&release).await);
                }
                ReleasePhase::Failed => {
                    eprintln!("warning: {} has failed: {}", self.title(), plain(&release.status.message));
                }
                _ => eprintln!("warning: {} is not live yet: {}", self.title(), plain(&release.status.message)),
            }
            break;
        }
        Ok(())
    }

    /// For commands that do not report on each workload. No release starts one that was scaled down.
    pub async fn until_live_and_running(&mut self, timeout: Duration) -> CliResult {
        self.until_live(timeout).await?;
        let release = self.read().await?;
        let deployments = self.client.api::<Deployment>(&*self.namespace).all().await.unwrap_or_default();
        for deployment in deployments.iter().filter(|deployment| deployment["spec"]["replicas"] == 0) {
            let is_it = |it: &&ReleasedObject| it.plural == "deployments" && deployment["metadata"]["name"] == it.name;
            if let Some(stopped) = release.spec.objects.iter().find(is_it) {
                eprintln!("warning: {} is scaled to 0 and runs no pod; `copepod scale` starts it", stopped.label());
            }
        }
        Ok(())
    }

    pub fn timed_out(&self, release: &Release) -> CliError {
        CliError::new(format!("{} did not finish in time: {}", self.title(), release.status.message))
            .hint(self.goes_on())
    }

    /// Returns the hint for a command that stops following the release.
    pub fn goes_on(&self) -> String {
        format!(
            "the release continues in the cluster; see `copepod why release/{} -n {}`",
            self.started.name, self.namespace
        )
    }

    /// The error for a workload that the client has seen fail. What the cluster makes of it goes first.
    pub async fn explain(&mut self, seen: CliError) -> CliError {
        let began = Instant::now();
        loop {
            match self.look().await {
                Err(ended) => return ended,
                Ok(release) if release.status.phase == ReleasePhase::Failed || began.elapsed() > VERDICT_WAIT => {
                    return seen.hint(self.way_back(&release).await);
                }
                Ok(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn way_back(&self, release: &Release) -> String {
        let changed = &release.status.changed;
        if !changed.is_empty() {
            return format!(
                "{} changed since {}, without a release; if that is the cause, run `copepod rollback {} -n {} --to {}`; \
                 otherwise apply a fix",
                changed.join(", "),
                self.title(),
                self.project,
                self.namespace,
                self.started.number
            );
        }

        if release.status.phase == ReleasePhase::Succeeded && !self.started.is_new {
            return format!(
                "{} succeeded earlier and is unchanged; run `copepod why -n {}` to find the cause",
                self.title(),
                self.namespace
            );
        }

        let history = self.history().await;
        let state = if release.status.rolled_out_at.is_some() { "is applied" } else { "is still waiting" };
        let way = history.rollback_target().map(|target| {
            let (project, namespace) = (&self.project, &self.namespace);
            format!(", or return to release {} with `copepod rollback {project} -n {namespace}`", target.origin())
        });
        format!("{} {state}; apply a fix{}", self.title(), way.unwrap_or_default())
    }

    async fn history(&self) -> ReleaseHistory {
        super::history(self.client, &self.namespace, &self.project).await.ok().flatten().unwrap_or_default()
    }

    async fn failure(&self, release: &Release) -> CliError {
        let log = match release.status.failure.as_ref().filter(|failure| !failure.pod.is_empty()) {
            Some(failure) => {
                workloads::log_of_failure(self.client, &self.namespace, &failure.pod, &failure.container).await
            }
            None => String::new(),
        };
        let what = format!("{} failed: {}{log}", self.title(), release.status.message);
        let again = if release.spec.cause == ReleaseCause::Apply { "apply a fix, or apply" } else { "run the command" };
        let again = format!("{again} again to retry");
        if release.status.phase == ReleasePhase::RolledBack {
            let error = CliError::new(format!("{what}\n{}", self.outcome_of_rollback().await));
            return error.hint(again);
        }
        if release.status.rolled_out_at.is_some() {
            return CliError::new(what).hint(self.way_back(release).await);
        }
        let history = self.history().await;
        let running = history.live().map(|live| match live.status.phase {
            ReleasePhase::Failed => {
                format!("\nRelease {} stays, and has failed too: {}", live.spec.number, live.status.message)
            }
            _ => format!("\nRelease {} still runs.", live.spec.number),
        });
        CliError::new(what + &running.unwrap_or_default()).hint(again)
    }

    async fn outcome_of_rollback(&self) -> String {
        let began = Instant::now();
        loop {
            let history = self.history().await;
            let Some(rollback) = history.get(self.started.number + 1) else {
                return "It is being rolled back.".to_owned();
            };
            let (number, message) = (rollback.origin(), &rollback.status.message);
            match rollback.status.phase {
                ReleasePhase::Succeeded => return format!("Rolled back to release {number}."),
                ReleasePhase::Progressing if began.elapsed() < ROLLBACK_WAIT_MAX => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                ReleasePhase::Failed => return format!("The rollback to release {number} has failed too: {message}"),
                _ => return format!("The rollback to release {number} has not finished: {message}"),
            }
        }
    }
}

/// Returns when a release has succeeded or cannot be watched. The caller polls too, and so reports any error.
async fn watch_for_success(api: Api<'_>, name: String) {
    // A watch from version 0 begins with the current state.
    let mut watch = api.watch(&ListParams::default().fields(&format!("metadata.name={name}")), "0");

    while let Ok((object, _)) = watch.next().await {
        if Release::deserialize(&object).is_ok_and(|release| release.status.phase == ReleasePhase::Succeeded) {
            return;
        }
    }
}

/// Returns `None` if the release was deleted.
fn parse_release(answer: StatusResult<Value>, title: &str) -> CliResult<Option<Release>> {
    match answer {
        Err(status) if status.code() == 404 => Ok(None),
        object => Release::deserialize(&object?).context(title).map(Some),
    }
}

fn failed_object(release: &Release) -> Option<&ReleasedObject> {
    let failure = release.status.failure.as_ref()?;
    release.spec.objects.iter().find(|object| object.label() == failure.object)
}

#[cfg(test)]
mod tests {
    use copepod_api::{Status, releases::ReleaseFailure};

    use super::*;

    #[test]
    fn a_message_that_lags_behind_ready_workloads_is_not_printed() {
        let stale = "deployment/web: 0 of 1 new replicas available";
        let skipped = ReportedMessage::new(stale);
        let later = skipped.at + TELL_INTERVAL * 2;

        assert!(!skipped.is_outdated_by(stale, later));
        assert!(!skipped.is_outdated_by("pod web-1 is terminating", skipped.at));
        assert!(skipped.is_outdated_by("pod web-1 is terminating", later));
    }

    #[test]
    fn only_a_deleted_release_is_no_error() {
        let refused = |code| parse_release(Err(Status::new(code, "Refused", "refused")), "release 1");
        assert!(matches!(refused(404), Ok(None)));
        assert!(refused(403).is_err());
        assert!(refused(503).is_err());
        assert!(parse_release(Ok(Value::Null), "release 1").is_err());
    }

    #[test]
    fn a_failure_is_attributed_to_its_workload() {
        let mut release = Release::default();
        for (plural, name) in [("deployments", "db"), ("services", "web"), ("deployments", "web")] {
            release.spec.objects.push(ReleasedObject {
                plural: plural.into(),
                name: name.into(),
                ..Default::default()
            });
        }
        assert_eq!(failed_object(&release), None);

        release.status.failure = Some(ReleaseFailure { object: "deployment/web".into(), ..Default::default() });
        assert_eq!(failed_object(&release), release.spec.objects.last());
    }
}
