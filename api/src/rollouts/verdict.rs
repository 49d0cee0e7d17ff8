//! How a rollout goes, by the status of a workload and of its pods.
//!
//! The verdict on a workload (`workloads`), diagnoses, alerts and automatic rollback all judge by this module and by
//! `StartObstacle`, so they agree.

use std::fmt;

use k8s_openapi::api::{
    apps::v1::{DaemonSet, Deployment, DeploymentStatus, StatefulSet},
    batch::v1::Job,
    core::v1::{ContainerStatus, Pod, PodTemplateSpec},
};
use serde::{Deserialize, Serialize};

use super::{CANNOT_START, HELD_CONDITION, ROLLED_BACK_CONDITION, min_uptime, uptime_due};
use crate::{
    Object, Timestamp,
    compose::{self, tasks},
    pod::{
        obstacles::{self, PullFailureKind, StartObstacle, VolumeFailureKind},
        site_check::SiteCheckFailure,
        status,
    },
    resource::{DAEMON_SETS, DEPLOYMENTS, JOBS, STATEFUL_SETS},
};

/// The reason of the condition `Progressing` of a Deployment whose rollout has failed, whatever the cause.
pub const DEADLINE_EXCEEDED: &str = "ProgressDeadlineExceeded";

/// After so many restarts, a new container is not expected to recover.
const CRASHES_MAX: i32 = 3;

/// The same limit for a service whose database may still be initializing. The back-offs add up to about a minute.
const FIRST_START_CRASHES_MAX: i32 = 6;

/// From best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RolloutOutlook {
    #[default]
    #[serde(rename = "Waiting")]
    Waits,
    /// Only something else can help, perhaps another workload: a Job that makes a Secret.
    Stuck,
    #[serde(rename = "Failed")]
    Hopeless,
}

impl RolloutOutlook {
    pub fn of_pull(failure: PullFailureKind) -> RolloutOutlook {
        match failure {
            _ if failure.is_fault_of_pod() => RolloutOutlook::Hopeless,
            _ if failure.may_be_temporary() => RolloutOutlook::Waits,
            _ => RolloutOutlook::Stuck,
        }
    }
}

/// How the controller of a Deployment has given up a rollout. Each has the controller's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutFailure<'a> {
    TimedOut(&'a str),
    RolledBack(&'a str),
}

impl<'a> RolloutFailure<'a> {
    pub fn of(status: &'a DeploymentStatus) -> Option<RolloutFailure<'a>> {
        let mut conditions = status.conditions.iter().flatten();
        let is_marked = conditions.clone().any(|it| it.type_ == ROLLED_BACK_CONDITION && it.status == "True");
        let failed =
            conditions.find(|it| it.type_ == "Progressing" && it.reason.as_deref() == Some(DEADLINE_EXCEEDED))?;
        let message = failed.message.as_deref().unwrap_or_default();
        Some(if is_marked { RolloutFailure::RolledBack(message) } else { RolloutFailure::TimedOut(message) })
    }

    pub fn message(self) -> &'a str {
        let (RolloutFailure::TimedOut(message) | RolloutFailure::RolledBack(message)) = self;
        message
    }

    pub fn is_rollback(self) -> bool {
        matches!(self, RolloutFailure::RolledBack(_))
    }
}

/// Why a workload is not ready, as its own status says. Each constructor returns `None` if it is ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadDelay {
    pub outlook: RolloutOutlook,
    /// For people.
    pub why: String,
}

impl WorkloadDelay {
    fn new(outlook: RolloutOutlook, why: impl Into<String>) -> WorkloadDelay {
        WorkloadDelay { outlook, why: why.into() }
    }

    fn waits(why: impl Into<String>) -> WorkloadDelay {
        WorkloadDelay::new(RolloutOutlook::Waits, why)
    }

    fn unseen() -> WorkloadDelay {
        WorkloadDelay::waits("waiting for the change to be seen")
    }

    /// Returns the delay that a `HELD_CONDITION` with this reason and message reports.
    fn held(reason: &Option<String>, message: &Option<String>) -> WorkloadDelay {
        let outlook = match reason.as_deref().unwrap_or_default() {
            CANNOT_START => RolloutOutlook::Stuck,
            // A reason that is not a failure counts as `Other`, which waits.
            reason => RolloutOutlook::of_pull(PullFailureKind::from_reason(reason)),
        };
        WorkloadDelay::new(outlook, message.as_deref().unwrap_or_default())
    }

