//! What a drain observes of one workload: its pods, counted and sorted by where they are.

use std::sync::Arc;

use copepod_api::{
    FromJson, Object, Op, Precondition, Timestamp,
    drain::DrainedWorkload,
    k8s_openapi::api::{
        apps::v1::Deployment,
        core::v1::{Pod, PodCondition, PodTemplateSpec},
    },
    persistent_volumes,
    pod::status,
    resource::{DEPLOYMENTS, PODS, REPLICA_SETS},
    rollouts,
};
use copepod_store::View;
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::Value;

use crate::{
    controller_refs::{controller_of, find_workload},
    pods, time,
    workloads::{compose::host_paths, finished_tasks, pod_moves, replica_failure},
};

/// What replaces the pods of a workload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Replacer {
    /// A built-in controller keeps a number of replicas.
    Set,
    /// A Job starts a pod again after a delay, if it has attempts left. A drain does not wait for that.
    Job,
    /// A program outside the control plane may or may not create a replacement.
    Operator,
    /// The pod has no controller, or its controller is another pod.
    Nobody,
}

/// The pods of a workload at one moment.
pub struct WorkloadPods<'v> {
    /// The workload, if it is of a built-in kind and still exists.
    pub object: Option<&'v Object>,
    pub replacer: Replacer,
    /// How many replicas the workload asks for. An operator's number is not known, and counts as unlimited.
    pub wanted: usize,
    /// Pods that still have to be evicted, in the order of their nodes and names.
    pub leaving: Vec<&'v Arc<Object>>,
    /// Pods that are terminating on the nodes that are being drained.
    pub terminating: Vec<&'v Arc<Object>>,
    /// Pods that have a node and are not terminating, including those in `leaving`.
    pub placed: Vec<&'v Arc<Object>>,
    /// Those of `placed` that are not available.
    pub unavailable: Vec<&'v Arc<Object>>,
    /// Pods without a node.
    pub pending: Vec<&'v Arc<Object>>,
    /// When the next ready pod becomes available.
    pub next_available: Option<Timestamp>,
}

/// The fields that Deployments, ReplicaSets, ReplicationControllers, StatefulSets and Jobs have in common.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WorkloadSpec {
    replicas: Option<usize>,
    min_ready_seconds: i32,
    #[serde(deserialize_with = "decode_template")]
    template: PodTemplateSpec,
}

/// What a workload asks of its pods.
struct ReplicaRules {
    replicas: Option<usize>,
    min_ready_seconds: i32,
    min_uptime: u32,
}

impl ReplicaRules {
    /// Every step of a drain looks at all of its workloads, so a Deployment's decoded form is reused.
    fn of(workload: Option<&Object>) -> ReplicaRules {
        let deployment = workload.filter(|it| it.key.resource == DEPLOYMENTS);
        if let Some(spec) = deployment.and_then(|it| it.typed::<Deployment>().ok()?.spec.as_ref()) {
            return ReplicaRules {
                replicas: spec.replicas.and_then(|replicas| usize::try_from(replicas).ok()),
                min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
                min_uptime: rollouts::min_uptime(&spec.template),
            };
        }

        let spec = workload.and_then(|it| WorkloadSpec::deserialize(&it.value()["spec"]).ok());
        let WorkloadSpec { replicas, min_ready_seconds, template } = spec.unwrap_or_default();
        ReplicaRules { replicas, min_ready_seconds, min_uptime: rollouts::min_uptime(&template) }
    }
}

/// Calls the shared decoder, because the derived code would compile a second decoder of pods.
fn decode_template<'de, D: Deserializer<'de>>(template: D) -> Result<PodTemplateSpec, D::Error> {
    PodTemplateSpec::from_value(&Value::deserialize(template)?).map_err(Error::custom)
}

