//! How a release stands that the release controller does not judge, by one look at its workloads.
//!
//! Only one that is seen to work may be offered as a way back.

use std::sync::Arc;

use copepod_api::{
    Object,
    compose::pod_template,
    k8s_openapi::api::{apps::v1::Deployment, core::v1::Pod},
    releases::{ReleasePhase, ReleasedObject},
    resource::{CONTROLLER_REVISIONS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, STATEFUL_SETS},
    rollouts::{
        REVISION,
        verdict::{PodDelay, RolloutFailure, RolloutOutlook, crashing_container},
    },
};
use copepod_store::View;

use crate::writes::job_outlook;

const REVISION_HASH: &str = "controller-revision-hash";

/// The phase and the message of a release with these members. `changed` is as `ReleaseStatus::changed` of the one before.
pub fn outcome(view: &View, namespace: &str, members: &[ReleasedObject], changed: &[String]) -> (ReleasePhase, String) {
    if let Some(missing) = changed.iter().find(|label| members.iter().all(|member| member.label() != **label)) {
        return (ReleasePhase::Failed, format!("{missing} was deleted or replaced"));
    }
    let problems = members.iter().filter_map(|member| {
        let label = member.label();
        let (phase, why) = problem(view, view.object(&member.key(namespace))?, changed.contains(&label))?;
        Some((phase, format!("{label}: {why}")))
    });
    problems.min_by_key(|(phase, _)| *phase != ReleasePhase::Failed).unwrap_or((ReleasePhase::Succeeded, String::new()))
}

/// One ready pod shows that a template works. The others may only lack a node.
fn problem(view: &View, workload: &Object, is_edited: bool) -> Option<(ReleasePhase, String)> {
    if let Some(failure) = rollout_failure(workload) {
        return Some((ReleasePhase::Failed, failure.message().to_owned()));
    }
    if workload.key.resource == CRON_JOBS && is_edited {
        return problem_of_cron_job(view, workload);
    }
    let pods = pods_of_present_template(view, workload)?;
    if pods.is_empty() && !is_edited || pods.iter().any(|pod| pod.facts().is_ready) {
        return None;
    }
    Some(match pods.iter().find_map(|pod| lasting_fault(pod)) {
        Some(fault) => (ReleasePhase::Failed, fault),
        None => (ReleasePhase::Superseded, "no pod was ready when the next release came".to_owned()),
    })
}

/// The newest Job of the present template that has ended decides.
fn problem_of_cron_job(view: &View, cron_job: &Object) -> Option<(ReleasePhase, String)> {
    let is_of_template = |job: &&Arc<Object>| {
        let is_own = job.key.resource == JOBS && job.key.namespace() == cron_job.key.namespace();
        is_own && pod_template(job.value())["spec"] == pod_template(cron_job.value())["spec"]
    };
    let jobs = view.dependents(&cron_job.meta.uid).filter(is_of_template);
    let ended = jobs.filter(|job| job_outlook(job).is_none_or(|outlook| outlook == RolloutOutlook::Hopeless));
    // Their names end with the scheduled time.
    match ended.max_by_key(|job| job.key.name()) {
        Some(job) => job_outlook(job).map(|_| (ReleasePhase::Failed, format!("its Job {} failed", job.key.name()))),
        None => Some((ReleasePhase::Superseded, "no Job had completed when the next release came".to_owned())),
    }
}

fn rollout_failure(workload: &Object) -> Option<RolloutFailure<'_>> {
    let deployment = (workload.key.resource == DEPLOYMENTS).then(|| workload.typed::<Deployment>().ok())??;
    RolloutFailure::of(deployment.status.as_ref()?)
}

fn lasting_fault(object: &Object) -> Option<String> {
    let (name, pod) = (object.key.name(), object.decoded::<Pod>().ok()?);
    match crashing_container(&pod) {
        Some(container) => Some(format!("container {container} of pod {name} keeps crashing")),
        None => PodDelay::of(&pod).filter(PodDelay::needs_a_change).map(|delay| format!("pod {name} {delay}")),
    }
}

/// Returns the pods of a workload's newest template, or `None` if the object keeps no pods running. A stuck rollout also
/// has ready pods of an earlier template.
pub fn pods_of_present_template<'a>(view: &'a View, workload: &Object) -> Option<Vec<&'a Arc<Object>>> {
    let owned = |owner: &Object, resource| -> Vec<&'a Arc<Object>> {
        let beside = view.dependents(&owner.meta.uid).filter(|it| it.key.namespace() == workload.key.namespace());
        beside.filter(|it| it.key.resource == resource && !it.meta.is_terminating()).collect()
    };
    let with_hash = |hash: Option<&str>| {
        owned(workload, PODS).into_iter().filter(|pod| pod.meta.labels.get(REVISION_HASH) == hash).collect()
    };
    Some(match &workload.key.resource {
        own if *own == DEPLOYMENTS => {
            let revision = workload.meta.annotations.get(REVISION);
            let sets = owned(workload, REPLICA_SETS);
            let present = sets.iter().find(|set| set.meta.annotations.get(REVISION) == revision);
            present.map(|set| owned(set, PODS)).unwrap_or_default()
        }
        own if *own == STATEFUL_SETS => with_hash(workload.value()["status"]["updateRevision"].as_str()),
        own if *own == DAEMON_SETS => {
            let revisions = owned(workload, CONTROLLER_REVISIONS);
            let newest = revisions.iter().max_by_key(|it| it.value()["revision"].as_i64());
            with_hash(newest.and_then(|it| it.meta.labels.get(REVISION_HASH)))
        }
        _ => return None,
    })
}
