//! Whether a job is finished. Its status says so in two steps: first that the outcome is decided, and when its last pod
//! is gone, that the job is over.

use copepod_api::{
    Timestamp,
    k8s_openapi::{
        api::batch::v1::{JobCondition, JobSpec, JobStatus},
        apimachinery::pkg::apis::meta::v1::Time,
    },
};

use super::{
    pod_counts::{JobPodCounts, completions, is_indexed},
    policy,
};
use crate::time;

/// The outcome that was decided for a job.
pub struct JobOutcome {
    pub is_success: bool,
    pub reason: String,
    pub message: String,
}

impl JobOutcome {
    fn failed(reason: &str, message: impl Into<String>) -> Option<JobOutcome> {
        Some(JobOutcome { is_success: false, reason: reason.to_owned(), message: message.into() })
    }

    /// The outcome in the status, or else the one that follows from the counts.
    pub fn of(spec: &JobSpec, status: &JobStatus, tally: &JobPodCounts<'_>, now: Timestamp) -> Option<JobOutcome> {
        let decided =
            [("FailureTarget", false), ("SuccessCriteriaMet", true)].into_iter().find_map(|(type_, is_success)| {
                let own = condition(status, type_)?;
                let said = |text: &Option<String>| text.clone().unwrap_or_default();
                Some(JobOutcome { is_success, reason: said(&own.reason), message: said(&own.message) })
            });
        decided.or_else(|| decide(spec, status, tally, now))
    }

    pub fn interim_condition(&self) -> &'static str {
        if self.is_success { "SuccessCriteriaMet" } else { "FailureTarget" }
    }

    pub fn last(&self) -> &'static str {
        if self.is_success { "Complete" } else { "Failed" }
    }
}

fn decide(spec: &JobSpec, status: &JobStatus, tally: &JobPodCounts<'_>, now: Timestamp) -> Option<JobOutcome> {
    if let Some(why) = &tally.verdict {
        return JobOutcome::failed("PodFailurePolicy", why);
    }
    let limit = spec.backoff_limit.unwrap_or(6);
    let restarts_in_place =
        spec.template.spec.as_ref().and_then(|pod| pod.restart_policy.as_deref()) == Some("OnFailure");
    let too_many = if limit == 0 { tally.restarts > 0 } else { tally.restarts >= limit };
    if tally.failed > limit || (restarts_in_place && too_many && tally.restarts > 0) {
        return JobOutcome::failed("BackoffLimitExceeded", "Job has reached the specified backoff limit");
    }
    if deadline(spec, status).is_some_and(|deadline| deadline <= now) {
        return JobOutcome::failed("DeadlineExceeded", "Job was active longer than specified deadline");
    }
    if is_indexed(spec) {
        let failed = tally.failed_indexes.count();
        if let Some(most) = spec.max_failed_indexes
            && failed > usize::try_from(most).unwrap_or(0)
        {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return JobOutcome::failed("MaxFailedIndexesExceeded", message);
        }
        let is_over = failed + tally.completed_indexes.count() >= completions(spec) as usize;
        if failed > 0 && is_over {
            return JobOutcome::failed("FailedIndexes", "Job has failed indexes");
        }
    }
    // Every rule that fails a job takes precedence over its success policy.
    if let Some(message) = policy::success_message(spec, &tally.completed_indexes) {
        return Some(JobOutcome { is_success: true, reason: "SuccessPolicy".to_owned(), message });
    }
    let is_done = match spec.completions {
        Some(completions) => tally.succeeded >= completions,
        // One pod that succeeds says that the work is done; the others are left to finish.
        None => tally.succeeded > 0 && tally.active.is_empty(),
    };
    is_done.then(|| JobOutcome {
        is_success: true,
        reason: "CompletionsReached".to_owned(),
        message: "Reached expected number of succeeded pods".to_owned(),
    })
}

/// When a running job fails because of its deadline.
pub fn deadline(spec: &JobSpec, status: &JobStatus) -> Option<Timestamp> {
    let since = time::timestamp(&status.start_time)?;
    Some(time::after(since, spec.active_deadline_seconds?))
}

/// The condition of a type, where it holds.
pub fn condition<'a>(status: &'a JobStatus, type_: &str) -> Option<&'a JobCondition> {
    let mut conditions = status.conditions.iter().flatten();
    conditions.find(|condition| condition.type_ == type_ && condition.status == "True")
}

/// Sets a condition. Its time changes only with its status or reason.
pub fn set(status: &mut JobStatus, type_: &str, holds: bool, reason: &str, message: &str, now: Timestamp) {
    let holds = if holds { "True" } else { "False" };
    let conditions = status.conditions.get_or_insert_default();
    let known = conditions.iter().position(|condition| condition.type_ == type_);
    if known
        .is_some_and(|place| conditions[place].status == holds && conditions[place].reason.as_deref() == Some(reason))
    {
        return;
    }
    let condition = JobCondition {
        type_: type_.to_owned(),
        status: holds.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    };
    match known {
        Some(place) => conditions[place] = condition,
        None => conditions.push(condition),
    }
}
