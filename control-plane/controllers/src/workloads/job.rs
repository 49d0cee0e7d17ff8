//! Runs pods until enough of them have succeeded.

mod indexes;
mod outcome;
mod pod_counts;
mod policy;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use copepod_api::{
    Backoff, DeleteOptions, Key, Object, PartialObject, Plan, Request, RequestAction, Status, Timestamp, TypedObject,
    TypedResource, User,
    json::{field_mut, set_field},
    k8s_openapi::{
        self,
        api::{
            batch::v1::{Job, JobSpec, JobStatus, UncountedTerminatedPods},
            core::v1::Pod,
        },
        apimachinery::pkg::apis::meta::v1::Time,
    },
    log_search::{CRON_JOB_ANNOTATION, cron_job_of},
    request::DeletionPropagation,
    resource,
    selector::LabelSelector,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use crate::{
    Controller,
    controller_refs::{self, ClaimedObjects},
    requests, time,
    workloads::{pod_creation, pod_moves, replica_failure, replicas},
};
use outcome::JobOutcome;
use pod_counts::{JobPodCounts, completions, is_indexed};

pub const CONTROLLER: Controller = Controller { name: "job-controller", wakes, all, reconcile, refused };

/// The finalizer that holds a pod until it is counted.
const TRACKING: &str = "batch.kubernetes.io/job-tracking";
const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
const FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";

/// The name of this controller in `spec.managedBy`: another one may run a job (KEP-4368).
const OWN_NAME: &str = "kubernetes.io/job-controller";

/// How many pods one plan deletes or releases.
const BURST: usize = 500;

/// After a pod has failed, as in Kubernetes.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));

fn all(view: &View) -> Vec<Key> {
    let jobs = view.objects(&Job::resource(), None).map(|job| job.key.clone());
    let strays = view.objects(&resource::PODS, None).filter(|pod| is_orphan(view, pod)).map(|pod| pod.key.clone());
    jobs.chain(strays).collect()
}

fn job_of(pod: &Object) -> Option<Key> {
    let owner = pod.meta.controller().filter(|owner| owner.kind == <Job as k8s_openapi::Resource>::KIND)?;
    Some(Key::new(Job::resource(), pod.key.name.namespace.clone(), owner.name.as_str()))
}

fn is_held(finalizers: &[String]) -> bool {
    finalizers.iter().any(|finalizer| finalizer == TRACKING)
}

/// Whether the pod is held for a job that is gone or has released it, so that nothing will count it. Such a pod is
/// reconciled by its own key.
fn is_orphan(view: &View, pod: &Object) -> bool {
    if !is_held(pod.meta.finalizers()) {
        return false;
    }
    let Some(job) = job_of(pod) else { return pod.meta.controller().is_none() };
    let owner = pod.meta.controller().map(|owner| &owner.uid);
    view.object(&job).is_none_or(|job| Some(&job.meta.uid) != owner)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == Job::resource() {
        return match event.kind {
            WatchEventKind::Deleted => {
                let pods = view.dependents(&event.object.meta.uid).filter(|it| it.key.resource == resource::PODS);
                pods.map(|pod| pod.key.clone()).collect()
            }
            WatchEventKind::Added | WatchEventKind::Modified => vec![key.clone()],
        };
    }
    if key.resource != resource::PODS {
        return Vec::new();
    }
    let mut woken: Vec<Key> = is_orphan(view, &event.object).then(|| key.clone()).into_iter().collect();
    for pod in [Some(&event.object), event.previous.as_ref()].into_iter().flatten() {
        woken.extend(job_of(pod));
        if pod.meta.controller().is_none() {
            // Without a controller: every job that selects it may adopt it.
            woken.extend(controller_refs::may_select::<Job>(view, pod, selector));
        }
    }
    woken.sort();
    woken.dedup();
    woken
}

fn selector(job: &Job) -> Option<LabelSelector> {
    LabelSelector::from_typed(job.spec.as_ref()?.selector.as_ref()?).ok()
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    reconcile_job(view, key, None, now)
}

/// Records why pods cannot be created, and does the rest of what there is to do.
fn refused(view: &View, key: &Key, why: &Status, now: Timestamp) -> Plan {
    reconcile_job(view, key, Some(why), now)
}

/// `refusal`: why the pods of this very plan must not be created.
fn reconcile_job(view: &View, key: &Key, refusal: Option<&Status>, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let user = User::system("system:controller:job-controller");
    let mut plan = Plan::nothing();
    if key.resource == resource::PODS {
        plan.requests.extend(
            view.object(key).filter(|pod| is_orphan(view, pod)).map(|pod| remove_tracking_finalizer(&user, pod)),
        );
        return plan;
    }
    let Some(job) = view.get::<Job>(key.namespace(), key.name()) else { return plan };
    let Some(spec) = job.spec.as_ref().filter(|spec| spec.managed_by.as_deref().unwrap_or(OWN_NAME) == OWN_NAME) else {
        return plan;
    };
    let Some(selector) = selector(&job) else { return plan };
    let claims = ClaimedObjects::of::<Pod, Job>(view, &job, &selector);
    let status = job.status.clone().unwrap_or_default();
    let is_open = requests::is_namespace_active(view, key.namespace());
    if job.meta().is_terminating() || is_finished(&status) || !is_open {
        let held = claims.own.iter().filter(|pod| is_held(pod.meta.finalizers()));
        plan.requests.extend(held.take(BURST).map(|pod| remove_tracking_finalizer(&user, pod)));
        if !job.meta().is_terminating() && is_open {
            delete_after_ttl(&mut plan, &user, &job, spec, &status, now);
        }
        return plan;
    }
    plan.requests.extend(claims.adopt_and_release(&user, &job));
    work(&mut plan, &JobContext { view, user: &user, job: &job, spec, now, refusal }, &claims, status);
    plan
}

pub(crate) fn is_finished(status: &JobStatus) -> bool {
    ["Complete", "Failed"].iter().any(|type_| outcome::condition(status, type_).is_some())
}

fn remove_tracking_finalizer(user: &User, pod: &Object) -> Request {
    let rest: Vec<&String> = pod.meta.finalizers().iter().filter(|finalizer| *finalizer != TRACKING).collect();
    requests::patch(user, pod, json!({"metadata": {"finalizers": rest}}))
}

/// Deletes a finished job after the time that its spec states (KEP-592).
fn delete_after_ttl(
    plan: &mut Plan,
    user: &User,
    job: &TypedObject<Job>,
    spec: &JobSpec,
    status: &JobStatus,
    now: Timestamp,
) {
    let end = ["Complete", "Failed"].iter().find_map(|type_| outcome::condition(status, type_));
    let end = end.and_then(|condition| time::timestamp(&condition.last_transition_time));
    let Some((end, seconds)) = end.zip(spec.ttl_seconds_after_finished) else { return };
    let due = time::after(end, seconds.into());
    if due <= now {
        let options = DeleteOptions { propagation: Some(DeletionPropagation::Foreground), ..DeleteOptions::default() };
        plan.push(requests::delete(user, job.object(), options));
    } else {
        plan.requeue_at(due);
    }
}

/// What decisions about a job are based on.
struct JobContext<'a> {
    view: &'a View,
    user: &'a User,
    job: &'a TypedObject<Job>,
    spec: &'a JobSpec,
    now: Timestamp,
    refusal: Option<&'a Status>,
}

