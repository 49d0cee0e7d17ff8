//! The verdict on one workload, from its own status and from the pods of its newest template.
//!
//! The release controller publishes these verdicts in the status of a Release. A client that has no such status lists
//! the objects and calls the same function.

use std::{fmt, sync::Arc};

use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{PersistentVolumeClaim, Pod},
};
use serde::{Deserialize, Serialize};

use super::{
    AUTO_ROLLBACK, AWAITS_SERVICE, FAILED_CONTAINER, HELD_CONDITION, MIGRATION, REVISION,
    verdict::{PodDelay, RolloutFailure, RolloutOutlook, WorkloadDelay, crashing_container},
};
use crate::{
    Key, Object, Resource, Timestamp,
    compose::PROJECT_LABEL,
    config_copies,
    json::list_at,
    persistent_volumes::{self, STORAGE_PROVISIONER_ANNOTATIONS},
    pod::status,
    previews::PreviewCopyState,
    resource::{
        CONTROLLER_REVISIONS, DAEMON_SETS, DEPLOYMENTS, JOBS, PERSISTENT_VOLUME_CLAIMS, PODS, REPLICA_SETS,
        STATEFUL_SETS,
    },
};

/// The resources that have a verdict.
pub const WORKLOADS: [Resource; 5] = [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, JOBS, PODS];

const REVISION_HASH: &str = "controller-revision-hash";

/// How many pods of a workload are examined. The others usually have the same problems.
const EXAMINED_MAX: usize = 20;

/// Explains the wait for a Compose service that its author may not think of as a task.
const RUNNING_TASK: &str = "it is still running; a service with `restart: \"no\"` and no ports is a task that is \
                            expected to exit, so set `restart: unless-stopped` if it should keep running";

/// The objects that a verdict is based on: a server's view, or a client's lists.
pub trait WorkloadObjects {
    fn find(&self, key: &Key) -> Option<&Arc<Object>>;

    /// Returns the objects that have this uid among their owners.
    fn owned_by(&self, uid: &str) -> Vec<&Arc<Object>>;

    fn pods<'a>(&'a self, namespace: &'a str) -> Vec<&'a Arc<Object>>;
}

/// Why a workload is not ready.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkloadVerdict {
    /// The workload, such as `deployment/web`.
    pub object: String,
    pub outlook: RolloutOutlook,
    pub reason: String,
    /// The pod that the reason is about.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pod: String,
    /// The container of that pod whose log shows why it crashes.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub container: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<AutomaticRollback>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AutomaticRollback {
    /// The workload asks for it, and its controller decides within about ten seconds.
    Possible,
    Done,
}

impl WorkloadVerdict {
    pub fn new(workload: &Key, outlook: RolloutOutlook, reason: impl Into<String>) -> WorkloadVerdict {
        let object = config_copies::label(&workload.resource, workload.name());
        WorkloadVerdict { object, outlook, reason: reason.into(), ..WorkloadVerdict::default() }
    }

    pub fn is_stuck(&self) -> bool {
        self.outlook == RolloutOutlook::Stuck
    }

    pub fn has_failed(&self) -> bool {
        self.outlook == RolloutOutlook::Hopeless
    }

    /// Counts an unschedulable pod with PVCs as waiting, for a reader who cannot see whether those are being bound.
    pub fn allow_for_volumes(&mut self, objects: &dyn WorkloadObjects, namespace: &str) {
        self.wait_if(objects, namespace, |pod, delay| {
            matches!(delay, PodDelay::Unschedulable { .. }) && persistent_volumes::claims(pod).next().is_some()
        });
    }

    /// Counts a pod as waiting unless its workload has to change, because room or another service may become available.
    pub fn allow_for_cluster(&mut self, objects: &dyn WorkloadObjects, namespace: &str) {
        self.wait_if(objects, namespace, |_, delay| !delay.needs_a_change());
    }

    /// Counts a rollout that is held for another service as stuck, like a pod that waits for one. This is for a reader
    /// who also judges that service, and therefore keeps waiting for as long as it makes progress.
    pub fn defer_to_dependency(&mut self, workload: &Object) {
        let mut conditions = list_at(workload.value(), "status.conditions").iter();
        if self.outlook == RolloutOutlook::Waits
            && is_observed(workload)
            && conditions.any(|it| it["type"] == HELD_CONDITION && it["reason"] == AWAITS_SERVICE)
        {
            self.outlook = RolloutOutlook::Stuck;
        }
    }

    fn wait_if(&mut self, objects: &dyn WorkloadObjects, namespace: &str, may_wait: fn(&Pod, &PodDelay<'_>) -> bool) {
        let pod = objects.find(&Key::new(PODS, namespace, self.pod.as_str())).and_then(|pod| pod.typed::<Pod>().ok());
        if self.is_stuck() && pod.is_some_and(|pod| PodDelay::of(pod).is_some_and(|delay| may_wait(pod, &delay))) {
            self.outlook = RolloutOutlook::Waits;
        }
    }
}

impl fmt::Display for WorkloadVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.object, self.reason)
    }
}