    /// For a Deployment, StatefulSet, DaemonSet, Job or pod.
    pub fn of(workload: &Object, now: Timestamp) -> Option<WorkloadDelay> {
        let delay = match &workload.key.resource {
            own if *own == DEPLOYMENTS => workload.typed().map(WorkloadDelay::of_deployment),
            own if *own == STATEFUL_SETS => workload.typed().map(WorkloadDelay::of_stateful_set),
            own if *own == DAEMON_SETS => workload.typed().map(WorkloadDelay::of_daemon_set),
            own if *own == JOBS => workload.typed().map(WorkloadDelay::of_job),
            _ => workload.typed().map(|pod| WorkloadDelay::of_pod(pod, now)),
        };
        delay.unwrap_or_else(|error| Some(WorkloadDelay::waits(error.to_string())))
    }

    pub fn of_deployment(deployment: &Deployment) -> Option<WorkloadDelay> {
        let seen = deployment.status.as_ref().filter(|it| it.observed_generation >= deployment.metadata.generation);
        let Some((spec, status)) = deployment.spec.as_ref().zip(seen) else { return Some(WorkloadDelay::unseen()) };
        let failure = RolloutFailure::of(status);
        let shortage = deployment_shortage(spec.replicas.unwrap_or(1), status);
        if shortage.is_none() && !failure.is_some_and(RolloutFailure::is_rollback) {
            return None;
        }
        let refusal = status.conditions.iter().flatten().find(|it| it.type_ == "ReplicaFailure" && it.status == "True");
        if spec.paused == Some(true) {
            Some(WorkloadDelay::new(RolloutOutlook::Hopeless, "it is paused"))
        } else if let Some(failure) = failure {
            Some(WorkloadDelay::new(RolloutOutlook::Hopeless, failure.message()))
        } else if let Some(refusal) = refusal {
            Some(WorkloadDelay::new(RolloutOutlook::Stuck, refusal.message.as_deref().unwrap_or_default()))
        } else if let Some(held) = status.conditions.iter().flatten().find(|it| it.type_ == HELD_CONDITION) {
            Some(WorkloadDelay::held(&held.reason, &held.message))
        } else {
            shortage.map(WorkloadDelay::waits)
        }
    }

    pub fn of_stateful_set(set: &StatefulSet) -> Option<WorkloadDelay> {
        let seen = set.status.as_ref().filter(|it| it.observed_generation >= set.metadata.generation);
        let Some((spec, status)) = set.spec.as_ref().zip(seen) else { return Some(WorkloadDelay::unseen()) };
        if let Some(held) = status.conditions.iter().flatten().find(|it| it.type_ == HELD_CONDITION) {
            return Some(WorkloadDelay::held(&held.reason, &held.message));
        }

        let strategy = spec.update_strategy.as_ref();
        let is_rolled = strategy.is_none_or(|it| it.type_.as_deref() != Some("OnDelete"));
        let held = strategy.and_then(|it| it.rolling_update.as_ref()?.partition).unwrap_or(0);
        let wanted = spec.replicas.unwrap_or(1);
        let updated = short_of(wanted.saturating_sub(held), status.updated_replicas, "updated").filter(|_| is_rolled);
        updated.or_else(|| short_of(wanted, status.available_replicas, "available"))
    }

    pub fn of_daemon_set(set: &DaemonSet) -> Option<WorkloadDelay> {
        let seen = set.status.as_ref().filter(|it| it.observed_generation >= set.metadata.generation);
        let Some((spec, status)) = set.spec.as_ref().zip(seen) else { return Some(WorkloadDelay::unseen()) };
        if let Some(held) = status.conditions.iter().flatten().find(|it| it.type_ == HELD_CONDITION) {
            return Some(WorkloadDelay::held(&held.reason, &held.message));
        }

        let is_rolled = spec.update_strategy.as_ref().is_none_or(|it| it.type_.as_deref() != Some("OnDelete"));
        let wanted = status.desired_number_scheduled;
        let updated = short_of(wanted, status.updated_number_scheduled, "updated").filter(|_| is_rolled);
        updated.or_else(|| short_of(wanted, status.number_available, "available"))
    }

    pub fn of_job(job: &Job) -> Option<WorkloadDelay> {
        let conditions = job.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        let holding = |type_: &str| conditions.iter().find(|it| it.type_ == type_ && it.status == "True");
        if let Some(failure) = holding("Failed").or_else(|| holding("FailureTarget")) {
            let why = format!("it has failed: {}", failure.message.as_deref().unwrap_or_default());
            Some(WorkloadDelay::new(RolloutOutlook::Hopeless, why))
        } else if job.spec.as_ref().is_some_and(|spec| spec.suspend == Some(true)) {
            Some(WorkloadDelay::new(RolloutOutlook::Stuck, "it is suspended"))
        } else {
            holding("Complete").is_none().then(|| WorkloadDelay::waits("is not complete yet"))
        }
    }

