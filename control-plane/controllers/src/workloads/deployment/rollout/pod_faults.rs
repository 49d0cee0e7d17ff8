//! What shows in a pod that its release is bad, as opposed to its node or the cluster.

use std::fmt;

use copepod_api::{
    Object, Plan, Timestamp,
    compose::tasks,
    k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Node, Pod},
    pod::{
        obstacles::StartObstacle,
        site_check::SiteCheckFailure,
        status::{self, waiting},
    },
    resource::PODS,
};
use copepod_store::View;

use crate::{planned_outages::PlannedOutage, pods, time, workloads::deployment::crashes::CrashRecord};

/// How long a pod may lack an image, a Secret or a key. Tools write one object after the other.
const MISSING_SECONDS: i64 = 10;

/// The exit code after SIGKILL.
const KILLED: i32 = 137;

/// The length of a node's message in an annotation and a condition.
const MESSAGE_MAX: usize = 300;

pub struct PodFault {
    pub pod: String,
    pub container: String,
    /// What follows the name of the container in a sentence.
    what: String,
}

impl fmt::Display for PodFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "container {} {} in pod {}", self.container, self.what, self.pod)
    }
}

pub struct PodInspection<'a> {
    pub view: &'a View,
    pub max_unready: Option<u32>,
    /// This is set once the rollout of the set is complete. From then on, only repeated crashes are faults.
    pub crashes: Option<&'a CrashRecord>,
    pub outage: PlannedOutage,
    pub now: Timestamp,
}

impl PodInspection<'_> {
    /// The fault of some pod of a set. Requeues the plan for those that only count after a while.
    pub fn first_fault(&self, plan: &mut Plan, set: &str) -> Option<PodFault> {
        let own = self.view.dependents(set).filter(|it| it.key.resource == PODS);
        let living = own.filter(|pod| !pod.meta.is_terminating() && !pods::has_ended(pod));
        for pod in living.filter(|pod| !pods::is_ready(pod) || pod.facts().restarts > 0) {
            for (due, fault) in self.faults(pod) {
                if due <= self.now {
                    return Some(fault);
                }
                plan.requeue_at(due);
            }
        }
        None
    }

    /// Whether the node has failed or restarted under a pod. What its containers do then says nothing of the release.
    fn is_disturbed(&self, object: &Object, pod: &Pod) -> bool {
        let node = object.node.as_deref().and_then(|name| self.view.get::<Node>("", name));
        let created = object.meta.creation_timestamp;
        let has_node_changed = node.is_some_and(|node| {
            let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
            let mut ready = conditions.filter(|condition| condition.type_ == "Ready");
            ready.any(|it| it.status != "True" || time::timestamp(&it.last_transition_time) > created)
        });
        let sandbox = status::condition(pod, "PodReadyToStartContainers");
        let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        // A run that began before the pod's present sandbox ended with the one before.
        let has_lost_sandbox =
            containers.flat_map(ends).filter_map(|end| time::timestamp(&end.started_at)).any(|started| {
                sandbox.is_some_and(|it| {
                    it.status != "True" || time::timestamp(&it.last_transition_time) > Some(time::after(started, 3))
                })
            });
        let is_shut_down =
            status::condition(pod, "Ready").is_some_and(|it| it.reason.as_deref() == Some("NodeShutdown"));
        has_node_changed || has_lost_sandbox || is_shut_down
    }

    /// Each with the time from which it counts.
    fn faults(&self, object: &Object) -> Vec<(Timestamp, PodFault)> {
        let Ok(pod) = object.decoded::<Pod>() else { return Vec::new() };
        if self.is_disturbed(object, &pod) {
            return Vec::new();
        }
        let created = object.meta.creation_timestamp.unwrap_or(self.now);
        let changed = status::condition(&pod, "Ready").and_then(|ready| time::timestamp(&ready.last_transition_time));
        let fault = |container: &ContainerStatus, is_init: bool| {
            if tasks::has_finished(&pod, container) {
                return None;
            }
            if self.crashes.is_some_and(|crashes| !crashes.keeps_crashing(object.key.name(), &container.name)) {
                return None;
            }

            let unready = || {
                let started = time::timestamp(&container.state.as_ref()?.running.as_ref()?.started_at);
                let seconds = self.max_unready.filter(|_| !container.ready && !is_init)?;
                let site = SiteCheckFailure::of(&pod).filter(|failure| failure.container == container.name);
                let why = site.map(|failure| format!(" ({})", short(Some(failure.message)))).unwrap_or_default();
                Some((
                    time::after(started.max(changed)?.max(self.outage.until.unwrap_or(Timestamp::MIN)), seconds.into()),
                    format!("was not ready for {seconds} s{why}"),
                ))
            };
            let stuck =
                || obstacle(&pod, container).map(|why| (time::end_of_wait(created, MISSING_SECONDS, self.now), why));
            let (due, what) =
                self.crash(container, is_init).map(|how| (self.now, how)).or_else(stuck).or_else(unready)?;
            Some((due, PodFault { pod: object.key.name().to_owned(), container: container.name.clone(), what }))
        };
        let status = pod.status.clone().unwrap_or_default();
        let init = status.init_container_statuses.iter().flatten().filter_map(|it| fault(it, true));
        init.chain(status.container_statuses.iter().flatten().filter_map(|it| fault(it, false))).collect()
    }

    fn crash(&self, container: &ContainerStatus, is_init: bool) -> Option<String> {
        // Mostly the node has killed it, unless that happens again and again.
        let is_killed = |end: &ContainerStateTerminated| {
            end.exit_code == KILLED && end.reason.as_deref() != Some("OOMKilled") && container.restart_count < 3
        };
        let is_own = |end: &ContainerStateTerminated| {
            !status::is_interruption(end) && !is_killed(end) && !self.outage.explains_exit(end, self.now)
        };
        let end = ends(container).into_iter().find(|end| is_own(end) && (end.exit_code != 0 || !is_init))?;
        Some(match end.reason.as_deref() {
            Some("OOMKilled") => "ran out of memory".to_owned(),
            Some("StartError") => format!("failed to start ({})", short(end.message.as_deref())),
            _ => format!("exited with code {}", end.exit_code),
        })
    }
}

fn ends(container: &ContainerStatus) -> Vec<&ContainerStateTerminated> {
    [&container.state, &container.last_state].into_iter().flatten().filter_map(|it| it.terminated.as_ref()).collect()
}

fn obstacle(pod: &Pod, container: &ContainerStatus) -> Option<String> {
    StartObstacle::of(pod, container).filter(StartObstacle::is_fault_of_pod)?;
    let waiting = waiting(container)?;
    Some(format!("cannot start ({}: {})", waiting.reason.as_deref()?, short(waiting.message.as_deref())))
}

fn short(message: Option<&str>) -> String {
    message.unwrap_or_default().chars().filter(|it| !it.is_control()).take(MESSAGE_MAX).collect()
}
