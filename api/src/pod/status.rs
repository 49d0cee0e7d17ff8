//! Reads the status of a typed pod, in which nearly every field is optional.

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, Pod, PodCondition};

use crate::Timestamp;

/// The reason of a container that ended with its machine, so that nobody saw it exit.
pub const ENDED_WITH_MACHINE: &str = "ContainerStatusUnknown";

/// The reason of an exit that the agent or a shutdown caused. A database exits with 0 then, but has not finished.
pub const STOPPED: &str = "Stopped";

/// Returns whether a container ended with its machine, so that its exit code is made up. `Unknown` is from CRI runtimes.
pub fn has_ended_with_machine(end: &ContainerStateTerminated) -> bool {
    matches!(end.reason.as_deref(), Some(ENDED_WITH_MACHINE | "Unknown"))
}

/// Returns whether an exit says nothing about the container's health. A kill for memory or a failed probe does.
pub fn is_interruption(end: &ContainerStateTerminated) -> bool {
    has_ended_with_machine(end) || end.reason.as_deref() == Some(STOPPED)
}

pub fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == type_)
}

pub fn holds(pod: &Pod, type_: &str) -> bool {
    condition(pod, type_).is_some_and(|condition| condition.status == "True")
}

pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

pub fn init_containers(pod: &Pod) -> &[ContainerStatus] {
    pod.status.as_ref().and_then(|status| status.init_container_statuses.as_deref()).unwrap_or_default()
}

pub fn containers(pod: &Pod) -> &[ContainerStatus] {
    pod.status.as_ref().and_then(|status| status.container_statuses.as_deref()).unwrap_or_default()
}

/// In the order in which they start.
pub fn all_containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    init_containers(pod).iter().chain(containers(pod))
}

pub fn waiting(container: &ContainerStatus) -> Option<&ContainerStateWaiting> {
    container.state.as_ref()?.waiting.as_ref()
}

pub fn waiting_reason(container: &ContainerStatus) -> Option<&str> {
    waiting(container)?.reason.as_deref()
}

pub fn is_running(container: &ContainerStatus) -> bool {
    container.state.as_ref().is_some_and(|state| state.running.is_some())
}

pub fn running_since(container: &ContainerStatus) -> Option<Timestamp> {
    Some(container.state.as_ref()?.running.as_ref()?.started_at.as_ref()?.0)
}

pub fn terminated(container: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    container.state.as_ref()?.terminated.as_ref()
}

/// The end of the run before the present one.
pub fn last_terminated(container: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    container.last_state.as_ref()?.terminated.as_ref()
}
