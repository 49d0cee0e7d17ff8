//! Collects the decisions of one scheduling cycle and turns them into plans.

use std::sync::Arc;

use copepod_api::{
    DeleteOptions, FromJson, Key, Object, Patch, Plan, Request, RequestAction, Timestamp, TypedObject, User,
    json::set_field,
    k8s_openapi::api::core::v1::{
        Event as CoreEvent, Namespace, PersistentVolume, PersistentVolumeClaim, Pod, PodCondition, PodStatus,
    },
    persistent_volumes,
    request::Disruption,
    resource, time,
};
use copepod_store::View;
use serde::Deserialize;
use serde_json::{json, value::RawValue};

use crate::{
    NAME,
    filters::volume_binding::{VolumeChoice, VolumeProvisioner},
    fit_error,
};

/// How many bindings go into one transaction. Enough to share an fsync among many, few enough that a refused one costs
/// little.
const BINDINGS_PER_PLAN: usize = 256;

/// How many events of a kind one scheduling cycle writes. Events are for people; where there are many pods, their
/// conditions say the same.
const EVENTS_MAX: usize = 32;

/// Reason of the condition `PodScheduled=False` for a pod that fits on no node.
pub const UNSCHEDULABLE: &str = "Unschedulable";

pub struct SchedulingDecisions {
    now: Timestamp,
    user: User,
    bindings: Vec<(Arc<Object>, Arc<str>)>,
    /// Bindings of pods whose claims have no volume yet. Each plan also chooses the volume or its node: both are
    /// committed or neither.
    volume_bindings: Vec<Plan>,
    status_updates: Vec<Request>,
    failure_events: Vec<(Arc<Object>, String)>,
    /// Nominations and the deletions of their victims: both are committed or neither.
    preemptions: Vec<Preemption>,
}

struct Preemption {
    pod: Arc<Object>,
    node: Arc<str>,
    victims: Vec<Arc<Object>>,
    note: Option<Request>,
}

impl SchedulingDecisions {
    pub fn new(now: Timestamp) -> SchedulingDecisions {
        SchedulingDecisions {
            now,
            user: User::system("system:kube-scheduler"),
            bindings: Vec::new(),
            volume_bindings: Vec::new(),
            status_updates: Vec::new(),
            failure_events: Vec::new(),
            preemptions: Vec::new(),
        }
    }