/// Returns why a workload is not ready, or `None` if it is ready or complete.
pub fn judge(objects: &dyn WorkloadObjects, key: &Key, now: Timestamp) -> Option<WorkloadVerdict> {
    // A Job may have itself deleted when it ends.
    let is_job = key.resource == JOBS;
    let Some(workload) = objects.find(key) else {
        return (!is_job).then(|| WorkloadVerdict::new(key, RolloutOutlook::Hopeless, "it was deleted"));
    };
    if !is_job && workload.meta.is_terminating() {
        return Some(WorkloadVerdict::new(key, RolloutOutlook::Hopeless, "it is being deleted"));
    }

    let WorkloadDelay { outlook, why } = WorkloadDelay::of(workload, now)?;
    let mut verdict = WorkloadVerdict::new(key, outlook, why);
    if outlook == RolloutOutlook::Waits && is_running_compose_task(workload) {
        RUNNING_TASK.clone_into(&mut verdict.reason);
    }
    if rollout_failure(workload).is_some_and(RolloutFailure::is_rollback) {
        let (pod, container) = failed_container(objects, workload).unwrap_or_default();
        let rollback = Some(AutomaticRollback::Done);
        return Some(WorkloadVerdict { pod: pod.to_owned(), container: container.to_owned(), rollback, ..verdict });
    }
    if workload.meta.annotations.get(AUTO_ROLLBACK) == Some("true") {
        verdict.rollback = Some(AutomaticRollback::Possible);
    }

    for (object, pod) in unready_pods(objects, workload) {
        let Some(delay) = PodDelay::of(&pod).filter(|_| !object.facts().has_ended()) else { continue };
        let crashing = crashing_container(&pod);
        let copy = awaited_copy(objects, key.namespace(), &pod);
        if let Some((claim, PreviewCopyState::Failed(why))) = &copy {
            return Some(WorkloadVerdict::new(key, RolloutOutlook::Hopeless, format!("PVC {claim}: {why}")));
        }

        let outlook = match delay.outlook() {
            RolloutOutlook::Stuck if copy.is_some() => RolloutOutlook::Waits,
            RolloutOutlook::Hopeless if verdict.rollback.is_some() => RolloutOutlook::Stuck,
            // A Job decides how often its pods may fail.
            RolloutOutlook::Stuck if is_job && crashing.is_some() => RolloutOutlook::Waits,
            RolloutOutlook::Stuck if is_about_to_clear(objects, workload, &pod, &delay) => RolloutOutlook::Waits,
            outlook => outlook,
        };

        let is_first_waiting = verdict.outlook == RolloutOutlook::Waits && verdict.pod.is_empty();
        if outlook > verdict.outlook || is_first_waiting {
            let name = object.key.name();
            let (pod, container) = (name.to_owned(), crashing.unwrap_or_default().to_owned());
            verdict = WorkloadVerdict { outlook, reason: format!("pod {name} {delay}"), pod, container, ..verdict };
        } else if verdict.pod.is_empty()
            && rollout_failure(workload).is_some()
            && let PodDelay::SiteFails(_) = delay
        {
            // A missed deadline does not say which response the pod gave.
            verdict.pod = object.key.name().to_owned();
            verdict.reason = format!("{} Pod {} {delay}", verdict.reason, verdict.pod);
        }
    }
    Some(verdict)
}

/// Returns since when the Job of a Compose task has been running. Such a service may never exit.
pub fn task_running_since(objects: &dyn WorkloadObjects, key: &Key) -> Option<Timestamp> {
    let job = objects.find(key).filter(|job| is_running_compose_task(job))?;
    let pods = owned(objects, job, &PODS).into_iter().filter_map(|pod| pod.typed::<Pod>().ok());
    pods.flat_map(status::containers).filter_map(status::running_since).max()
}

/// Returns how the controller of a Deployment has given up its newest rollout, if it has.
pub fn rollout_failure(workload: &Object) -> Option<RolloutFailure<'_>> {
    if workload.key.resource != DEPLOYMENTS || !is_observed(workload) {
        return None;
    }
    RolloutFailure::of(workload.typed::<Deployment>().ok()?.status.as_ref()?)
}

/// Returns the pod and the container whose crash has failed the newest revision of a Deployment.
pub fn failed_container<'a>(objects: &'a dyn WorkloadObjects, deployment: &Object) -> Option<(&'a str, &'a str)> {
    present_replica_set(objects, deployment)?.meta.annotations.get(FAILED_CONTAINER)?.split_once('/')
}