    /// A pod without a controller has the same minimum uptime as those of workloads.
    pub fn of_pod(pod: &Pod, now: Timestamp) -> Option<WorkloadDelay> {
        let is_young = || {
            let template = PodTemplateSpec { metadata: Some(pod.metadata.clone()), spec: pod.spec.clone() };
            let started = status::all_containers(pod).filter_map(status::running_since).max();
            uptime_due(started, min_uptime(&template), now).is_some()
        };
        match status::phase(pod) {
            "Failed" => Some(WorkloadDelay::new(RolloutOutlook::Hopeless, "it has failed")),
            "Succeeded" => None,
            _ if status::holds(pod, "Ready") => is_young().then(|| WorkloadDelay::waits("has only just started")),
            _ => Some(WorkloadDelay::waits("is not ready yet")),
        }
    }
}

fn short_of(wanted: i32, count: Option<i32>, what: &str) -> Option<WorkloadDelay> {
    let count = count.unwrap_or(0);
    (count < wanted).then(|| WorkloadDelay::waits(format!("{count} of {wanted} pods {what}")))
}

fn deployment_shortage(wanted: i32, status: &DeploymentStatus) -> Option<String> {
    let all = status.replicas.unwrap_or(0);
    let updated = status.updated_replicas.unwrap_or(0);
    let available = status.available_replicas.unwrap_or(0);
    if updated < wanted {
        Some(format!("{updated} of {wanted} new replicas created"))
    } else if all > updated {
        Some(match all.saturating_sub(updated) {
            1 => "1 old replica pending termination".to_owned(),
            n => format!("{n} old replicas pending termination"),
        })
    } else {
        (available < updated).then(|| format!("{available} of {updated} new replicas available"))
    }
}

/// Why a pod is not ready.
#[derive(Clone, Debug, PartialEq)]
pub enum PodDelay<'a> {
    /// It waits for another service of its Compose project.
    Gated {
        namespace: &'a str,
        pod: &'a str,
    },
    Unschedulable {
        message: &'a str,
    },
    Waiting {
        container: &'a ContainerStatus,
        obstacle: Option<StartObstacle>,
        /// Whether the container has crashed too often to recover.
        keeps_crashing: bool,
    },
    SiteFails(SiteCheckFailure<'a>),
    NotReady,
}