    /// `choices`: what happens to the pod's claims that have no volume yet. Where an external provisioner makes a
    /// volume, the pod is not bound until it is there: the provisioner may fail, or make it elsewhere.
    pub fn bind(&mut self, pod: &Arc<Object>, node: &Arc<str>, choices: &[VolumeChoice<'_>]) {
        if choices.is_empty() {
            return self.bindings.push((pod.clone(), node.clone()));
        }
        let mut plan = Plan::nothing();
        if choices.iter().all(|choice| choice.volume.is_some() || choice.unbound.maker == VolumeProvisioner::Agent) {
            plan.push(self.binding(pod, node));
        }
        plan.requests.extend(choices.iter().map(|VolumeChoice { unbound, volume }| match volume {
            Some(volume) => self.reserve(volume, &unbound.claim),
            None => {
                let claim = &unbound.claim;
                let patch = json!({"metadata": {"uid": claim.uid(), "annotations": {persistent_volumes::SELECTED_NODE_ANNOTATION: &**node}}});
                let (namespace, name) = (claim.key().namespace(), claim.key().name());
                let patch = RequestAction::Patch { patch: Patch::Merge(patch) };
                Request::of::<PersistentVolumeClaim>(&self.user, namespace, name, "", patch)
            }
        }));
        self.volume_bindings.push(plan);
    }

    /// Reserves a volume for a claim, which then takes it. Refused if the volume has changed since it was read, as when
    /// another claim was faster.
    fn reserve(&self, volume: &TypedObject<PersistentVolume>, claim: &TypedObject<PersistentVolumeClaim>) -> Request {
        let (namespace, name) = (claim.key().namespace(), claim.key().name());
        let patch = json!({
            "metadata": {"uid": volume.uid(), "resourceVersion": volume.object().revision.to_string()},
            "spec": {"claimRef": {
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": namespace, "name": name, "uid": claim.uid(),
            }},
        });
        Request::merge::<PersistentVolume>(&self.user, "", volume.key().name(), patch)
    }

    fn binding(&self, pod: &Arc<Object>, node: &str) -> Request {
        let object = json!({
            "apiVersion": "v1", "kind": "Binding",
            "metadata": {"name": pod.key.name(), "namespace": pod.key.namespace(), "uid": pod.meta.uid},
            "target": {"apiVersion": "v1", "kind": "Node", "name": node},
        });
        let create = RequestAction::Create { object };
        Request::of::<Pod>(&self.user, pod.key.namespace(), pod.key.name(), "binding", create)
    }

    /// An event about a pod. `None` if the namespace takes no new objects or the event exists: an event must never
    /// cause a plan to be refused.
    fn event(&self, view: &View, pod: &Arc<Object>, kind: &str, reason: &str, message: &str) -> Option<Request> {
        let namespace = pod.key.namespace();
        view.get::<Namespace>("", namespace).filter(|namespace| !namespace.meta().is_terminating())?;
        let name = copepod_api::validation::names::with_suffix(
            pod.key.name(),
            &format!(".{}.{}", reason.to_lowercase(), pod.revision),
        );
        if view.object(&Key::new(resource::EVENTS, namespace, name.as_str())).is_some() {
            return None;
        }
        let at = time::rfc3339(self.now);
        let object = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": name, "namespace": namespace},
            "involvedObject": {
                "apiVersion": "v1", "kind": "Pod", "name": pod.key.name(), "namespace": namespace, "uid": pod.meta.uid,
            },
            "type": kind, "reason": reason, "message": message, "count": 1, "firstTimestamp": at, "lastTimestamp": at,
            "source": {"component": NAME}, "reportingComponent": NAME, "reportingInstance": "",
        });
        Some(Request::of::<CoreEvent>(&self.user, namespace, &name, "", RequestAction::Create { object }))
    }

    /// Records on the pod why it waits, and the node for which it is nominated.
    pub fn note(&mut self, pod: &Arc<Object>, reason: &str, message: &str, node: Option<&str>) {
        let Some(note) = self.condition_update(pod, reason, message, node) else { return };
        if reason == UNSCHEDULABLE {
            self.failure_events.push((pod.clone(), message.to_owned()));
        }
        self.status_updates.push(note);
    }

    /// `None` if the status says so already. It is a patch, because a cycle holds one for every waiting pod, and pods
    /// can be large.
    fn condition_update(&self, pod: &Arc<Object>, reason: &str, message: &str, node: Option<&str>) -> Option<Request> {
        #[derive(Deserialize)]
        struct OnlyStatus<'a> {
            #[serde(borrow)]
            status: Option<&'a RawValue>,
        }

        let text = pod.bytes();
        let status = match serde_json::from_slice::<OnlyStatus>(&text).ok()?.status {
            Some(status) => PodStatus::from_json(status.get().as_bytes()).ok()?,
            None => PodStatus::default(),
        };

        let mut conditions = status.conditions.unwrap_or_default();
        let known = conditions.iter().find(|condition| condition.type_ == "PodScheduled");
        let is_said = known.is_some_and(|known| {
            known.status == "False"
                && known.reason.as_deref() == Some(reason)
                && fit_error::without_advice(known.message.as_deref().unwrap_or_default())
                    == fit_error::without_advice(message)
        });
        if is_said && status.nominated_node_name.as_deref() == node {
            return None;
        }
        let since = known.filter(|known| known.status == "False").and_then(|known| known.last_transition_time.clone());
        conditions.retain(|condition| condition.type_ != "PodScheduled");
        let mut condition = json!(PodCondition {
            type_: "PodScheduled".to_owned(),
            status: "False".to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: since,
            observed_generation: Some(pod.meta.generation),
            ..PodCondition::default()
        });
        if condition["lastTransitionTime"].is_null() {
            set_field(&mut condition, ["lastTransitionTime"], json!(time::rfc3339(self.now)));
        }
        let mut conditions = json!(conditions);
        if let Some(list) = conditions.as_array_mut() {
            list.push(condition);
        }
        let patch = json!({
            "metadata": {"uid": pod.meta.uid, "resourceVersion": pod.revision.to_string()},
            "status": {"conditions": conditions, "nominatedNodeName": node},
        });
        let patch = RequestAction::Patch { patch: Patch::Merge(patch) };
        Some(Request::of::<Pod>(&self.user, pod.key.namespace(), pod.key.name(), "status", patch))
    }

    /// Deletes `victims` to make room for `pod` on `node`.
    pub fn preempt(&mut self, pod: &Arc<Object>, message: &str, node: &Arc<str>, victims: Vec<Arc<Object>>) {
        let note = self.condition_update(pod, UNSCHEDULABLE, message, Some(node));
        self.preemptions.push(Preemption { pod: pod.clone(), node: node.clone(), victims, note });
    }

    /// Victims are deleted like all other pods, with their own grace period.
    fn preemption(&self, view: &View, Preemption { pod, node, victims, note }: Preemption) -> Plan {
        let mut plan = Plan::nothing();
        plan.requests.extend(note);
        for victim in victims {
            let disruption = Disruption {
                reason: "PreemptionByScheduler".to_owned(),
                message: format!("{NAME}: preempting to accommodate a higher priority pod"),
                also: Vec::new(),
            };
            let options = DeleteOptions {
                uid: Some(victim.meta.uid.clone()),
                disruption: Some(disruption),
                ..DeleteOptions::default()
            };
            let delete = RequestAction::Delete { options };
            plan.push(Request::of::<Pod>(&self.user, victim.key.namespace(), victim.key.name(), "", delete));
            let message = format!("Preempted by pod {} on node {node}", pod.key.name);
            plan.requests.extend(self.event(view, &victim, "Normal", "Preempted", &message));
        }
        plan
    }

    pub fn plans(mut self, view: &View) -> Vec<Plan> {
        let preemptions = std::mem::take(&mut self.preemptions);
        let mut plans: Vec<Plan> = preemptions.into_iter().map(|made| self.preemption(view, made)).collect();
        plans.append(&mut self.volume_bindings);
        for chunk in self.bindings.chunks(BINDINGS_PER_PLAN) {
            let mut plan = Plan::nothing();
            for (pod, node) in chunk {
                plan.push(self.binding(pod, node));
                if self.bindings.len() <= EVENTS_MAX {
                    let message = format!("Successfully assigned {} to {node}", pod.key.name);
                    plan.requests.extend(self.event(view, pod, "Normal", "Scheduled", &message));
                }
            }
            plans.push(plan);
        }
        plans.extend(by_namespace(&self.status_updates));
        let failure_events = self.failure_events.iter().take(EVENTS_MAX);
        let failure_events: Vec<Request> = failure_events
            .filter_map(|(pod, message)| self.event(view, pod, "Warning", "FailedScheduling", message))
            .collect();
        plans.extend(by_namespace(&failure_events));
        plans
    }
}

/// These requests are not repeated, so one that is rejected must not take those of other namespaces with it.
fn by_namespace(requests: &[Request]) -> impl Iterator<Item = Plan> {
    let runs = requests.chunk_by(|one, next| one.target.namespace == next.target.namespace);
    runs.flat_map(|run| run.chunks(BINDINGS_PER_PLAN)).map(|chunk| Plan { requests: chunk.to_vec(), ..Plan::default() })
}
