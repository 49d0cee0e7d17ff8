//! CronJobs whose work does not get done although no Job fails: a run hangs, or none is started.

use copepod_api::{
    Object, Timestamp,
    json::{list_at, text_at},
    k8s_openapi::api::batch::v1::{CronJob, Job},
    resource::JOBS,
    time::{self, TimeZone, cron::Schedule, rfc3339},
};
use copepod_problems::{Cause, Finding};
use copepod_store::View;

/// A Job starts within a second of its time. These seconds cover an election, or a quota that is full for a moment.
const START_DELAY_MAX: i64 = 120;

/// For so many seconds a run may overlap the next one.
const OVERLAP_MAX: i64 = 600;

/// A run may take so many times as long as the longest one that has succeeded, or `RUN_SECONDS` if that is longer.
const SLOWDOWN_MAX: i64 = 10;
const RUN_SECONDS: i64 = 3600;

/// With `concurrencyPolicy: Replace`, so many runs may begin without one that finishes.
const REPLACED_MAX: usize = 3;

struct Runs {
    schedule: Schedule,
    zone: TimeZone,
    /// The name and the start of the oldest Job that runs.
    oldest: Option<(String, Timestamp)>,
    /// In seconds, of the successful Jobs that are kept.
    longest: Option<i64>,
    /// The start of the newest Job that has finished.
    last_finished: Option<Timestamp>,
}

impl Runs {
    fn of(view: &View, object: &Object, cron_job: &CronJob) -> Option<Runs> {
        let zone = cron_job.spec.time_zone.as_deref().map_or(Ok(time::UTC), time::zone).ok()?;
        let schedule = Schedule::parse_stored(&cron_job.spec.schedule).ok()?;
        let mut runs = Runs { schedule, zone, oldest: None, longest: None, last_finished: None };
        let jobs = view.dependents(&object.meta.uid).filter(|it| it.key.resource == JOBS && !it.meta.is_terminating());
        for object in jobs {
            let Ok(job) = object.decoded::<Job>() else { continue };
            let status = job.status.unwrap_or_default();
            let Some(start) = status.start_time.map(|at| at.0).or(object.meta.creation_timestamp) else { continue };
            let holds =
                |type_: &str| status.conditions.iter().flatten().any(|it| it.type_ == type_ && it.status == "True");
            if holds("Complete") || holds("Failed") {
                runs.last_finished = runs.last_finished.max(Some(start));
                runs.longest =
                    runs.longest.max(status.completion_time.map(|end| end.0.duration_since(start).as_secs()));
            } else if runs.oldest.as_ref().is_none_or(|(_, oldest)| start < *oldest) {
                runs.oldest = Some((object.key.name().to_owned(), start));
            }
        }
        Some(runs)
    }

    /// The `n`th time of the schedule after `since`.
    fn due(&self, since: Timestamp, n: usize) -> Option<Timestamp> {
        (0..n).try_fold(since, |at, _| self.schedule.next(at, &self.zone))
    }

    /// Why a Job that began at `start` has run for too long.
    fn overrun(&self, start: Timestamp, now: Timestamp) -> Option<String> {
        let seconds = now.duration_since(start).as_secs();
        let has_passed =
            |n: usize, more: i64| self.due(start, n).is_some_and(|due| now.duration_since(due).as_secs() >= more);
        match self.longest {
            // Some work always takes longer than its period.
            Some(longest) if seconds < 2 * longest => None,
            _ if has_passed(2, 0) || has_passed(1, OVERLAP_MAX) => Some("past the time of the next run".to_owned()),
            Some(longest) if seconds >= RUN_SECONDS.max(SLOWDOWN_MAX * longest) => {
                Some(format!("while earlier runs took at most {longest} s"))
            }
            _ => None,
        }
    }
}

/// When anything but its status was last written. A decoded object has no `managedFields`.
fn last_change(object: &Object) -> Option<Timestamp> {
    let value = object.to_value();
    let writes = list_at(&value, "metadata.managedFields").iter().filter(|it| text_at(it, "subresource").is_empty());
    let times = writes.filter_map(|write| text_at(write, "time").parse::<Timestamp>().ok());
    times.chain(object.meta.creation_timestamp).max()
}

/// It quotes the names of the CronJob's Jobs.
pub fn cron_job_lateness(view: &View, object: &Object, now: Timestamp) -> Option<Finding> {
    let cron_job =
        object.decoded::<CronJob>().ok().filter(|it| it.spec.suspend != Some(true) && !view.is_rehearsal())?;
    let runs = Runs::of(view, object, &cron_job)?;
    let (status, namespace) = (cron_job.status.clone().unwrap_or_default(), object.key.namespace());
    let policy = cron_job.spec.concurrency_policy.as_deref().unwrap_or_default();
    // Before its last change it may have been suspended, or have had another schedule. A restore skips earlier runs.
    let changed = last_change(object).max(view.restored_at().filter(|at| !time::is_future(*at, now)))?;
    if let Some((job, start)) = &runs.oldest {
        let read_log = format!("read its log with `copepod logs job/{job} -n {namespace}`");
        if let Some(why) = runs.overrun(*start, now) {
            let effect = if policy == "Forbid" { "; no other run starts meanwhile" } else { "" };
            let message = format!("job {job} has been running since {}, {why}{effect}", rfc3339(*start));
            let cure = format!("{read_log}, and end it with `copepod delete job/{job} -n {namespace}`");
            return Some(Finding::new(Cause::JobStuck, object, message).cure(cure));
        }
        let finished = [runs.last_finished, status.last_successful_time.map(|at| at.0)].into_iter().flatten();
        let since = finished.fold(changed, Timestamp::max);
        if policy == "Replace" && runs.due(since, REPLACED_MAX).is_some_and(|due| due <= *start) {
            let message = format!("no run has finished since {}: each is replaced by the next", rfc3339(since));
            return Some(Finding::new(Cause::JobStuck, object, message).cure(read_log));
        }
        // Its run is late because the last one takes its time.
        if policy == "Forbid" {
            return None;
        }
    }
    let since = status.last_schedule_time.map_or(changed, |last| last.0.max(changed));
    let due = runs.due(since, 1).filter(|due| now.duration_since(*due).as_secs() >= START_DELAY_MAX)?;
    let cure =
        format!("`copepod describe cronjob/{} -n {namespace}` shows whether its Job was refused", object.key.name());
    Some(Finding::new(Cause::RunMissed, object, format!("the run of {} was not started", rfc3339(due))).cure(cure))
}
