//! Creates Jobs at the times of a schedule.

use std::cmp::Reverse;

use copepod_api::{
    DeleteOptions, Key, Plan, Request, RequestAction, Timestamp, TypedObject, TypedResource, User,
    json::set_field,
    k8s_openapi::{
        api::{
            batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job},
            core::v1::ObjectReference,
        },
        apimachinery::pkg::apis::meta::v1::Time,
    },
    request::DeletionPropagation,
    time::{self as api_time, cron::Schedule},
};
use copepod_store::{View, WatchEvent};
use serde_json::{Value, json};

use crate::{Controller, controller_refs, requests, time, workloads::replica_failure};

pub const CONTROLLER: Controller = Controller {
    name: "cronjob-controller",
    wakes,
    all: |view| view.keys(&CronJob::resource()),
    reconcile,
    refused: |view, key, why, now| replica_failure::report_refusal(view, USER, key, why, now),
};

const USER: &str = "system:controller:cronjob-controller";

/// The annotation that says when a job was due (KEP-3850).
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// Where the last time of a schedule is in the future, a time that has passed still counts for so many seconds. That is
/// enough for an election, and too short to repeat a run from before the clock was wrong.
const RESUME_SECONDS: i64 = 60;

fn wakes(_: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == CronJob::resource() {
        return vec![key.clone()];
    }
    let owner =
        event.object.meta.controller().filter(|owner| key.resource == Job::resource() && owner.kind == "CronJob");
    let cron = owner.map(|owner| Key::new(CronJob::resource(), key.name.namespace.clone(), owner.name.as_str()));
    cron.into_iter().collect()
}

/// Whether a job has succeeded, and when it ended; `None` while it runs.
fn job_result(job: &Job) -> Option<(bool, Option<Timestamp>)> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    let holds = |type_: &str| conditions.iter().any(|own| own.type_ == type_ && own.status == "True");
    let at = job.status.as_ref().and_then(|status| time::timestamp(&status.completion_time));
    match (holds("Complete"), holds("Failed")) {
        (true, _) => Some((true, at)),
        (_, true) => Some((false, at)),
        _ => None,
    }
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let mut plan = Plan::nothing();
    let cron = view.get::<CronJob>(key.namespace(), key.name()).filter(|cron| !cron.meta().is_terminating());
    let Some(cron) = cron.filter(|_| requests::is_namespace_active(view, key.namespace())) else { return plan };
    let spec = &cron.spec;
    let user = User::system(USER);
    let jobs =
        view.dependents_of::<Job>(cron.uid()).filter(|job| controller_refs::is_controlled_by(job.meta(), cron.uid()));
    let jobs: Vec<TypedObject<Job>> = jobs.collect();
    let (active, ended): (Vec<&TypedObject<Job>>, Vec<&TypedObject<Job>>) =
        jobs.iter().partition(|job| job_result(job).is_none());
    clean_up_finished_jobs(&mut plan, &user, spec, &ended, now);

    let mut status = cron.status.clone().unwrap_or_default();
    let is_past = |at: &Timestamp| !time::is_future(*at, now);
    let successes = ended.iter().filter_map(|job| job_result(job).filter(|(well, _)| *well)?.1);
    let known = time::timestamp(&status.last_successful_time).filter(is_past);
    if let Some(at) = successes.filter(is_past).max().filter(|at| known < Some(*at)) {
        status.last_successful_time = Some(Time(at));
    }
    let is_told =
        |job: &TypedObject<Job>| status.active.iter().flatten().any(|known| known.uid.as_deref() == Some(job.uid()));
    for job in ended.iter().filter(|job| is_told(job)) {
        let condition = if job_result(job).is_some_and(|(well, _)| well) { "Complete" } else { "Failed" };
        let message = format!("Saw completed job: {}, condition: {condition}", job.key().name());
        let news = requests::ControllerEvent { kind: "Normal", reason: "SawCompletedJob", message };
        requests::record_event(&mut plan, view, &user, cron.object(), news, now);
    }
    for missing in status.active.iter().flatten().filter_map(|job| missing(view, key, job)) {
        let news = requests::ControllerEvent {
            kind: "Normal",
            reason: "MissingJob",
            message: format!("Active job went missing: {missing}"),
        };
        requests::record_event(&mut plan, view, &user, cron.object(), news, now);
    }
    let mut running: Vec<&TypedObject<Job>> =
        active.iter().copied().filter(|job| !job.meta().is_terminating()).collect();
    if spec.suspend != Some(true) && !view.is_rehearsal() && view.preview(key.namespace()).is_none() {
        start_due_job(
            &mut plan,
            &CronJobContext { view, user: &user, cron: &cron, spec, now },
            &mut running,
            &mut status,
        );
    }
    let references: Vec<ObjectReference> = running.iter().map(|job| reference(job)).collect();
    status.active = (!references.is_empty()).then_some(references);
    if cron.status.clone().unwrap_or_default() != status {
        plan.push(requests::update_status(&user, &cron, &status));
    }
    plan
}

