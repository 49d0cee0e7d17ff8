//! Decides which pods wait because of `depends_on`.
//!
//! `depends_on` orders a release: a new pod template starts only after the services that it depends on. It never holds
//! back a later pod of that template, or the outage of one service would keep others from being replaced or scaled.
//!
//! Pods cannot show that a template has started, because all of them may be gone when that matters. The record of the
//! release cannot either: not every apply has one, and a failed release may be live. So the workload gets an annotation
//! with the hash of the template. A Deployment copies its annotations to its current ReplicaSet, which keeps them when
//! the next template arrives. The previous release therefore stays live during a rollout, and a rollback is ordered again.

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{
    Object, PodPhase, Resource,
    compose::{self, COMPLETED, DEPENDS_ON, HEALTHY, PROJECT_LABEL, STARTED, STARTED_TEMPLATE, pod_template},
    json,
    k8s_openapi::api::apps::v1::Deployment,
    releases::MIGRATION,
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, STATEFUL_SETS},
    rollouts::verdict::{PodDelay, RolloutOutlook, WorkloadDelay},
    rollouts::workloads::{is_observed, pods_of_present_template},
    stops::STOPPED,
};
use copepod_releases::drift;
use copepod_store::View;

use super::{newest_job, of_service};
use crate::{controller_refs::controller_of, hash, pods, workloads::finished_tasks};

/// The kinds that run a service.
pub const WORKLOADS: [Resource; 5] = [DEPLOYMENTS, DAEMON_SETS, STATEFUL_SETS, CRON_JOBS, JOBS];

/// Returns what a gated pod waits for because of `depends_on`.
pub fn awaited_by(view: &View, pod: &Object) -> Vec<String> {
    if is_of_started_template(view, pod) {
        return Vec::new();
    }

    unmet(view, pod, pod.meta.annotations.get(DEPENDS_ON).unwrap_or_default())
}

/// Describes a service that has yet to start before a workload's new template can.
pub fn unstarted_dependency(view: &View, workload: &Object) -> Option<String> {
    let dependencies = pod_template(workload.value())["metadata"]["annotations"][DEPENDS_ON].as_str()?;
    let awaited = unmet(view, workload, dependencies).into_iter().next()?;

    // A pod that finds no node may need the port or the memory of the workload's old pod.
    (!has_started(workload) && !has_unschedulable_dependency(view, workload)).then_some(awaited)
}

/// Includes the dependencies of dependencies.
fn has_unschedulable_dependency(view: &View, workload: &Object) -> bool {
    let mut seen = BTreeSet::new();
    let mut dependents = vec![pod_template(workload.value())];

    while let Some(dependent) = dependents.pop() {
        for (service, _) in compose::dependencies(dependent).filter(|(service, _)| seen.insert(*service)) {
            for pod in pods_of_dependency(view, workload, service) {
                if pod.typed().is_ok_and(|pod| matches!(PodDelay::of(pod), Some(PodDelay::Unschedulable { .. }))) {
                    return true;
                }
                dependents.push(pod.value());
            }
        }
    }
    false
}

/// Returns the value that `STARTED_TEMPLATE` must be changed to, if the workload's template has newly started.
pub fn newly_started_template(view: &View, workload: &Object) -> Option<String> {
    // A migration runs before its release is live, so each of its pods waits.
    if workload.meta.annotations.contains_key(MIGRATION) {
        return None;
    }

    let dependencies = pod_template(workload.value())["metadata"]["annotations"][DEPENDS_ON].as_str()?;
    if has_started(workload) {
        return None;
    }

    // A template may run without the annotation: after an upgrade from 0.3.0, or a rollback to pods that never stopped.
    let is_running = current_pods(view, workload).iter().any(|pod| pod.node.is_some());
    if !is_running && !unmet(view, workload, dependencies).is_empty() {
        return None;
    }

    Some(template_hash(workload))
}

fn is_of_started_template(view: &View, pod: &Object) -> bool {
    let Some(owner) = controller_of(view, pod) else { return false };
    let cron_job = controller_of(view, owner).filter(|it| it.key.resource == CRON_JOBS);

    has_started(cron_job.unwrap_or(owner))
}

fn has_started(workload: &Object) -> bool {
    workload.meta.annotations.get(STARTED_TEMPLATE).is_some_and(|started| started == template_hash(workload))
}

/// Hashes a pod template so that a Deployment and its ReplicaSet get the same value, and a restart does not change it.
fn template_hash(workload: &Object) -> String {
    let mut template = drift::own_template(workload.value());
    if let Some(labels) = json::find_mut(&mut template, "metadata.labels") {
        json::remove(labels, "pod-template-hash");
    }

    hash::encode(hash::fnv1a(&[template.to_string().as_bytes()]), 10)
}