/// The workload that a pod belongs to. A pod that another pod controls is its own workload, because the drain does not
/// affect that other pod.
pub fn of_pod(view: &View, pod: &Object) -> DrainedWorkload {
    let namespace = pod.key.namespace().to_owned();
    let Some(mut owner) = pod.meta.controller().filter(|owner| owner.kind != "Pod") else {
        let name = pod.key.name().to_owned();
        return DrainedWorkload { namespace, name, kind: "Pod".to_owned(), uid: pod.meta.uid.clone() };
    };

    if let Some(set) = controller_of(view, pod)
        && controller_of(view, set).is_some_and(|above| above.key.resource == DEPLOYMENTS)
    {
        owner = set.meta.controller().unwrap_or(owner);
    }
    DrainedWorkload { namespace, name: owner.name.clone(), kind: owner.kind.clone(), uid: owner.uid.clone() }
}

/// Whether another node could run a pod like this one if this one were gone. The error says why none could.
pub fn fits_elsewhere(view: &View, pod: &Object) -> Result<(), String> {
    if let Some(reason) = host_paths::reason_to_stay(view, pod) {
        return Err(reason);
    }
    host_paths::node_selector(view, pod)?;

    for claim in pod_moves::single_node_claims(view, pod) {
        let volume = view.bound_volume(pod.key.namespace(), claim);
        let place = volume.as_ref().and_then(|volume| persistent_volumes::local(volume.spec.as_ref()?));
        if place.is_some_and(|(node, _)| pod.node.as_deref() == Some(node)) {
            return Err(format!("the local volume of PVC {claim} is there"));
        }
    }

    let mut replacement = pod.decoded::<Pod>().map_err(|error| error.to_string())?;
    if let Some(spec) = &mut replacement.spec {
        spec.node_name = None;
        spec.volumes.iter_mut().for_each(|volumes| volumes.retain(|volume| volume.ephemeral.is_none()));
    }

    let mut fork = view.clone();
    let deletion = Op::Delete { key: pod.key.clone(), expect: Precondition::Any };
    fork.apply_op(&deletion, view.at()).map_err(|error| error.to_string())?;
    match copepod_scheduler::choose_node(&fork, &replacement) {
        Ok(_) => Ok(()),
        Err(why) => Err(format!("its pods fit on no other node ({})", why.trim_end_matches('.'))),
    }
}

/// The scheduler's verdict on a pod without a node, unless the pod is about to get one.
pub fn unschedulable(pod: &Object) -> Option<String> {
    let condition = scheduling_condition(pod)?;
    if is_being_placed(pod) || condition.reason.as_deref() != Some("Unschedulable") {
        return None;
    }
    condition.message
}

/// Whether the scheduler has chosen a node, and waits there for preempted pods to exit or for volumes to be created.
pub fn is_being_placed(pod: &Object) -> bool {
    let status = pod.decoded::<Pod>().ok().and_then(|pod| pod.status);
    status.and_then(|status| status.nominated_node_name).is_some_and(|node| !node.is_empty())
}

pub fn is_gated(pod: &Object) -> bool {
    !pod.value()["spec"]["schedulingGates"][0].is_null()
}

/// Why a pod is not running or not ready, as far as its status says.
pub fn obstacle(pod: &Object) -> Option<String> {
    if pod.node.is_none() {
        return scheduling_condition(pod)?.message;
    }

    let status = pod.decoded::<Pod>().ok()?.status?;
    let containers = status.init_container_statuses.into_iter().chain(status.container_statuses).flatten();
    let mut waits = containers.filter_map(|container| container.state?.waiting);
    let wait = waits.find(|wait| !matches!(wait.reason.as_deref(), Some("ContainerCreating" | "PodInitializing")))?;
    wait.message.or(wait.reason)
}

fn scheduling_condition(pod: &Object) -> Option<PodCondition> {
    let pod = pod.decoded::<Pod>().ok()?;
    status::condition(&pod, "PodScheduled").filter(|condition| condition.status == "False").cloned()
}

impl<'v> WorkloadPods<'v> {
    /// `on_drained_nodes` are those of the workload's pods that the drains have to remove.
    pub fn observe(
        view: &'v View,
        workload: &DrainedWorkload,
        on_drained_nodes: Vec<&'v Arc<Object>>,
        now: Timestamp,
    ) -> WorkloadPods<'v> {
        let object = find_workload(view, &workload.kind, &workload.namespace, &workload.name);
        let object = object.filter(|object| object.meta.uid == workload.uid);
        let spec = ReplicaRules::of(object);