/// The name of a job that the status lists as active, but that somebody else has deleted.
fn missing<'a>(view: &View, cron: &Key, job: &'a ObjectReference) -> Option<&'a str> {
    let name = job.name.as_deref()?;
    let found = view.object(&Key::new(Job::resource(), cron.namespace(), name));
    let is_there = found.is_some_and(|found| Some(&found.meta.uid) == job.uid.as_ref() && !found.meta.is_terminating());
    (!is_there).then_some(name)
}

struct CronJobContext<'a> {
    view: &'a View,
    user: &'a User,
    cron: &'a TypedObject<CronJob>,
    spec: &'a CronJobSpec,
    now: Timestamp,
}

impl CronJobContext<'_> {
    fn record_event(&self, plan: &mut Plan, kind: &str, reason: &str, message: String) {
        let news = requests::ControllerEvent { kind, reason, message };
        requests::record_event(plan, self.view, self.user, self.cron.object(), news, self.now);
    }
}

/// Creates the job that is due. Of several times that were missed, only the last one counts.
fn start_due_job(
    plan: &mut Plan,
    context: &CronJobContext<'_>,
    running: &mut Vec<&TypedObject<Job>>,
    status: &mut CronJobStatus,
) {
    let zone = match context.spec.time_zone.as_deref().map(api_time::zone) {
        Some(Err(error)) => {
            context.record_event(plan, "Warning", "UnknownTimeZone", format!("invalid timeZone: {error}"));
            return;
        }
        Some(Ok(zone)) => zone,
        None => api_time::UTC,
    };
    let schedule = match Schedule::parse_stored(&context.spec.schedule) {
        Ok(schedule) => schedule,
        Err(error) => {
            context.record_event(plan, "Warning", "UnparseableSchedule", format!("unparseable schedule: {error}"));
            return;
        }
    };
    plan.requeue_at(schedule.next(context.now, &zone));
    let born = context.cron.meta().creation_timestamp.unwrap_or(context.now);
    let mut since = time::timestamp(&status.last_schedule_time).unwrap_or(born);
    if time::is_future(since, context.now) {
        since = time::after(context.now, -RESUME_SECONDS);
    }
    // Runs between a backup and its restore only look missed: the original cluster may have done them.
    if let Some(restored) = context.view.restored_at().filter(|at| !time::is_future(*at, context.now)) {
        since = since.max(restored);
    }
    if let Some(seconds) = context.spec.starting_deadline_seconds {
        since = since.max(time::after(context.now, seconds.saturating_neg()));
    }
    let Some(at) = schedule.last(since, context.now, &zone) else { return };
    let name = format!("{}-{}", context.cron.key().name(), at.as_second() / 60);
    match context.spec.concurrency_policy.as_deref() {
        Some("Forbid") if !running.is_empty() => {
            let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
            context.record_event(plan, "Normal", "JobAlreadyActive", message.to_owned());
            return;
        }
        Some("Replace") => {
            for job in running.extract_if(.., |job| job.key().name() != name) {
                let options =
                    DeleteOptions { propagation: Some(DeletionPropagation::Background), ..DeleteOptions::default() };
                plan.push(requests::delete(context.user, job.object(), options));
                context.record_event(plan, "Normal", "SuccessfulDelete", format!("Deleted job {}", job.key().name()));
            }
        }
        _ => {}
    }
    let namespace = context.cron.key().namespace();
    if context.view.object(&Key::new(Job::resource(), namespace, name.as_str())).is_none() {
        let object = job(context, &name, at, &zone);
        plan.push(Request::of::<Job>(context.user, namespace, &name, "", RequestAction::Create { object }));
        context.record_event(plan, "Normal", "SuccessfulCreate", format!("Created job {name}"));
    }
    status.last_schedule_time = Some(Time(at));
}

fn job(context: &CronJobContext<'_>, name: &str, at: Timestamp, zone: &api_time::TimeZone) -> Value {
    let template = &context.cron.object().value()["spec"]["jobTemplate"];
    let mut metadata = json!({
        "name": name, "namespace": context.cron.key().namespace(), "ownerReferences": [controller_refs::controller_ref(context.cron)],
    });
    for field in ["labels", "annotations"] {
        if template["metadata"][field].is_object() {
            set_field(&mut metadata, [field], template["metadata"][field].clone());
        }
    }
    set_field(&mut metadata, ["annotations", SCHEDULED], json!(api_time::rfc3339_at(at, zone)));
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": template["spec"]})
}