/// Returns the pods of a workload's newest template. None is known until its controller has seen that template.
fn current_pods<'a>(view: &'a View, workload: &Object) -> Vec<&'a Arc<Object>> {
    if !is_observed(workload) {
        return Vec::new();
    }

    pods_of_present_template(view, workload).unwrap_or_default()
}

/// Returns whether a service has finished. A quick task may never be seen running.
fn is_finished_task(view: &View, dependent: &Object, service: &str) -> bool {
    let deployments = of_service(view, &DEPLOYMENTS, dependent, service);
    deployments.iter().any(|deployment| is_observed(deployment) && finished_tasks::count(view, deployment) > 0)
}

/// Describes each unmet `SERVICE=CONDITION` in a list of dependencies of a pod or workload.
fn unmet(view: &View, dependent: &Object, dependencies: &str) -> Vec<String> {
    dependencies.split_terminator(',').filter_map(|dependency| unmet_condition(view, dependent, dependency)).collect()
}

/// Describes one `SERVICE=CONDITION` if it is unmet. No pod waits for the migration of a release: the pods of that
/// release come after it, and those of the previous release do not need it.
fn unmet_condition(view: &View, dependent: &Object, dependency: &str) -> Option<String> {
    let (service, condition) = dependency.split_once('=').unwrap_or((dependency, STARTED));
    let job = newest_job(view, dependent, service);
    let is_up_to_release = match job {
        Some(job) => job.meta.annotations.contains_key(MIGRATION),
        None => is_released_job(view, dependent, service),
    };
    if is_up_to_release || has_condition(job, "Complete") || job.is_none() && is_finished_task(view, dependent, service)
    {
        return None;
    }

    // A stop may last through many releases of other services. A Job would only fail without its dependency.
    let is_stopped = is_stopped(view, dependent, service);
    if is_stopped && !runs_to_completion(dependent) {
        return None;
    }

    let has_failed = has_condition(job, "Failed");
    let pods = pods_of_dependency(view, dependent, service);
    let (is_met, awaited) = match condition {
        _ if is_stopped => (false, "to start, but it is stopped; run `copepod start`"),
        STARTED => (has_failed || pods.iter().any(|pod| pod.facts().phase == PodPhase::Running), "to start"),
        HEALTHY => (pods.iter().any(|pod| pods::is_ready(pod)), "to be healthy"),
        COMPLETED if has_failed => (false, "to complete, but its Job has failed; delete the Job and apply again"),
        COMPLETED => (false, "to complete"),
        _ => (false, "with an unknown condition"),
    };

    (!is_met).then(|| format!("waiting for service {service} {awaited}"))
}

fn is_stopped(view: &View, dependent: &Object, service: &str) -> bool {
    let mut workloads = [DEPLOYMENTS, DAEMON_SETS].into_iter().flat_map(|it| of_service(view, &it, dependent, service));
    workloads.any(|workload| workload.meta.annotations.contains_key(STOPPED))
}

fn runs_to_completion(dependent: &Object) -> bool {
    [JOBS, CRON_JOBS].contains(&dependent.key.resource)
        || dependent.meta.controller().is_some_and(|owner| owner.kind == "Job")
}

/// Returns the pods that can meet a condition on a service. During a rollout only the new ones count, so that a release
/// that changes both services is ordered. If the rollout is paused or has failed, the old pods are the service.
fn pods_of_dependency<'a>(view: &'a View, dependent: &'a Object, service: &str) -> Vec<&'a Arc<Object>> {
    let mut workloads = [DEPLOYMENTS, DAEMON_SETS].into_iter().flat_map(|it| of_service(view, &it, dependent, service));
    if let (Some(workload), None) = (workloads.next(), workloads.next())
        && !has_given_up_rollout(workload)
    {
        return current_pods(view, workload);
    }

    let mut pods = of_service(view, &PODS, dependent, service);
    pods.retain(|pod| !pod.meta.is_terminating());
    pods
}

fn has_given_up_rollout(workload: &Object) -> bool {
    if workload.key.resource != DEPLOYMENTS {
        return false;
    }

    let delay = workload.typed::<Deployment>().ok().and_then(WorkloadDelay::of_deployment);
    delay.is_some_and(|delay| delay.outlook == RolloutOutlook::Hopeless)
}

fn has_condition(job: Option<&Arc<Object>>, state: &str) -> bool {
    let mut conditions = job.and_then(|job| job.value()["status"]["conditions"].as_array()).into_iter().flatten();
    conditions.any(|condition| condition["type"] == state && condition["status"] == "True")
}

/// Whether the live release has a Job for a service. It has run, even if it is gone: a rollback runs no Job.
fn is_released_job(view: &View, dependent: &Object, service: &str) -> bool {
    let project = dependent.meta.labels.get(PROJECT_LABEL).unwrap_or_default();
    let history = copepod_releases::history(view, dependent.key.namespace(), project);

    history.live().is_some_and(|live| live.spec.objects.iter().any(|it| it.service == service && it.resource() == JOBS))
}
