//! Compose services that may finish.
//!
//! A file does not say whether a program ends, so a task is a Deployment like any other service. Its pod has the
//! `restart` of each container in an annotation. The agent does not restart a container that has finished, and the
//! ReplicaSet does not replace a pod whose containers all have.

use std::fmt;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use crate::pod::status;
pub use crate::pod::status::STOPPED;

/// The annotation of a pod with the `ServiceRestart` of each container: `web=always,seed=on-failure:3`.
pub const RESTART_ANNOTATION: &str = "compose.copepod.io/restart";

/// The annotation of a ReplicaSet with the names of its finished pods, separated by commas.
pub const FINISHED_PODS_ANNOTATION: &str = "compose.copepod.io/finished-pods";

/// The annotation of a pod that may crash for a while, because another service may still be initializing its data.
pub const FIRST_START_ANNOTATION: &str = "compose.copepod.io/first-start";

/// The waiting reason of a container that has failed, and has no retries left.
pub const RESTART_LIMIT_REACHED: &str = "RestartLimitReached";

/// When the container of a service is restarted after its program has exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceRestart {
    Always,
    OnFailure { retries: Option<u32> },
}

impl ServiceRestart {
    /// Reads the annotation. A missing or unknown value is `Always`, which leaves the decision to the pod's spec.
    pub fn of(pod: &Pod, container: &str) -> ServiceRestart {
        let annotation = pod.metadata.annotations.as_ref().and_then(|all| all.get(RESTART_ANNOTATION));
        let mut entries = annotation.into_iter().flat_map(|list| list.split(','));
        let value = entries.find_map(|entry| entry.strip_prefix(container)?.strip_prefix('='));

        value.and_then(ServiceRestart::parse_on_failure).unwrap_or(ServiceRestart::Always)
    }

    fn parse_on_failure(value: &str) -> Option<ServiceRestart> {
        let retries = match value.strip_prefix("on-failure")? {
            "" => None,
            limit => Some(limit.strip_prefix(':')?.parse().ok()?),
        };
        Some(ServiceRestart::OnFailure { retries })
    }

    /// Returns whether a container has finished if it exits with this code and reason.
    pub fn is_finished_by(self, exit_code: i32, reason: &str) -> bool {
        self != ServiceRestart::Always && exit_code == 0 && reason == "Completed"
    }
}

impl fmt::Display for ServiceRestart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServiceRestart::Always => f.write_str("always"),
            ServiceRestart::OnFailure { retries: None } => f.write_str("on-failure"),
            ServiceRestart::OnFailure { retries: Some(retries) } => write!(f, "on-failure:{retries}"),
        }
    }
}

/// Returns whether a container is a task that has done its work.
pub fn has_finished(pod: &Pod, container: &ContainerStatus) -> bool {
    let Some(end) = status::terminated(container) else { return false };
    ServiceRestart::of(pod, &container.name).is_finished_by(end.exit_code, end.reason.as_deref().unwrap_or_default())
}

/// Returns whether a container has failed, and will not be restarted.
pub fn has_reached_restart_limit(container: &ContainerStatus) -> bool {
    status::waiting_reason(container) == Some(RESTART_LIMIT_REACHED)
}