fn reference(job: &TypedObject<Job>) -> ObjectReference {
    ObjectReference {
        api_version: Some("batch/v1".to_owned()),
        kind: Some("Job".to_owned()),
        name: Some(job.key().name().to_owned()),
        namespace: Some(job.key().namespace().to_owned()),
        uid: Some(job.uid().to_owned()),
        resource_version: None,
        ..ObjectReference::default()
    }
}

/// Deletes the oldest of the finished jobs, beyond the limits for successful and failed ones.
fn clean_up_finished_jobs(
    plan: &mut Plan,
    user: &User,
    spec: &CronJobSpec,
    ended: &[&TypedObject<Job>],
    now: Timestamp,
) {
    let limits =
        [(true, spec.successful_jobs_history_limit.unwrap_or(3)), (false, spec.failed_jobs_history_limit.unwrap_or(1))];
    for (well, limit) in limits {
        let mut own: Vec<&&TypedObject<Job>> =
            ended.iter().filter(|job| job_result(job).is_some_and(|(ended, _)| ended == well)).collect();
        own.sort_by_key(|job| {
            let since = job.status.as_ref().and_then(|status| time::timestamp(&status.start_time));
            (Reverse(since.filter(|since| !time::is_future(*since, now))), job.key().name().to_owned())
        });
        for job in own.iter().skip(usize::try_from(limit).unwrap_or(0)).filter(|job| !job.meta().is_terminating()) {
            let options =
                DeleteOptions { propagation: Some(DeletionPropagation::Background), ..DeleteOptions::default() };
            plan.push(requests::delete(user, job.object(), options));
        }
    }
}

#[cfg(test)]
mod tests {
    use insta::assert_snapshot;
    use serde_json::{Value, json};

    use crate::fixture::ControllerFixture;

    const KEY: &str = "cronjobs.batch default/tick";

    fn world(more: Value) -> ControllerFixture {
        let mut world = ControllerFixture::read("node n1");
        let mut spec = json!({
            "schedule": "* * * * *", "concurrencyPolicy": "Allow", "successfulJobsHistoryLimit": 1,
            "jobTemplate": {"metadata": {"labels": {"of": "tick"}}, "spec": {"template": {"spec": {
                "restartPolicy": "Never", "containers": [{"name": "c", "image": "tick:1"}],
            }}}},
        });
        for (field, value) in more.as_object().into_iter().flatten() {
            spec[field] = value.clone();
        }
        world.create("batch", "cronjobs", "CronJob", "default", "tick", json!({"spec": spec}));
        world
    }

    fn look(world: &mut ControllerFixture) -> String {
        let plan = world.plan(&super::CONTROLLER, KEY);
        world.apply(&plan);
        world.print(&plan)
    }

    fn finish(world: &mut ControllerFixture, name: &str, type_: &str) {
        let now = copepod_api::time::rfc3339(world.now);
        world.edit(&format!("jobs.batch default/{name}"), |job| {
            let condition = json!({"type": type_, "status": "True"});
            job["status"] = json!({"startTime": now, "completionTime": now, "conditions": [condition]});
        });
    }

    #[test]
    fn no_run_from_before_a_restore_is_caught_up_and_a_rehearsal_starts_none() {
        for (annotations, starts_job) in [
            (json!({"copepod.io/restores": "20010909T014959.000Z-0000"}), true),
            (json!({"copepod.io/restores": "20010909T014959.000Z-0000 20010909T015001.000Z-0000"}), false),
            (json!({"copepod.io/restores": "20310909T015001.000Z-0000"}), true),
            (json!({"copepod.io/rehearsal": "true"}), false),
        ] {
            let mut world = world(Value::Null);
            let namespace = json!({"metadata": {"annotations": annotations}});
            world.create("", "namespaces", "Namespace", "", "kube-system", namespace);

            // The last run was due at 01:50:00.
            world.wait(210);
            assert_eq!(look(&mut world).contains("create job"), starts_job, "{annotations}");
        }
    }

    #[test]
    fn a_preview_starts_no_job_even_if_it_was_resumed() {
        let mut world = world(Value::Null);
        world.edit("namespaces default", |it| {
            it["metadata"]["labels"] = json!({copepod_api::previews::PARENT_LABEL: "staging"})
        });
        world.wait(210);
        assert!(!look(&mut world).contains("create job"));
    }

