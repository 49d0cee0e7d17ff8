//! The ordered termination of pods and containers.
//!
//! A terminating pod first leaves the data path of every node. Only when the control plane has confirmed that
//! (`released`), the preStop hooks run and the containers get their stop signal, so no request reaches a process that
//! is shutting down. A pod that the control plane no longer knows left the data paths long ago and does not wait.

use copepod_api::{
    compose::lifecycle::UNHANDLED_STOP_ANNOTATION,
    time::{SignedDuration, Timestamp},
};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::{
    NextActions, ObservedPod, PodAction,
    container_checks::{RestartCause, failed, probe_terminating},
    observed::{LifecycleHookState, ObservedContainer, ObservedSandbox, seen},
    spec::{self, DesiredPod},
    time::later,
};

/// How long a terminating pod waits to be released. The control plane does not wait for nodes that do not answer. This
/// limit is for a node that is cut off while one of its pods terminates, or whose neighbours are alive and cannot
/// change their data paths. The pod then stops without the confirmation.
pub const RELEASE_WAIT: SignedDuration = SignedDuration::from_secs(10);

/// How long other nodes have to learn that a pod of a machine that shuts down is not ready. They need some
/// milliseconds. There is no confirmation as there is for a deleted pod, and no time to wait for one.
const UNREADY_WAIT: SignedDuration = SignedDuration::from_secs(1);

/// What a container still gets if its preStop hook has used up the grace period, as in Kubernetes.
const LAST_GRACE_SECONDS: i64 = 2;

/// Returns how many of `grace_seconds` a process gets if it does not handle its stop signal. Its stop, which may include
/// a hook, began at `since`.
pub fn unhandled_grace_seconds(pod: &Pod, grace_seconds: i64, since: Timestamp, now: Timestamp) -> i64 {
    let annotation = pod.metadata.annotations.as_ref().and_then(|all| all.get(UNHANDLED_STOP_ANNOTATION));
    let Some(limit) = annotation.and_then(|seconds| seconds.parse::<u32>().ok()) else { return grace_seconds };

    let left = i64::from(limit) - now.duration_since(since).as_secs().max(0);
    grace_seconds.min(left.max(LAST_GRACE_SECONDS))
}

/// Terminates a pod that must leave this machine.
pub(crate) fn terminate_deleted(
    desired: DesiredPod,
    observed: &ObservedPod,
    now: Timestamp,
    actions: &mut NextActions,
) {
    let Some(since) = observed.terminating_since else {
        // The agent records the time before it calls this. Without a record the wait starts now.
        return actions.at(now);
    };
    probe_terminating(desired.pod, observed, now, actions);
    if must_wait(desired, observed) && now < later(since, RELEASE_WAIT) {
        return actions.at(later(since, RELEASE_WAIT));
    }
    if stop_all(desired.pod, observed, PreStopHooks::Run, now, actions) && !starting(observed) {
        actions.push(PodAction::TearDown);
    }
}

/// A container's exit asks for a restart of all. That does not wait for the preStop hooks of the others (KEP-5532).
pub(crate) fn stop_for_restart_all(pod: &Pod, observed: &ObservedPod, now: Timestamp, actions: &mut NextActions) {
    if stop_all(pod, observed, PreStopHooks::Skipped, now, actions) && !starting(observed) {
        actions.push(PodAction::RestartAllContainers);
    }
}

/// The pod has ended by itself, or was evicted: stops its processes, and keeps logs and records.
pub(crate) fn terminate_ended(pod: &Pod, observed: &ObservedPod, now: Timestamp, actions: &mut NextActions) {
    probe_terminating(pod, observed, now, actions);
    if stop_all(pod, observed, PreStopHooks::Run, now, actions) && !starting(observed) {
        match observed.sandbox {
            ObservedSandbox::Stopped { .. } | ObservedSandbox::Absent => (),
            _ => actions.push(PodAction::StopSandbox),
        }
    }
}

/// The machine shuts down: running containers stop in order, and none starts.
pub(crate) fn terminate_with_node(
    pod: &Pod,
    observed: &ObservedPod,
    since: Timestamp,
    now: Timestamp,
    actions: &mut NextActions,
) {
    let told = later(since, UNREADY_WAIT);
    if now < told {
        return actions.at(told);
    }
    stop_all(pod, observed, PreStopHooks::Run, now, actions);
}

/// Whether containers run their preStop hooks before they are stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PreStopHooks {
    Run,
    Skipped,
}

/// Only a pod that may receive traffic has to wait for its release.
fn must_wait(desired: DesiredPod, observed: &ObservedPod) -> bool {
    let forced = desired.pod.metadata.deletion_grace_period_seconds == Some(0);
    let serving = spec::containers(desired.pod)
        .iter()
        .any(|container| seen(observed, container).is_some_and(|seen| seen.running().is_some() && seen.stop.is_none()));
    desired.wanted && !observed.released && !forced && serving
}

/// Something is being created at this moment, and can only be removed when that is finished. A pull creates nothing of
/// the pod.
fn starting(observed: &ObservedPod) -> bool {
    use crate::ActionKey;
    observed.busy.iter().any(|key| matches!(key, ActionKey::Start(_) | ActionKey::Sandbox | ActionKey::Volumes))
}

