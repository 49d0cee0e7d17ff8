//! How a release stands that the release controller does not judge, by one look at its workloads.
//!
//! Only one that is seen to work may be offered as a way back.

use std::sync::Arc;

use copepod_api::{
    Object, PodPhase,
    json::{list_at, text_at},
    k8s_openapi::api::{apps::v1::Deployment, core::v1::Pod},
    pod::obstacles::PullFailureKind,
    releases::{ReleasePhase, ReleasedObject},
    resource::{CONTROLLER_REVISIONS, DAEMON_SETS, DEPLOYMENTS, PODS, REPLICA_SETS, STATEFUL_SETS},
    rollouts::{
        HELD_CONDITION, REVISION,
        verdict::{PodDelay, RolloutFailure, crashing_container},
    },
};
use copepod_store::View;

const REVISION_HASH: &str = "controller-revision-hash";

/// Returns the phase and the message of a release with these members.
pub fn outcome(view: &View, namespace: &str, members: &[ReleasedObject]) -> (ReleasePhase, String) {
    let problems = members.iter().filter_map(|member| {
        let (phase, why) = problem(view, view.object(&member.key(namespace))?)?;
        Some((phase, format!("{}: {why}", member.label())))
    });
    problems.min_by_key(|(phase, _)| *phase != ReleasePhase::Failed).unwrap_or((ReleasePhase::Succeeded, String::new()))
}

/// One ready or finished pod shows that a template works. The others may only lack a node.
fn problem(view: &View, workload: &Object) -> Option<(ReleasePhase, String)> {
    if let Some(failure) = rollout_failure(workload) {
        return Some((ReleasePhase::Failed, failure.message().to_owned()));
    }
    if let Some(held) = list_at(workload.value(), "status.conditions").iter().find(|it| it["type"] == HELD_CONDITION) {
        let has_failed = PullFailureKind::from_reason(text_at(held, "reason")).is_fault_of_pod();
        let phase = if has_failed { ReleasePhase::Failed } else { ReleasePhase::Superseded };
        return Some((phase, text_at(held, "message").to_owned()));
    }

    let pods = pods_of_present_template(view, workload)?;
    if pods.is_empty() || pods.iter().any(|pod| pod.facts().is_ready || pod.facts().phase == PodPhase::Succeeded) {
        return None;
    }
    Some(match pods.iter().find_map(|pod| lasting_fault(pod)) {
        Some(fault) => (ReleasePhase::Failed, fault),
        None => (ReleasePhase::Superseded, "no pod was ready when the next release came".to_owned()),
    })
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

/// Returns the ReplicaSet of the newest template that a Deployment's controller has observed, if it exists yet.
pub fn present_replica_set<'a>(view: &'a View, deployment: &Object) -> Option<&'a Arc<Object>> {
    let revision = deployment.meta.annotations.get(REVISION);
    let set = view
        .dependents(&deployment.meta.uid)
        .filter(|it| it.key.resource == REPLICA_SETS && it.key.namespace() == deployment.key.namespace())
        .find(|set| !set.meta.is_terminating() && set.meta.annotations.get(REVISION) == revision)?;

    // A Deployment keeps its revision until the new set is created. `Recreate` stops the old pods before that, and a new
    // replica count is applied first too. Meanwhile, the pods of that revision are not counted as updated.
    let count = |object: &Object, field: &str| object.value()["status"][field].as_i64().unwrap_or(0);
    let is_outdated = count(set, "replicas") > 0 && count(deployment, "updatedReplicas") == 0;
    (!is_outdated).then_some(set)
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
            present_replica_set(view, workload).map(|set| owned(set, PODS)).unwrap_or_default()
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
