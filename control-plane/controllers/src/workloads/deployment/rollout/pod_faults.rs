//! What shows in a pod that its release is bad, as opposed to its node or the cluster.

use copepod_api::{
    Object, Plan, Timestamp,
    k8s_openapi::api::core::v1::{ContainerStatus, Pod},
    resource::PODS,
    rollouts,
};
use copepod_store::View;

use crate::{pods, time};

/// How long a pod may lack an image, a Secret or a key. Tools write one object after the other.
const MISSING_SECONDS: i64 = 10;

/// The length of a node's message in an annotation and a condition.
const MESSAGE_MAX: usize = 300;

/// Reasons to wait that last until somebody changes something.
const LASTING: [&str; 5] = [
    "InvalidImageName",
    "ErrImageNeverPull",
    "CreateContainerConfigError",
    "CreateContainerError",
    "RunContainerError",
];

pub struct PodInspection<'a> {
    pub view: &'a View,
    pub max_unready: Option<u32>,
    pub now: Timestamp,
}

impl PodInspection<'_> {
    /// The fault of some pod of a set. Requeues the plan for those that only count after a while.
    pub fn first_fault(&self, plan: &mut Plan, set: &str) -> Option<String> {
        let own = self.view.dependents(set).filter(|it| it.key.resource == PODS);
        let living = own.filter(|pod| !pod.meta.is_terminating() && !pods::has_ended(pod));
        for pod in living.filter(|pod| !pods::is_ready(pod) || pod.facts().restarts > 0) {
            for (due, fault) in self.faults(pod) {
                if due <= self.now {
                    return Some(format!("container {fault} in pod {}", pod.key.name()));
                }
                plan.requeue_at(due);
            }
        }
        None
    }

    /// Each with the time from which it counts.
    fn faults(&self, object: &Object) -> Vec<(Timestamp, String)> {
        let Ok(pod) = object.decoded::<Pod>() else { return Vec::new() };
        let created = object.meta.creation_timestamp.unwrap_or(self.now);
        let changed = pods::condition(&pod, "Ready").and_then(|ready| time::timestamp(&ready.last_transition_time));
        let fault = |container: &ContainerStatus, is_init: bool| {
            let unready = || {
                let started = time::timestamp(&container.state.as_ref()?.running.as_ref()?.started_at);
                let seconds = self.max_unready.filter(|_| !container.ready && !is_init)?;
                Some((time::after(started.max(changed)?, seconds.into()), format!("was not ready for {seconds} s")))
            };
            let stuck = || obstacle(container).map(|why| (time::after(created, MISSING_SECONDS), why));
            let (due, what) = crash(container, is_init).map(|how| (self.now, how)).or_else(stuck).or_else(unready)?;
            Some((due, format!("{} {what}", container.name)))
        };
        let status = pod.status.clone().unwrap_or_default();
        let init = status.init_container_statuses.iter().flatten().filter_map(|it| fault(it, true));
        init.chain(status.container_statuses.iter().flatten().filter_map(|it| fault(it, false))).collect()
    }
}

fn crash(container: &ContainerStatus, is_init: bool) -> Option<String> {
    let mut ends = [&container.state, &container.last_state].into_iter().flatten().flat_map(|it| &it.terminated);
    // A container that was lost in a reboot has no exit code of its own.
    let is_lost = |reason: Option<&str>| reason.is_some_and(|reason| reason.ends_with("Unknown"));
    let end = ends.find(|end| !is_lost(end.reason.as_deref()) && (end.exit_code != 0 || !is_init))?;
    Some(match end.reason.as_deref() {
        Some("OOMKilled") => "ran out of memory".to_owned(),
        Some("StartError") => format!("failed to start ({})", short(end.message.as_deref())),
        _ => format!("exited with code {}", end.exit_code),
    })
}

fn obstacle(container: &ContainerStatus) -> Option<String> {
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    let (reason, message) = (waiting.reason.as_deref()?, waiting.message.as_deref());
    let is_lasting = match reason {
        "ErrImagePull" | "ImagePullBackOff" => message.is_some_and(rollouts::is_missing_image),
        "ContainerCreating" => message.is_some_and(|message| message.contains("not found")),
        _ => LASTING.contains(&reason),
    };
    is_lasting.then(|| format!("cannot start ({reason}: {})", short(message)))
}

fn short(message: Option<&str>) -> String {
    message.unwrap_or_default().chars().filter(|it| !it.is_control()).take(MESSAGE_MAX).collect()
}