impl JobContext<'_> {
    fn record_event(&self, plan: &mut Plan, kind: &str, reason: &str, message: String) {
        requests::record_event(
            plan,
            self.view,
            self.user,
            self.job.object(),
            requests::ControllerEvent { kind, reason, message },
            self.now,
        );
    }
}

/// The typed form stays in memory with the pod, so a large one is decoded without its spec, which nothing here reads.
fn decode_pod(pod: &Arc<Object>) -> Option<TypedObject<Pod>> {
    let partial = pod.is_large().then(|| PartialObject::of(pod, &[])).flatten();
    let partial = partial.and_then(|partial| pod.with_value(partial.value()).ok());
    TypedObject::new(partial.map_or_else(|| pod.clone(), Arc::new)).ok()
}

fn work(plan: &mut Plan, work: &JobContext<'_>, claims: &ClaimedObjects, mut status: JobStatus) {
    let own: Vec<TypedObject<Pod>> = claims.own.iter().filter_map(decode_pod).collect();
    let mut tally = JobPodCounts::of(work.job, work.spec, &own);
    let is_suspended = work.spec.suspend == Some(true);
    suspend(plan, work, &mut status, is_suspended);
    let verdict = JobOutcome::of(work.spec, &status, &tally, work.now);
    if let Some(verdict) = &verdict {
        tally.close(work.spec, verdict.is_success);
    }
    plan.requests.extend(tally.newly_finished.iter().map(|pod| remove_tracking_finalizer(work.user, pod.object())));

    let mut gone = 0;
    let mut made = 0;
    let mut is_short = false;
    if verdict.is_some() || is_suspended {
        if verdict.is_none() {
            untrack(plan, work, &tally.active);
        }
        gone = delete(plan, work, &tally.active);
    } else {
        let wanted = wanted(work.spec, &tally);
        let surplus = tally.active.len().saturating_sub(wanted);
        if surplus > 0 {
            untrack(plan, work, &tally.active[wanted..]);
            gone = delete(plan, work, &tally.active[wanted..]);
        } else {
            made = if work.refusal.is_none() { create(plan, work, &tally, wanted) } else { 0 };
            is_short = tally.active.len() + made < wanted;
        }
        plan.requeue_at(outcome::deadline(work.spec, &status));
    }
    let active = tally.active.len() - gone + made;
    if let Some(verdict) = &verdict {
        outcome::set(&mut status, verdict.interim_condition(), true, &verdict.reason, &verdict.message, work.now);
        if active == 0 && gone == 0 && tally.terminating == 0 {
            outcome::set(&mut status, verdict.last(), true, &verdict.reason, &verdict.message, work.now);
            match verdict.is_success {
                true => {
                    status.completion_time = Some(Time(work.now));
                    work.record_event(plan, "Normal", "Completed", "Job completed".to_owned());
                }
                false => work.record_event(plan, "Warning", &verdict.reason, verdict.message.clone()),
            }
        } else {
            plan.because(match active + gone + tally.terminating {
                1 => "1 pod is terminating".to_owned(),
                n => format!("{n} pods are terminating"),
            });
        }
    }
    report(&mut status, work.spec, &tally, active, gone);
    update_replica_failure(plan, work, &mut status, is_short);
    if work.job.status.as_ref() != Some(&status) {
        plan.push(requests::update_status(work.user, work.job, &status));
    }
}