/// Returns some pods of the newest template that are not ready. Older pods may be broken, which is often why it came.
pub fn unready_pods<'a>(objects: &'a dyn WorkloadObjects, workload: &'a Arc<Object>) -> Vec<(&'a Arc<Object>, Pod)> {
    let pods = match &workload.key.resource {
        own if *own == PODS => vec![workload],
        own if *own == JOBS => owned(objects, workload, &PODS),
        _ if is_observed(workload) => pods_of_present_template(objects, workload).unwrap_or_default(),
        _ => Vec::new(),
    };
    let unready = pods.into_iter().filter(|pod| !pod.facts().is_ready).take(EXAMINED_MAX);
    unready.filter_map(|pod| Some((pod, pod.decoded().ok()?))).collect()
}

/// Returns the ReplicaSet of the newest template that a Deployment's controller has observed, if it exists yet.
pub fn present_replica_set<'a>(objects: &'a dyn WorkloadObjects, deployment: &Object) -> Option<&'a Arc<Object>> {
    let revision = deployment.meta.annotations.get(REVISION);
    let sets = owned(objects, deployment, &REPLICA_SETS);
    let set = sets.into_iter().find(|set| set.meta.annotations.get(REVISION) == revision)?;

    // A Deployment keeps its revision until the new set is created. `Recreate` stops the old pods before that, and a new
    // replica count is applied first too. Meanwhile, the pods of that revision are not counted as updated.
    let count = |object: &Object, field: &str| object.value()["status"][field].as_i64().unwrap_or(0);
    let is_outdated = count(set, "replicas") > 0 && count(deployment, "updatedReplicas") == 0;
    (!is_outdated).then_some(set)
}

/// Returns the pods of a workload's newest template, or `None` if the object keeps no pods running. A stuck rollout also
/// has ready pods of an earlier template.
pub fn pods_of_present_template<'a>(
    objects: &'a dyn WorkloadObjects,
    workload: &Object,
) -> Option<Vec<&'a Arc<Object>>> {
    let with_hash = |hash: Option<&str>| {
        owned(objects, workload, &PODS).into_iter().filter(|pod| pod.meta.labels.get(REVISION_HASH) == hash).collect()
    };
    Some(match &workload.key.resource {
        own if *own == DEPLOYMENTS => {
            present_replica_set(objects, workload).map(|set| owned(objects, set, &PODS)).unwrap_or_default()
        }
        own if *own == STATEFUL_SETS => with_hash(workload.value()["status"]["updateRevision"].as_str()),
        own if *own == DAEMON_SETS => {
            let revisions = owned(objects, workload, &CONTROLLER_REVISIONS);
            let newest = revisions.iter().max_by_key(|it| it.value()["revision"].as_i64());
            with_hash(newest.and_then(|it| it.meta.labels.get(REVISION_HASH)))
        }
        _ => return None,
    })
}

/// Returns whether the controller of a workload has seen its newest spec.
pub fn is_observed(workload: &Object) -> bool {
    workload.value()["status"]["observedGeneration"].as_i64() >= Some(workload.meta.generation)
}

fn owned<'a>(objects: &'a dyn WorkloadObjects, owner: &Object, resource: &Resource) -> Vec<&'a Arc<Object>> {
    let mut owned = objects.owned_by(&owner.meta.uid);
    owned.retain(|it| {
        it.key.resource == *resource && it.key.namespace() == owner.key.namespace() && !it.meta.is_terminating()
    });
    owned
}

/// Returns a PVC of a preview's pod that does not have the parent's data yet. A failed copy comes first.
fn awaited_copy(objects: &dyn WorkloadObjects, namespace: &str, pod: &Pod) -> Option<(String, PreviewCopyState)> {
    let copies = persistent_volumes::claims(pod).filter_map(|(_, name, _)| {
        let claim = objects.find(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, name.as_str()))?;
        Some((name, PreviewCopyState::of(claim.typed().ok()?)?))
    });
    copies.min_by_key(|(_, state)| *state == PreviewCopyState::Running)
}

/// Returns whether a pod that looks stuck only waits for a node, a volume, or the end of another pod.
fn is_about_to_clear(objects: &dyn WorkloadObjects, workload: &Object, pod: &Pod, delay: &PodDelay<'_>) -> bool {
    let namespace = workload.key.namespace();
    if let PodDelay::Unschedulable { message } = delay {
        let keys =
            persistent_volumes::claims(pod).map(|(_, name, _)| Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, name));
        let mut claims = keys.filter_map(|key| objects.find(&key)?.typed().ok());
        if awaits_node(message) || claims.any(is_being_bound) {
            return true;
        }
    }

    // The old pods of a Deployment belong to its other ReplicaSets.
    let sets = owned(objects, workload, &REPLICA_SETS);
    let owners: Vec<&str> = sets.iter().map(|set| set.meta.uid.as_str()).chain([workload.meta.uid.as_str()]).collect();
    let project = pod.metadata.labels.as_ref().and_then(|labels| labels.get(PROJECT_LABEL));
    objects.pods(namespace).iter().any(|other| is_making_room(other, &owners, project.map(String::as_str)))
}