    #[test]
    fn a_job_is_made_when_it_is_due_and_only_the_last_of_those_missed() {
        let mut world = world(Value::Null);
        assert_snapshot!(look(&mut world), @"
            look again in 20s
        ");
        world.wait(200);
        assert_snapshot!(look(&mut world), @"
            create job tick-16666670
            event SuccessfulCreate: Created job tick-16666670
            status cronjob tick {conditions:null,lastScheduleTime:2001-09-09T01:50:00Z}
            look again in 60s
        ");
        assert_snapshot!(look(&mut world), @"
            status cronjob tick {active:[{apiVersion:batch/v1,kind:Job,name:tick-16666670,namespace:default,uid:u4}],conditions:null,lastScheduleTime:2001-09-09T01:50:00Z}
            look again in 60s
        ");
        finish(&mut world, "tick-16666670", "Complete");
        world.wait(60);
        assert_snapshot!(look(&mut world), @"
            event SawCompletedJob: Saw completed job: tick-16666670, condition: Complete
            create job tick-16666671
            event SuccessfulCreate: Created job tick-16666671
            status cronjob tick {conditions:null,lastScheduleTime:2001-09-09T01:51:00Z,lastSuccessfulTime:2001-09-09T01:50:00Z}
            look again in 60s
        ");
        finish(&mut world, "tick-16666671", "Complete");
        assert_snapshot!(look(&mut world), @"
            delete job tick-16666670 Background
            status cronjob tick {conditions:null,lastScheduleTime:2001-09-09T01:51:00Z,lastSuccessfulTime:2001-09-09T01:51:00Z}
            look again in 60s
        ");
    }

    #[test]
    fn what_still_runs_forbids_the_next_or_is_replaced() {
        let mut forbids = world(json!({"concurrencyPolicy": "Forbid"}));
        let mut replaces = world(json!({"concurrencyPolicy": "Replace"}));
        for world in [&mut forbids, &mut replaces] {
            world.wait(60);
            look(world);
            look(world);
            world.wait(60);
        }
        assert_snapshot!(look(&mut forbids), @"
            event JobAlreadyActive: Not starting job because prior execution is running and concurrency policy is Forbid
            look again in 20s
        ");
        assert_snapshot!(look(&mut replaces), @"
            delete job tick-16666667 Background
            event SuccessfulDelete: Deleted job tick-16666667
            create job tick-16666668
            event SuccessfulCreate: Created job tick-16666668
            status cronjob tick {conditions:null,lastScheduleTime:2001-09-09T01:48:00Z}
            look again in 20s
        ");
    }

    #[test]
    fn a_job_that_somebody_deletes_is_told_missing_once() {
        let mut world = world(Value::Null);
        world.wait(60);
        look(&mut world);
        look(&mut world);
        world.delete("jobs.batch default/tick-16666667");
        assert_snapshot!(look(&mut world), @"
            event MissingJob: Active job went missing: tick-16666667
            status cronjob tick {conditions:null,lastScheduleTime:2001-09-09T01:47:00Z}
            look again in 20s
        ");
        assert_eq!(look(&mut world), "look again in 20s");
    }

    #[test]
    fn what_is_suspended_or_too_late_is_not_started() {
        let mut world = world(json!({"suspend": true, "schedule": "0 * * * *", "startingDeadlineSeconds": 30}));
        world.wait(3600);
        assert_snapshot!(look(&mut world), @"");
        world.edit(KEY, |cron| cron["spec"]["suspend"] = json!(false));
        assert_snapshot!(look(&mut world), @"
            look again in 800s
        ");
    }

    #[test]
    fn a_schedule_goes_on_after_the_clock_was_ahead() {
        const MONTH: i64 = 30 * 24 * 3600;
        let mut world = world(json!({"schedule": "0 * * * *"}));
        world.wait(MONTH);
        assert!(look(&mut world).starts_with("create job tick-16709820"));
        finish(&mut world, "tick-16709820", "Complete");
        look(&mut world);
        world.wait(-MONTH);
        assert_snapshot!(look(&mut world), @"look again in 800s");
        world.wait(800);
        assert!(look(&mut world).starts_with("create job tick-16666680"));
        finish(&mut world, "tick-16666680", "Complete");
        let told = look(&mut world);
        assert!(told.contains("delete job tick-16709820"), "{told}");
        assert!(
            told.contains("lastScheduleTime:2001-09-09T02:00:00Z,lastSuccessfulTime:2001-09-09T02:00:00Z"),
            "{told}"
        );
    }

    #[test]
    fn a_cronjob_that_is_dated_in_the_future_runs() {
        let mut world = world(Value::Null);
        world.wait(-30 * 24 * 3600);
        assert!(look(&mut world).starts_with("create job"));
    }
}