impl<'a> PodDelay<'a> {
    /// `None` if the pod is ready.
    pub fn of(pod: &'a Pod) -> Option<PodDelay<'a>> {
        if status::holds(pod, "Ready") {
            return None;
        }
        let mut gates = pod.spec.iter().flat_map(|spec| spec.scheduling_gates.iter().flatten());
        if gates.any(|gate| gate.name == compose::DEPENDS_ON) {
            return Some(PodDelay::Gated {
                namespace: pod.metadata.namespace.as_deref().unwrap_or("default"),
                pod: pod.metadata.name.as_deref().unwrap_or_default(),
            });
        }
        if let Some(unscheduled) = status::condition(pod, "PodScheduled").filter(|it| it.status == "False") {
            return Some(PodDelay::Unschedulable { message: unscheduled.message.as_deref().unwrap_or_default() });
        }
        Some(match unfinished_containers(pod).find(|container| status::waiting_reason(container).is_some()) {
            Some(container) => PodDelay::Waiting {
                container,
                obstacle: StartObstacle::of(pod, container),
                keeps_crashing: keeps_crashing(pod, container),
            },
            None => SiteCheckFailure::of(pod).map_or(PodDelay::NotReady, PodDelay::SiteFails),
        })
    }

    pub fn outlook(&self) -> RolloutOutlook {
        match self {
            PodDelay::Waiting { obstacle: Some(StartObstacle::Image(kind)), keeps_crashing, .. }
                if kind.is_fault_of_pod() || !keeps_crashing =>
            {
                RolloutOutlook::of_pull(*kind)
            }
            _ if self.needs_a_change() => RolloutOutlook::Stuck,
            PodDelay::Gated { .. } | PodDelay::Unschedulable { .. } => RolloutOutlook::Stuck,
            PodDelay::Waiting { obstacle: Some(volume @ StartObstacle::Volume { kind, .. }), .. }
                if volume.is_fault_of_pod() || *kind == VolumeFailureKind::SecondWriter =>
            {
                RolloutOutlook::Stuck
            }
            PodDelay::Waiting { .. } | PodDelay::SiteFails(_) | PodDelay::NotReady => RolloutOutlook::Waits,
        }
    }

    /// Whether one look at the pod shows that waiting is useless. A volume or the runtime may need some more attempts.
    pub fn needs_a_change(&self) -> bool {
        let PodDelay::Waiting { obstacle, keeps_crashing, .. } = self else { return false };
        *keeps_crashing
            || matches!(obstacle, Some(it @ (StartObstacle::Image(_) | StartObstacle::Config)) if it.is_fault_of_pod())
    }
}

/// What follows the name of the pod in a sentence.
impl fmt::Display for PodDelay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PodDelay::Gated { namespace, pod } => write!(
                f,
                "is not scheduled: it waits for another service, a volume or a node; \
                 `copepod why pod/{pod} -n {namespace}` says which"
            ),
            PodDelay::Unschedulable { message } => write!(f, "is not scheduled: {message}"),
            PodDelay::Waiting { container, .. } if status::waiting_reason(container) == Some("CrashLoopBackOff") => {
                write_crashes(f, container)
            }
            PodDelay::Waiting { container, obstacle, .. } => {
                // `ErrImagePull` and `ImagePullBackOff` alternate for the same failure, which is reported once.
                let reason = match obstacle {
                    Some(StartObstacle::Image(kind)) => kind.waiting_reason(),
                    _ => status::waiting_reason(container).unwrap_or_default(),
                };
                f.write_str(format!("is waiting: {reason} {}", obstacles::waiting_message(container)).trim_end())
            }
            PodDelay::SiteFails(failure) => write!(f, "does not take over: {}", failure.message),
            PodDelay::NotReady => f.write_str("is not ready yet"),
        }
    }
}

/// Describes a container that waits for its next restart. The node's own message has only the back-off and a UID.
fn write_crashes(f: &mut fmt::Formatter<'_>, container: &ContainerStatus) -> fmt::Result {
    let end = status::last_terminated(container);
    let verb = match (end.is_some_and(|end| end.exit_code == 0), container.restart_count) {
        (true, 0) => "has exited",
        (true, _) => "keeps exiting",
        (false, 0) => "has crashed",
        (false, _) => "keeps crashing",
    };
    write!(f, "{verb} (container {}", container.name)?;

    if let Some(end) = end {
        match (end.reason.as_deref(), end.message.as_deref()) {
            (Some("OOMKilled"), _) => f.write_str(", out of memory")?,
            (Some("StartError"), Some(why)) => write!(f, ", {why}")?,
            _ => write!(f, ", exit code {}", end.exit_code)?,
        }
    }

    match container.restart_count {
        0 => f.write_str(")"),
        1 => f.write_str(", 1 restart)"),
        count => write!(f, ", {count} restarts)"),
    }
}

/// The name of a container that has crashed too often to recover.
pub fn crashing_container(pod: &Pod) -> Option<&str> {
    unfinished_containers(pod).find(|it| keeps_crashing(pod, it)).map(|container| container.name.as_str())
}

fn keeps_crashing(pod: &Pod, container: &ContainerStatus) -> bool {
    let is_first_start =
        pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(tasks::FIRST_START_ANNOTATION));
    let limit = if is_first_start { FIRST_START_CRASHES_MAX } else { CRASHES_MAX };

    container.restart_count >= limit || tasks::has_reached_restart_limit(container)
}

