//! Decides whether the container of a Compose service has run for the last time.
//!
//! Only a program's own exit counts. Any other exit gets the reason `Stopped`, and the journal keeps that reason across
//! a reboot. If the cause of an exit is unknown, the container runs again.

use copepod_api::{
    compose::tasks::{STOPPED, ServiceRestart},
    pod::status::{self, ENDED_WITH_MACHINE},
};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod, PodStatus};

use crate::{ContainerTermination, ObservedContainer, ObservedPod, ObservedSandbox, RunState};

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
    let is_own_failure = ![STOPPED, ENDED_WITH_MACHINE].contains(&ended.reason.as_str());
    (is_own_failure && seen.ends.max(1) > retries).then_some(TaskEnding::OutOfRetries)
}

/// Gives an exit that has just happened the reason `Stopped`, unless it is the program's own.
pub fn classify_exit(pod: &Pod, name: &str, observed: &ObservedPod, ended: &mut ContainerTermination) {
    let is_stopping =
        observed.containers.get(name).is_some_and(|seen| seen.stop.is_some() || seen.is_of_former_sandbox);
    if is_stopping || observed.shutdown_since.is_some() {
        mark_stopped(pod, name, ended);
    }
}

/// Does the same for the exits that a starting agent finds. `reported` is the last status of the previous agent.
pub fn classify_recovered_exits(pod: &Pod, reported: Option<&PodStatus>, observed: &mut ObservedPod) {
    let mut conditions = reported.into_iter().flat_map(|status| status.conditions.iter().flatten());
    let was_stopping = conditions.any(|it| matches!(it.reason.as_deref(), Some("NodeShutdown" | "PodFailed")));
    let has_sandbox = matches!(observed.sandbox, ObservedSandbox::Ready { .. });

    for (name, seen) in &mut observed.containers {
        let Some(run) = &mut seen.run else { continue };
        let RunState::Ended(ended) = &mut run.state else { continue };
        let was_stopped = match reported_exit(reported, name, run.attempt) {
            Some(exit) => exit.reason.as_deref() == Some(STOPPED),
            None => was_stopping || !has_sandbox,
        };
        if was_stopped {
            mark_stopped(pod, name, ended);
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
    let container = reported?.container_statuses.as_ref()?.iter().find(|container| container.name == name)?;
    if u32::try_from(container.restart_count) != Ok(attempt) || status::is_running(container) {
        return None;
    }

    status::terminated(container).or(status::last_terminated(container))
}

fn mark_stopped(pod: &Pod, name: &str, ended: &mut ContainerTermination) {
    if ServiceRestart::of(pod, name) != ServiceRestart::Always && matches!(&*ended.reason, "Completed" | "Error") {
        STOPPED.clone_into(&mut ended.reason);
    }
}
