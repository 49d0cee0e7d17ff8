//! Judges whether the pods of a move work again.

use std::time::Duration;

use copepod_api::{Object, k8s_openapi::api::core::v1::Pod};
use copepod_forecast::VolumeGroup;
use copepod_store::writers::{is_held_writer, is_single_pod, written_claims};

use crate::{cluster::is_reporting, turn::Turn};

/// A Deployment's default `progressDeadlineSeconds`. A database may have a long recovery before it.
const READY_MAX: Duration = Duration::from_secs(600);

/// How long a pod has to stay ready. Without a readiness probe, it is ready for a moment even if it crashes at once.
const STEADY_MIN: Duration = Duration::from_secs(3);

/// How long a pod may be unable to start. A volume or a registry that is late takes a few retries of ten seconds.
const STUCK_MAX: Duration = Duration::from_secs(45);

/// Containers that have failed so often do not wait for something that is about to come.
const RESTARTS_MAX: i32 = 3;

/// How long controllers get to create the replacements. A workload may also have been scaled down meanwhile.
const REPLACEMENT_MAX: Duration = Duration::from_secs(15);

pub enum PodArrival {
    Ready,
    Waiting(String),
    /// The pods do not work on this node.
    Broken(String),
    /// Something has happened that moving back would not fix.
    Unknown(String),
}

/// Counts the pods with a controller that are ready, or cannot be scheduled, as after a drain of their node.
pub fn count_expected(group: &VolumeGroup) -> usize {
    let expected = group.pods.values().filter(|pod| {
        let is_service = pod.meta.controller().is_some_and(|owner| owner.kind != "Job");
        let is_stranded = pod.node.is_none() && pod.value()["spec"]["schedulingGates"][0].is_null();
        is_service && !pod.meta.is_terminating() && (pod.facts().is_ready || is_stranded)
    });
    expected.count()
}

pub fn judge(turn: &mut Turn<'_>, group: &VolumeGroup, n_expected: usize) -> PodArrival {
    let is_overdue = turn.has_lasted("arrival", READY_MAX);
    let pods = group.pods.values().filter(|pod| !pod.meta.is_terminating());
    let (ready, mut late): (Vec<_>, Vec<_>) = pods.partition(|pod| pod.facts().is_ready);

    // A pod that waits for another writer would not start on any node.
    let mut taken: Vec<&str> = ready.iter().flat_map(|pod| written_claims(pod.value())).collect();
    taken.retain(|claim| ready.iter().any(|pod| is_single_pod(turn.view, pod.key.namespace(), claim)));
    late.retain(|pod| !is_held_writer(pod) && !written_claims(pod.value()).iter().any(|claim| taken.contains(claim)));

    let runs = ready.iter().map(|pod| format!("ready {} {}", pod.meta.uid, pod.facts().restarts));
    if runs.filter(|run| turn.has_lasted(run, STEADY_MIN)).count() >= n_expected {
        return PodArrival::Ready;
    }
    if ready.len() >= n_expected && !turn.has_lasted("arrival", READY_MAX + STEADY_MIN) {
        return PodArrival::Waiting("checking that its pods stay ready".to_owned());
    }
    if !is_reporting(turn.view, &group.node) {
        return PodArrival::Unknown(format!("node {} has stopped reporting", group.node));
    }

    if let Some(pod) = late.iter().find(|pod| pod.facts().restarts >= RESTARTS_MAX) {
        return PodArrival::Broken(format!("pod {} keeps crashing", pod.key.name()));
    }
    if let Some((pod, why)) = late.iter().find_map(|pod| Some((pod.key.name(), obstacle(pod)?)))
        && turn.has_lasted("stuck", STUCK_MAX)
    {
        return PodArrival::Broken(format!("pod {pod} cannot start: {why}"));
    }

    match late.first().map(|pod| pod.key.name()) {
        Some(pod) if is_overdue => {
            PodArrival::Broken(format!("pod {pod} is not ready after {} minutes", READY_MAX.as_secs() / 60))
        }
        Some(pod) => PodArrival::Waiting(format!("waiting for pod {pod} to become ready")),
        None if !turn.has_lasted("replacement", REPLACEMENT_MAX) => {
            PodArrival::Waiting("waiting for its pods to be replaced".to_owned())
        }
        None if ready.is_empty() => PodArrival::Unknown("no pod has replaced the evicted".to_owned()),
        None => PodArrival::Ready,
    }
}

/// A container that is only being created, or whose image is being pulled, waits without a message.
fn obstacle(pod: &Object) -> Option<String> {
    let status = pod.decoded::<Pod>().ok()?.status?;
    let unplaced =
        status.conditions.into_iter().flatten().find(|it| it.type_ == "PodScheduled" && it.status == "False");
    let containers = status.init_container_statuses.into_iter().chain(status.container_statuses).flatten();
    let waiting = containers.filter_map(|container| container.state?.waiting?.message);
    unplaced.and_then(|unplaced| unplaced.message).into_iter().chain(waiting).find(|why| !why.is_empty())
}