/// All but the init containers and tasks that have succeeded.
fn unfinished_containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let is_done = |init: &ContainerStatus| status::terminated(init).is_some_and(|end| end.exit_code == 0);
    let regular = status::containers(pod).iter().filter(move |container| !tasks::has_finished(pod, container));
    status::init_containers(pod).iter().filter(move |init| !is_done(init)).chain(regular)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::FromJson;

    fn deployment(status: Value) -> Deployment {
        Deployment::from_value(&json!({"metadata": {"generation": 2}, "spec": {"replicas": 3}, "status": status}))
            .unwrap()
    }

    #[test]
    fn a_rollout_waits_for_what_is_missing() {
        let why = |generation: i64, n_pods: i32| {
            let status = json!({"observedGeneration": generation, "updatedReplicas": 3, "replicas": n_pods, "availableReplicas": 3});
            WorkloadDelay::of_deployment(&deployment(status)).map(|delay| delay.why).unwrap_or_default()
        };
        let expected = ["1 old replica pending termination", "", "waiting for the change to be seen"];
        assert_eq!([why(2, 4), why(2, 3), why(1, 3)], expected);
    }

    #[test]
    fn a_rollback_is_a_failure_although_all_pods_are_available() {
        let outlook = |message: &str, is_marked: bool| {
            let failed =
                json!({"type": "Progressing", "status": "False", "reason": DEADLINE_EXCEEDED, "message": message});
            let mark = json!({"type": ROLLED_BACK_CONDITION, "status": if is_marked { "True" } else { "False" }});
            let status = json!({
                "observedGeneration": 2, "updatedReplicas": 3, "replicas": 3, "availableReplicas": 3,
                "conditions": [failed, mark],
            });
            WorkloadDelay::of_deployment(&deployment(status)).map(|delay| delay.outlook)
        };
        assert_eq!(outlook("any words", true), Some(RolloutOutlook::Hopeless));
        assert_eq!(outlook("ReplicaSet \"web-1\" has timed out progressing.", false), None);
    }

    #[test]
    fn a_stateful_set_is_ready_when_all_beyond_its_partition_are_new() {
        let why = |n_updated: u64, n_ready: u64| {
            let spec = json!({"replicas": 3, "updateStrategy": {"rollingUpdate": {"partition": 1}}});
            let set = json!({"spec": spec, "status": {"updatedReplicas": n_updated, "availableReplicas": n_ready}});
            WorkloadDelay::of_stateful_set(&StatefulSet::from_value(&set).unwrap()).map(|it| it.why).unwrap_or_default()
        };
        assert_eq!([why(1, 3), why(2, 2), why(2, 3)], ["1 of 2 pods updated", "2 of 3 pods available", ""]);
    }

    #[test]
    fn a_crash_is_described_by_its_exit_code() {
        for (reason, code, restarts, expected) in [
            ("Error", 3, 3, "keeps crashing (container web, exit code 3, 3 restarts)"),
            ("OOMKilled", 137, 0, "has crashed (container web, out of memory)"),
            ("Completed", 0, 1, "keeps exiting (container web, exit code 0, 1 restart)"),
        ] {
            let container = json!({
                "name": "web", "restartCount": restarts,
                "state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 8s"}},
                "lastState": {"terminated": {"reason": reason, "exitCode": code}},
            });
            let pod = Pod::from_value(&json!({"status": {"containerStatuses": [container]}})).unwrap();
            assert_eq!(PodDelay::of(&pod).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn a_pod_is_given_up_only_if_nothing_can_help() {
        use RolloutOutlook::{Hopeless, Stuck, Waits};
        let table = [
            ("ImagePullBackOff", ("image.copepod.io/c", "ImageNotFound"), 0, Hopeless, true),
            ("ErrImagePull", ("image.copepod.io/c", "RegistryUnreachable"), 0, Waits, false),
            ("ErrImagePull", ("image.copepod.io/c", "RateLimited"), 0, Waits, false),
            ("ErrImagePull", ("image.copepod.io/c", "WrongArchitecture"), 0, Stuck, false),
            ("InvalidImageName", ("Initialized", ""), 0, Hopeless, true),
            ("CreateContainerConfigError", ("Initialized", ""), 0, Stuck, true),
            ("ContainerCreating", ("volume.copepod.io/v", "SourceNotFound"), 0, Stuck, false),
            ("ContainerCreating", ("volume.copepod.io/v", "FailedMount"), 0, Waits, false),
            ("CrashLoopBackOff", ("Initialized", ""), 1, Waits, false),
            ("CrashLoopBackOff", ("Initialized", ""), 3, Stuck, true),
            ("RestartLimitReached", ("Initialized", ""), 0, Stuck, true),
        ];
        for (waiting, (type_, reason), n_restarts, outlook, needs_a_change) in table {
            let state = json!({"waiting": {"reason": waiting, "message": "access denied, not found"}});
            let pod = Pod::from_value(&json!({"status": {
                "conditions": [{"type": type_, "status": "False", "reason": reason}],
                "initContainerStatuses": [{"name": "c", "restartCount": n_restarts, "state": state}],
            }}));
            let pod = pod.unwrap();
            let delay = PodDelay::of(&pod).unwrap();
            assert_eq!((delay.outlook(), delay.needs_a_change()), (outlook, needs_a_change), "{waiting} {reason}");
        }
    }
}