        let replacer = match workload.kind.as_str() {
            "Deployment" | "ReplicaSet" | "ReplicationController" | "StatefulSet" => Replacer::Set,
            "Job" => Replacer::Job,
            "Pod" => Replacer::Nobody,
            _ => Replacer::Operator,
        };
        let n_finished = object.map_or(0, |object| finished_tasks::count(view, object));
        let wanted = match replacer {
            Replacer::Set if object.is_some_and(|object| !object.meta.is_terminating()) => {
                spec.replicas.unwrap_or(1).saturating_sub(n_finished)
            }
            Replacer::Operator => usize::MAX,
            _ => 0,
        };

        let (terminating, leaving) = on_drained_nodes.into_iter().partition(|pod| pod.meta.is_terminating());
        let mut observed = WorkloadPods {
            object,
            replacer,
            wanted,
            leaving,
            terminating,
            placed: Vec::new(),
            unavailable: Vec::new(),
            pending: Vec::new(),
            next_available: None,
        };
        for pod in pods_of(view, workload).filter(|pod| !pods::has_ended(pod) && !pod.meta.is_terminating()) {
            observed.count(pod, &spec, time::whole_seconds(now));
        }
        observed
    }

    fn count(&mut self, pod: &'v Arc<Object>, spec: &ReplicaRules, now: Timestamp) {
        if pod.node.is_none() {
            self.pending.push(pod);
            return;
        }
        self.placed.push(pod);

        let uptime_due = pods::uptime_due(pod, spec.min_uptime, now);
        let available_at = pods::available_at(pod, spec.min_ready_seconds, now).max(uptime_due);
        if available_at.is_none_or(|at| at > now) {
            self.unavailable.push(pod);
            self.next_available = self.next_available.into_iter().chain(available_at).min();
        }
    }

    pub fn n_available(&self) -> usize {
        self.placed.len() - self.unavailable.len()
    }

    pub fn is_available(&self, pod: &Object) -> bool {
        self.unavailable.iter().all(|other| other.key != pod.key)
    }

    /// Whether a pod is ready and not in a crash loop, in which it is ready for moments but never available.
    pub fn is_serving(&self, pod: &Object) -> bool {
        pods::is_ready(pod) && (pod.facts().restarts == 0 || self.is_available(pod))
    }

    /// Whether the workload's template sets `nodeName`, so that a replacement would start on the same node.
    pub fn is_pinned(&self) -> bool {
        let node = self.object.and_then(|object| object.value()["spec"]["template"]["spec"]["nodeName"].as_str());
        node.is_some() && self.leaving.iter().all(|pod| pod.node.as_deref() == node)
    }

    /// Whether an operator manages the workload, and may therefore change its disruption budget during a drain.
    pub fn has_operator(&self) -> bool {
        let has_owner = self.object.is_some_and(|object| object.meta.controller().is_some());
        self.replacer == Replacer::Operator || self.replacer == Replacer::Set && has_owner
    }

    /// Why the workload's set cannot create pods, such as a quota that is used up.
    pub fn creation_failure(&self, view: &View) -> Option<String> {
        let object = self.object?;
        let sets = view.dependents(&object.meta.uid).filter(|set| set.key.resource == REPLICA_SETS);
        let mut conditions = sets.map(|set| &**set).chain([object]).flat_map(replica_failure::conditions);
        let failure = conditions.find(replica_failure::is_failure)?;
        failure["message"].as_str().map(str::to_owned)
    }
}

/// The pods that the workload owns, directly or through ReplicaSets.
fn pods_of<'v>(view: &'v View, workload: &DrainedWorkload) -> impl Iterator<Item = &'v Arc<Object>> + use<'v> {
    let sets = view.dependents(&workload.uid).filter(|set| set.key.resource == REPLICA_SETS);
    let through_sets = sets.flat_map(|set| view.dependents(&set.meta.uid));
    view.dependents(&workload.uid).chain(through_sets).filter(|pod| pod.key.resource == PODS)
}