/// Stops the regular containers, then the sidecars in reverse order. True when nothing runs any more.
fn stop_all(pod: &Pod, observed: &ObservedPod, hooks: PreStopHooks, now: Timestamp, actions: &mut NextActions) -> bool {
    let whole = spec::grace_seconds(pod);
    let unused = (whole - observed.grace_seconds_used.unwrap_or(0)).clamp(LAST_GRACE_SECONDS.min(whole), whole);
    let grace = unused.min(observed.grace_seconds_max.unwrap_or(i64::MAX));
    let began = stop_began(observed).unwrap_or(now);
    let mut running = false;
    let sidecars: Vec<&Container> = spec::init_containers(pod).iter().filter(|c| spec::is_sidecar(c)).collect();
    for container in spec::all_containers(pod).filter(|container| !sidecars.iter().any(|s| s.name == container.name)) {
        if let Some(seen) = seen(observed, container).filter(|seen| seen.running().is_some()) {
            running = true;
            stop_container(container, seen, grace, hooks, now, actions);
        }
    }
    for container in sidecars.iter().rev() {
        let Some(seen) = seen(observed, container).filter(|seen| seen.running().is_some()) else { continue };
        // The whole pod has one grace period: a sidecar gets what the others have left of it.
        let since = seen.stop.as_ref().map_or(now, |stop| stop.since);
        let left = (grace - since.duration_since(began).as_secs()).clamp(LAST_GRACE_SECONDS.min(grace), grace);
        // Only its signal waits for its turn. By the hook, a proxy learns to drain while the others still work.
        if !running || (seen.stop.is_none() && runs_hook(container, hooks, left)) {
            stop_container(container, seen, left, hooks, now, actions);
        }
        running = true;
    }
    // Ephemeral containers, and containers that the spec does not name: it has changed, or the agent found the pod
    // without its object.
    for (name, seen) in &observed.containers {
        if seen.running().is_some() && spec::all_containers(pod).all(|container| container.name != *name) {
            running = true;
            let nameless = Container { name: name.clone(), ..Container::default() };
            stop_container(&nameless, seen, grace, hooks, now, actions);
        }
    }
    !running
}

/// When the first container was asked to stop. Of those that have ended, only such count as ended with the pod: others
/// may have been stopped long ago, for a restart.
fn stop_began(observed: &ObservedPod) -> Option<Timestamp> {
    let leaving = observed.terminating_since.or(observed.shutdown_since);
    let with_pod = |since: &Timestamp| leaving.is_some_and(|leaving| *since >= leaving);
    let all = observed.containers.values();
    all.filter_map(|seen| seen.stop.as_ref().map(|stop| stop.since).or(seen.stopped_since.filter(with_pod))).min()
}

fn runs_hook(container: &Container, hooks: PreStopHooks, grace: i64) -> bool {
    spec::pre_stop(container).is_some() && hooks == PreStopHooks::Run && grace > 0
}

/// Stops one container so that it can be restarted.
pub(crate) fn restart(
    pod: &Pod,
    container: &Container,
    seen: &ObservedContainer,
    now: Timestamp,
    actions: &mut NextActions,
) {
    let of_probe = match failed(container, seen) {
        Some(RestartCause::Probe(kind)) => kind.of(container).and_then(|probe| probe.termination_grace_period_seconds),
        _ => None,
    };
    let grace = of_probe.unwrap_or_else(|| spec::grace_seconds(pod));
    stop_container(container, seen, grace, PreStopHooks::Run, now, actions);
}

fn stop_container(
    container: &Container,
    seen: &ObservedContainer,
    grace: i64,
    hooks: PreStopHooks,
    now: Timestamp,
    actions: &mut NextActions,
) {
    let name = &container.name;
    let has_hook = runs_hook(container, hooks, grace);
    let end = |since: Timestamp| later(since, SignedDuration::from_secs(grace));
    let Some(stop) = &seen.stop else {
        // The agent records `since` when it starts the first of these two.
        actions.push(match has_hook {
            true => PodAction::PreStop { container: name.clone(), seconds: grace },
            false => PodAction::Stop { container: name.clone(), grace_seconds: grace },
        });
        return;
    };
    if let Some(deadline) = stop.deadline {
        // The pod was deleted again with a shorter grace period.
        let wanted = end(stop.since);
        if later(wanted, SignedDuration::from_secs(LAST_GRACE_SECONDS)) < deadline && now < deadline {
            let seconds = wanted.duration_since(now).as_secs().max(0);
            actions.push(PodAction::Stop { container: name.clone(), grace_seconds: seconds });
        }
        return;
    }
    if has_hook && stop.pre_stop == LifecycleHookState::Pending && now < end(stop.since) {
        return actions.at(end(stop.since));
    }
    let left = end(stop.since).duration_since(now).as_secs();
    let least = if grace == 0 { 0 } else { LAST_GRACE_SECONDS.min(grace) };
    actions.push(PodAction::Stop { container: name.clone(), grace_seconds: left.max(least) });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_annotated_pod_shortens_the_wait_for_a_process_without_a_handler() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut pod = Pod::default();
        assert_eq!(unhandled_grace_seconds(&pod, 30, at(0), at(0)), 30);

        pod.metadata.annotations = Some([(UNHANDLED_STOP_ANNOTATION.to_owned(), "10".to_owned())].into());
        for (grace, hook_seconds, expected) in [(30, 0, 10), (26, 4, 6), (10, 20, 2), (3, 0, 3), (0, 0, 0)] {
            assert_eq!(unhandled_grace_seconds(&pod, grace, at(0), at(hook_seconds)), expected);
        }
    }
}