/// Keeps the condition that pods are refused, like that of other sets, until there are enough pods.
fn update_replica_failure(plan: &mut Plan, work: &JobContext<'_>, status: &mut JobStatus, is_short: bool) {
    let known = status.conditions.iter().flatten().filter_map(|condition| serde_json::to_value(condition).ok());
    let mut conditions: Vec<Value> = known.collect();
    if let Some(why) = work.refusal.filter(|_| is_short) {
        let words = replica_failure::refusal_message(why);
        conditions = replica_failure::with_failure(conditions, &words, work.now);
        let message = format!("Error creating: {words}");
        replica_failure::record_failure(plan, work.view, work.user, work.job.object(), (message, why), work.now);
    } else if !is_short {
        conditions.retain(|condition| !replica_failure::is_failure(condition));
    }
    replica_failure::explain(plan, &conditions);
    status.conditions = replicas::conditions(conditions);
}

fn suspend(plan: &mut Plan, work: &JobContext<'_>, status: &mut JobStatus, is_suspended: bool) {
    let was_suspended = outcome::condition(status, "Suspended").is_some();
    if is_suspended {
        status.start_time = None;
        if !was_suspended {
            outcome::set(status, "Suspended", true, "JobSuspended", "Job suspended", work.now);
            work.record_event(plan, "Normal", "Suspended", "Job suspended".to_owned());
        }
        return;
    }
    if was_suspended {
        outcome::set(status, "Suspended", false, "JobResumed", "Job resumed", work.now);
        work.record_event(plan, "Normal", "Resumed", "Job resumed".to_owned());
    }
    status.start_time.get_or_insert(Time(work.now));
}

