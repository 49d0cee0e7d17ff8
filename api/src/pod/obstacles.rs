//! Why a container does not start, in a form for programs.
//!
//! `state.waiting.reason` has only the few values of Kubernetes, which kubectl prints: a missing image and a registry
//! that is down are both `ErrImagePull`. So for as long as a pull or a volume fails, the pod has one more condition,
//! `image.copepod.io/CONTAINER` or `volume.copepod.io/VOLUME`, which is `False` and has the kind of failure as its
//! reason. A long download shows its progress there too. A kubelet writes no such conditions.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use super::site_check;
pub use crate::failure_kinds::{PullFailureKind, VolumeFailureKind};
use crate::{kubernetes_messages, listening_ports};

const IMAGE_CONDITION_PREFIX: &str = "image.copepod.io/";
const VOLUME_CONDITION_PREFIX: &str = "volume.copepod.io/";

/// What keeps a waiting container from starting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartObstacle {
    Image(PullFailureKind),
    Volume {
        /// The name of the volume in the pod's spec.
        volume: String,
        kind: VolumeFailureKind,
    },
    /// The environment, the command or the security context is wrong; mostly a ConfigMap, a Secret or a key is missing.
    Config,
    /// The runtime refuses to create the container.
    Runtime,
}

impl StartObstacle {
    /// `None` if the container does not wait, or only for its turn or its next restart.
    pub fn of(pod: &Pod, container: &ContainerStatus) -> Option<StartObstacle> {
        let waiting = container.state.as_ref()?.waiting.as_ref()?;
        let message = waiting.message.as_deref().unwrap_or_default();
        match waiting.reason.as_deref()? {
            "InvalidImageName" => Some(StartObstacle::Image(PullFailureKind::InvalidName)),
            "ErrImageNeverPull" => Some(StartObstacle::Image(PullFailureKind::NeverPull)),
            "ErrImagePull" | "ImagePullBackOff" => {
                let reported = reasons(pod, IMAGE_CONDITION_PREFIX).find(|(name, _)| *name == container.name);
                Some(StartObstacle::Image(match reported {
                    Some((_, reason)) => PullFailureKind::from_reason(reason),
                    None => kubernetes_messages::pull_failure(message, &container.image),
                }))
            }
            "ContainerCreating" | "PodInitializing" => {
                let (volume, reason) = reasons(pod, VOLUME_CONDITION_PREFIX).next()?;
                Some(StartObstacle::Volume { volume: volume.to_owned(), kind: VolumeFailureKind::from_reason(reason) })
            }
            "CreateContainerConfigError" | "RunContainerError" => Some(StartObstacle::Config),
            "CreateContainerError" => Some(StartObstacle::Runtime),
            _ => None,
        }
    }

    /// Whether it lasts on any node until somebody changes the pod, or creates what it names.
    pub fn is_fault_of_pod(&self) -> bool {
        match self {
            StartObstacle::Image(kind) => kind.is_fault_of_pod(),
            StartObstacle::Volume { kind, .. } => *kind == VolumeFailureKind::SourceNotFound,
            StartObstacle::Config | StartObstacle::Runtime => true,
        }
    }

    /// The type and the reason of its condition. `None` where the container's waiting reason says all.
    pub fn condition(&self, container: &str) -> Option<(String, &'static str)> {
        match self {
            StartObstacle::Image(kind) => Some((image_condition(container), kind.reason())),
            StartObstacle::Volume { volume, kind } => {
                Some((format!("{VOLUME_CONDITION_PREFIX}{volume}"), kind.reason()))
            }
            StartObstacle::Config | StartObstacle::Runtime => None,
        }
    }
}

/// Whether a type of condition is one of this module, `site_check` or `listening_ports`. Only the pod's agent writes those.
pub fn is_obstacle_condition(type_: &str) -> bool {
    let prefixes = [IMAGE_CONDITION_PREFIX, VOLUME_CONDITION_PREFIX, site_check::CONDITION_PREFIX];
    type_ == listening_ports::CONDITION || prefixes.iter().any(|prefix| type_.starts_with(prefix))
}

/// Whether the pod's node keeps it from starting, because another pod of its workload writes to one of its volumes.
pub fn is_second_writer(pod: &Pod) -> bool {
    reasons(pod, VOLUME_CONDITION_PREFIX).any(|(_, reason)| reason == VolumeFailureKind::SecondWriter.reason())
}

/// The reason of a container's image condition during a long download. Its message is the progress: `42%`.
pub const PULLING: &str = "Pulling";

/// The type of the condition about a container's image.
pub fn image_condition(container: &str) -> String {
    format!("{IMAGE_CONDITION_PREFIX}{container}")
}

/// The message of a container that waits for the next attempt to pull its image, as a kubelet words it.
pub fn pull_back_off_message(image: &str, failure: &str) -> String {
    format!("Back-off pulling image \"{image}\": ErrImagePull: {failure}")
}

/// The message of a waiting container without the words about a back-off, which come and go for the same failure.
pub fn waiting_message(container: &ContainerStatus) -> &str {
    let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
    let message = waiting.and_then(|waiting| waiting.message.as_deref()).unwrap_or_default();
    message.strip_prefix(&pull_back_off_message(&container.image, "")).unwrap_or(message)
}

/// The container or volume, and the reason, of each condition whose type has this prefix.
fn reasons<'a>(pod: &'a Pod, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.filter_map(move |condition| Some((condition.type_.strip_prefix(prefix)?, condition.reason.as_deref()?)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::FromJson;

    fn obstacle(reason: &str, message: &str, conditions: &[(String, &str)]) -> Option<StartObstacle> {
        let conditions: Vec<_> = conditions
            .iter()
            .map(|(type_, reason)| json!({"type": type_, "status": "False", "reason": reason}))
            .collect();
        let container =
            json!({"name": "a", "image": "x", "state": {"waiting": {"reason": reason, "message": message}}});
        let pod =
            Pod::from_value(&json!({"status": {"conditions": conditions, "containerStatuses": [container]}})).unwrap();
        StartObstacle::of(&pod, &pod.status.as_ref()?.container_statuses.as_ref()?[0])
    }

    #[test]
    fn the_condition_of_a_container_decides_whatever_its_message_says() {
        let of_other = StartObstacle::Image(PullFailureKind::NotFound).condition("b").unwrap();
        for kind in PullFailureKind::ALL {
            let image = StartObstacle::Image(kind);
            let conditions = [of_other.clone(), image.condition("a").unwrap()];
            assert_eq!(obstacle("ImagePullBackOff", "not found in a registry", &conditions), Some(image));
        }
        let lost = StartObstacle::Volume { volume: "data".into(), kind: VolumeFailureKind::Lost };
        let conditions = [lost.condition("a").unwrap()];
        assert_eq!(obstacle("PodInitializing", "volume \"data\": secret \"s\" not found", &conditions), Some(lost));
    }

    #[test]
    fn a_kind_of_a_later_version_is_no_fault_of_the_pod() {
        let found = obstacle("ErrImagePull", "not found", &[("image.copepod.io/a".to_owned(), "SignatureRefused")]);
        assert_eq!(found, Some(StartObstacle::Image(PullFailureKind::Other)));
        assert_eq!(obstacle("ContainerCreating", "", &[]), None);
        assert_eq!(obstacle("CrashLoopBackOff", "back-off 10s", &[]), None);
    }
}
