//! Decides whether the container of a Compose service has run for the last time.
//!
//! Only a program's own exit counts. Any other exit gets the reason `Stopped`, and the journal keeps that reason across
//! a reboot. If the cause of an exit is unknown, the container runs again.
//!
//! Other containers get that reason too if they will run again, so that servers do not count the exit as a crash.

use copepod_api::{
    compose::tasks::{STOPPED, ServiceRestart},
    pod::status::{self, ENDED_WITH_MACHINE},
};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod, PodStatus};

use crate::{
    ContainerTermination, ObservedContainer, ObservedPod, ObservedSandbox, RunState, container_checks,
    spec::{self, RestartDecision},
};

/// The reason of a task that was stopped for a failed probe or hook. It has not finished, and servers count a crash.
const UNHEALTHY: &str = "Unhealthy";

/// Why a container is not restarted, although its pod's restart policy is `Always`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskEnding {
    Finished,
    /// The pod stays in the phase `Running`, because its ReplicaSet would replace a failed pod.
    OutOfRetries,
}

/// Returns `None` if the container is running, or if the pod's spec decides about its restart.
pub fn ending(pod: &Pod, name: &str, seen: &ObservedContainer) -> Option<TaskEnding> {
    let ended = seen.ended()?;
    let restart = ServiceRestart::of(pod, name);
    if restart.is_finished_by(ended.exit_code, &ended.reason) {
        return Some(TaskEnding::Finished);
    }

    let ServiceRestart::OnFailure { retries: Some(retries) } = restart else { return None };
    let is_own_failure = ![STOPPED, UNHEALTHY, ENDED_WITH_MACHINE].contains(&ended.reason.as_str());
    (is_own_failure && seen.ends.max(1) > retries).then_some(TaskEnding::OutOfRetries)
}

/// Gives an exit that has just happened the reason `Stopped`, unless it is the program's own.
pub fn classify_exit(pod: &Pod, name: &str, observed: &ObservedPod, ended: &mut ContainerTermination) {
    let seen = observed.containers.get(name);
    let is_stopping = seen.is_some_and(|seen| seen.stop.is_some() || seen.is_of_former_sandbox);
    if !is_stopping && observed.shutdown_since.is_none() {
        return;
    }

    let container = spec::container(pod, name);
    if container.zip(seen).is_some_and(|(container, seen)| container_checks::failed(&container, seen).is_some()) {
        mark(UNHEALTHY, pod, name, false, ended);
    } else {
        let is_interrupted = observed.shutdown_since.is_some() || seen.is_some_and(|seen| seen.stop.is_some());
        mark(STOPPED, pod, name, is_interrupted && stays(pod, observed), ended);
    }
}

/// Does the same for the exits that a starting agent finds. `reported` is the last status of the previous agent.
pub fn classify_recovered_exits(pod: &Pod, reported: Option<&PodStatus>, observed: &mut ObservedPod) {
    let mut conditions = reported.into_iter().flat_map(|status| status.conditions.iter().flatten());
    let was_stopping = conditions.any(|it| matches!(it.reason.as_deref(), Some("NodeShutdown" | "PodFailed")));
    let has_sandbox = matches!(observed.sandbox, ObservedSandbox::Ready { .. });
    let stays = stays(pod, observed);

    for (name, seen) in &mut observed.containers {
        let Some(run) = &mut seen.run else { continue };
        let RunState::Ended(ended) = &mut run.state else { continue };
        match reported_exit(reported, name, run.attempt).map(|exit| exit.reason.as_deref()) {
            Some(Some(STOPPED)) => mark(STOPPED, pod, name, stays, ended),
            Some(Some(UNHEALTHY)) => mark(UNHEALTHY, pod, name, false, ended),
            None if was_stopping || !has_sandbox => mark(STOPPED, pod, name, stays, ended),
            _ => (),
        }

        // A reboot uses up no retries.
        if ended.reason == STOPPED {
            seen.ends = 0;
        }
    }
}

fn reported_exit<'a>(
    reported: Option<&'a PodStatus>,
    name: &str,
    attempt: u32,
) -> Option<&'a ContainerStateTerminated> {
    let PodStatus { container_statuses, init_container_statuses, .. } = reported?;
    let container = container_statuses.iter().chain(init_container_statuses).flatten().find(|it| it.name == name)?;
    if u32::try_from(container.restart_count) != Ok(attempt) || status::is_running(container) {
        return None;
    }

    status::terminated(container).or(status::last_terminated(container))
}

/// Returns whether the pod is neither deleted nor evicted.
fn stays(pod: &Pod, observed: &ObservedPod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && observed.terminating_since.is_none() && observed.verdict.is_none()
}

/// Sets the reason of a task's exit, and with `if_restarted` that of any container that will run again. A last exit
/// keeps the reason that a kubelet would report.
fn mark(reason: &str, pod: &Pod, name: &str, if_restarted: bool, ended: &mut ContainerTermination) {
    let is_task = ServiceRestart::of(pod, name) != ServiceRestart::Always;
    let is_init = spec::init_containers(pod).iter().any(|container| container.name == name);
    let decision = spec::container(pod, name).map(|it| spec::restart_decision(pod, &it, is_init, ended.exit_code));
    // The sidecars of a Job's pod are also stopped when it has finished.
    let policy = pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
    let is_restarted =
        decision == Some(RestartDecision::Restart) && (!is_init || policy.is_none_or(|it| it == "Always"));

    if (is_task || if_restarted && is_restarted) && matches!(&*ended.reason, "Completed" | "Error") {
        reason.clone_into(&mut ended.reason);
    }
}