/// Returns whether the scheduler has passed over a node that may only be starting or rebooting.
fn awaits_node(message: &str) -> bool {
    let signs = ["taint {node.kubernetes.io/", "node(s) were unschedulable", "no nodes available"];
    signs.iter().any(|sign| message.contains(sign))
}

/// Returns whether a provisioner is at work on a PVC, or it waits for a volume that exists or is made by hand. One that
/// waits for its first consumer is bound only after the scheduler has found a node.
fn is_being_bound(claim: &PersistentVolumeClaim) -> bool {
    let Some(spec) = &claim.spec else { return false };
    let is_pending = claim.status.as_ref().and_then(|status| status.phase.as_deref()).is_none_or(|it| it == "Pending");
    let mut annotations = claim.metadata.annotations.iter().flatten();
    let has_provisioner = annotations.any(|(key, _)| STORAGE_PROVISIONER_ANNOTATIONS.contains(&key.as_str()));
    let is_static = spec.volume_name.is_some() || spec.storage_class_name.as_ref().is_none_or(String::is_empty);
    is_pending && (has_provisioner || is_static)
}

/// Returns whether a pod is terminating, and belongs to one of these owners or to this Compose project.
fn is_making_room(pod: &Object, owners: &[&str], project: Option<&str>) -> bool {
    let is_owned = pod.meta.controller().is_some_and(|controller| owners.contains(&controller.uid.as_str()));
    pod.meta.is_terminating() && (is_owned || project.is_some() && pod.meta.labels.get(PROJECT_LABEL) == project)
}

/// Returns whether a workload is the running Job of a Compose service that is never restarted, and is no migration.
fn is_running_compose_task(workload: &Object) -> bool {
    workload.meta.labels.get(PROJECT_LABEL).is_some()
        && !workload.meta.annotations.contains_key(MIGRATION)
        && workload.value()["spec"]["backoffLimit"] == 0
        && workload.value()["status"]["ready"].as_u64() > Some(0)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{EncodedObject, FromJson, Revision};

    fn object(resource: Resource, value: &Value) -> Object {
        Object::store(Key::new(resource, "default", "web"), &EncodedObject::encode(value), Revision(1)).unwrap()
    }

    #[test]
    fn only_a_node_that_may_return_is_awaited() {
        assert!(awaits_node("1 node(s) had untolerated taint {node.kubernetes.io/unreachable: }."));
        assert!(!awaits_node("1 node(s) had untolerated taint {gpu: }, 2 Insufficient cpu."));
    }

    #[test]
    fn a_pvc_that_waits_for_its_first_consumer_is_no_reason_to_wait() {
        let waits = |annotations: Value, class: &str, phase: &str| {
            let claim = json!({
                "metadata": {"annotations": annotations}, "spec": {"storageClassName": class}, "status": {"phase": phase},
            });
            is_being_bound(&PersistentVolumeClaim::from_value(&claim).unwrap())
        };
        let provisioned = json!({"volume.kubernetes.io/storage-provisioner": "disks.example"});
        assert!(waits(provisioned.clone(), "fast", "Pending") && waits(json!({}), "", "Pending"));
        assert!(!waits(provisioned, "fast", "Bound") && !waits(json!({}), "local", "Pending"));
    }

    #[test]
    fn only_a_running_compose_job_without_retries_gets_advice_about_restart() {
        for (label, retries, ready, expected) in [
            (PROJECT_LABEL, 0, 1, true),
            (PROJECT_LABEL, 0, 0, false),
            (PROJECT_LABEL, 3, 1, false),
            ("app", 0, 1, false),
        ] {
            let job = json!({
                "metadata": {"labels": {label: "shop"}}, "spec": {"backoffLimit": retries}, "status": {"ready": ready},
            });
            assert_eq!(is_running_compose_task(&object(JOBS, &job)), expected, "{job}");
        }
    }

    #[test]
    fn a_pod_is_not_stuck_while_one_of_its_project_terminates() {
        let pod = |project: &str, deleted: Option<&str>| {
            object(PODS, &json!({"metadata": {"labels": {PROJECT_LABEL: project}, "deletionTimestamp": deleted}}))
        };
        let deleted = Some("2030-01-01T00:00:00Z");
        let others = [pod("shop", deleted), pod("shop", None), pod("blog", deleted)];
        assert_eq!(others.map(|other| is_making_room(&other, &[], Some("shop"))), [true, false, false]);
    }
}