fn report(status: &mut JobStatus, spec: &JobSpec, tally: &JobPodCounts<'_>, active: usize, gone: usize) {
    let number = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
    let some = |count: i32| (count > 0).then_some(count);
    status.active = some(number(active));
    status.ready = Some(number(tally.ready));
    status.terminating = Some(number(tally.terminating + gone));
    status.succeeded = some(tally.succeeded);
    status.failed = some(tally.failed);
    // Upstream lists pods here between counting them and removing their finalizers. Here both happen at once.
    status.uncounted_terminated_pods = Some(UncountedTerminatedPods::default());
    if is_indexed(spec) {
        let told = tally.completed_indexes.to_string();
        status.completed_indexes = (!told.is_empty()).then_some(told);
        let per_index = spec.backoff_limit_per_index.is_some();
        status.failed_indexes = per_index.then(|| tally.failed_indexes.to_string());
    }
}

/// How many pods are to run now.
fn wanted(spec: &JobSpec, tally: &JobPodCounts<'_>) -> usize {
    let number = |count: i32| usize::try_from(count).unwrap_or(0);
    let parallelism = number(spec.parallelism.unwrap_or(1));
    match spec.completions {
        Some(completions) => {
            let failed = if is_indexed(spec) { tally.failed_indexes.count() } else { 0 };
            parallelism.min(number(completions.saturating_sub(tally.succeeded)).saturating_sub(failed))
        }
        // A success means that the work queue is empty. Each remaining pod has an item that no other pod will take.
        None if tally.succeeded > 0 => tally.active.len(),
        None => parallelism,
    }
}

/// Pods that the controller deletes without need count neither as failed nor as succeeded.
fn untrack(plan: &mut Plan, work: &JobContext<'_>, pods: &[&TypedObject<Pod>]) {
    let held = pods.iter().take(BURST).filter(|pod| is_held(pod.meta().finalizers()));
    plan.requests.extend(held.map(|pod| remove_tracking_finalizer(work.user, pod.object())));
}

fn delete(plan: &mut Plan, work: &JobContext<'_>, pods: &[&TypedObject<Pod>]) -> usize {
    let pods = &pods[..pods.len().min(BURST)];
    if pods.is_empty() {
        return 0;
    }
    let names: Vec<String> = pods.iter().map(|pod| pod.key().name().to_owned()).collect();
    plan.requests.extend(pods.iter().map(|pod| requests::delete(work.user, pod.object(), DeleteOptions::default())));
    work.record_event(plan, "Normal", "SuccessfulDelete", pod_creation::event_message("Deleted", &names));
    pods.len()
}

/// Creates missing pods, after a pause if the last ones have failed.
fn create(plan: &mut Plan, work: &JobContext<'_>, tally: &JobPodCounts<'_>, wanted: usize) -> usize {
    let waits = work.spec.pod_replacement_policy.as_deref() == Some("Failed");
    let in_place = tally.active.len() + if waits { tally.terminating } else { 0 };
    // A plan is committed whole or not at all. If pods were refused before, they are created one by one, as many as
    // still fit.
    let job = work.job.object();
    let burst = if replica_failure::is_refused(job) { 1 } else { pod_creation::burst(job.size()) };
    let missing = wanted.saturating_sub(in_place).min(burst);
    if missing == 0 {
        return 0;
    }
    if work.view.dependents(work.job.uid()).any(|pod| pod_moves::delays_replacement(work.view, pod)) {
        plan.because(pod_moves::DELAY_REASON);
        return 0;
    }
    // If failures are counted for each index, each index also has pauses of its own.
    let last_failure =
        tally.last_failure.filter(|_| tally.consecutive_failures > 0 && work.spec.backoff_limit_per_index.is_none());
    if let Some(last) = last_failure.filter(|last| !time::is_future(*last, work.now)) {
        let due = backoff_end(tally.consecutive_failures, last);
        if due > work.now {
            plan.requeue_at(due);
            let pods = if tally.consecutive_failures == 1 { "pod has" } else { "pods have" };
            plan.because(format!("{} {pods} failed; backing off before creating more", tally.consecutive_failures));
            return 0;
        }
    }
    let template = &work.job.object().value()["spec"]["template"];
    let mut base = pod_creation::pod_from_template(work.job, template);
    set_field(&mut base, ["metadata", "finalizers"], json!([TRACKING]));
    if let Some(owner) = work.job.meta().controller()
        && owner.kind == "CronJob"
        && cron_job_of(work.job.key().name()) != Some(owner.name.as_str())
    {
        set_field(&mut base, ["metadata", "annotations", CRON_JOB_ANNOTATION], json!(owner.name));
    }

    let pods: Vec<(String, Value)> = match is_indexed(work.spec) {
        true => indexed_pods(plan, work, tally, &base, missing),
        false => {
            let names = pod_creation::names(work.view, work.job, work.job.key().name());
            names.take(missing).map(|name| (name, base.clone())).collect()
        }
    };
    let names: Vec<String> = pods.iter().map(|(name, _)| name.clone()).collect();
    for (name, mut object) in pods {
        set_field(&mut object, ["metadata", "name"], json!(name));
        let namespace = work.job.key().namespace();
        plan.push(Request::of::<Pod>(work.user, namespace, &name, "", RequestAction::Create { object }));
    }
    if !names.is_empty() {
        work.record_event(plan, "Normal", "SuccessfulCreate", pod_creation::event_message("Created", &names));
    }
    names.len()
}

/// When the next pod may be created after so many failures, the last of them at `last`.
fn backoff_end(n_failures: i32, last: Timestamp) -> Timestamp {
    last.checked_add(BACKOFF.delay(u32::try_from(n_failures).unwrap_or(0))).unwrap_or(Timestamp::MAX)
}

/// The lowest of the `free` indexes, without those that wait after a failure of their own.
fn due(
    plan: &mut Plan,
    work: &JobContext<'_>,
    tally: &JobPodCounts<'_>,
    free: impl Iterator<Item = u32>,
    n: usize,
) -> Vec<u32> {
    let has_pauses = work.spec.backoff_limit_per_index.is_some();
    let mut n_waiting = 0;
    let is_due = |index: &u32| {
        let ends = tally.index_ends.get(index).filter(|(_, last)| has_pauses && !time::is_future(*last, work.now));
        let wait = ends.map(|(n, last)| backoff_end(*n, *last)).filter(|due| *due > work.now);
        plan.requeue_at(wait);
        n_waiting += usize::from(wait.is_some());
        wait.is_none()
    };
    let due = free.filter(is_due).take(n).collect();
    if n_waiting > 0 {
        let indexes = if n_waiting == 1 { "index has" } else { "indexes have" };
        plan.because(format!("{n_waiting} {indexes} failed; backing off before retrying"));
    }
    due
}

/// Pods for the lowest indexes that have none, each with its index.
fn indexed_pods(
    plan: &mut Plan,
    work: &JobContext<'_>,
    tally: &JobPodCounts<'_>,
    base: &Value,
    missing: usize,
) -> Vec<(String, Value)> {
    let job = work.job.key().name();
    let done: indexes::CompletionIndexes =
        tally.completed_indexes.ranges().chain(tally.failed_indexes.ranges()).collect();
    let free = done.gaps(0..completions(work.spec)).flatten().filter(|index| !tally.occupied_indexes.contains(index));
    due(plan, work, tally, free, missing)
        .into_iter()
        .filter_map(|index| {
            let mut object = base.clone();
            for field in ["annotations", "labels"] {
                set_field(&mut object, ["metadata", field, COMPLETION_INDEX], json!(index.to_string()));
            }
            if work.spec.backoff_limit_per_index.is_some() {
                let failures = tally.index_failures.get(&index).copied().unwrap_or(0);
                set_field(&mut object, ["metadata", "annotations", FAILURE_COUNT], json!(failures.to_string()));
            }
            if object["spec"]["hostname"].is_null() {
                set_field(&mut object, ["spec", "hostname"], json!(format!("{job}-{index}")));
            }
            for list in ["initContainers", "containers"] {
                for container in
                    field_mut(&mut object, ["spec", list]).and_then(Value::as_array_mut).into_iter().flatten()
                {
                    add_index_variable(container);
                }
            }
            let name = pod_creation::names(work.view, work.job, &format!("{job}-{index}")).next()?;
            Some((name, object))
        })
        .collect()
}

fn add_index_variable(container: &mut Value) {
    const NAME: &str = "JOB_COMPLETION_INDEX";
    let known = container["env"].as_array().into_iter().flatten().any(|variable| variable["name"] == NAME);
    if known {
        return;
    }
    let path = format!("metadata.annotations['{COMPLETION_INDEX}']");
    let variable = json!({"name": NAME, "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": path}}});
    match container.get_mut("env").and_then(Value::as_array_mut) {
        Some(variables) => variables.push(variable),
        None => set_field(container, ["env"], json!([variable])),
    }
}
