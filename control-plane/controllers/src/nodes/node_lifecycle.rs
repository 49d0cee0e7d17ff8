//! Taints nodes by their conditions, and evicts pods from tainted nodes.
//!
//! The `nodes` crate decides that a node is silent, and sets its condition Ready to Unknown. Here that becomes taints,
//! and taints become evictions. When most of a zone is silent, it is more likely that the servers are cut off from it
//! than that all its nodes died: `outage.rs` decides which pods are evicted then, and `timer.rs` what follows its end.
//! `treatment.rs` says which pods gain from an eviction at all.

mod eviction;
mod outage;
mod taints;
#[cfg(test)]
mod tests;
mod timer;
mod treatment;

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    DeleteOptions, Key, NODE_LOST, NodeReadiness, Object, Plan, Timestamp, TypedObject, User,
    json::set_field,
    k8s_openapi::{
        api::core::v1::{Node, PodCondition},
        apimachinery::pkg::apis::meta::v1::Time,
    },
    object::metadata::{REPLACE_ANNOTATION, REPLACE_FOR_FAILED_NODE},
    request::Disruption,
    resource,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) use self::timer::tainted;
use self::{
    eviction::Fate,
    outage::{Outage, OutageDecision},
    treatment::{SpecExcerpt, Treatment},
};
use crate::{
    Controller, pods, requests, time,
    workloads::{pod_creation, pod_moves},
};

pub const CONTROLLER: Controller =
    Controller { name: "node-lifecycle-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// How many pods one plan touches.
const BURST: usize = 256;

/// Pods that are evicted from a silent node or marked for replacement within so many seconds get that in one write with
/// the news that they are lost. That saves a write for each, and there is none where the node comes back before.
/// Endpoints need not wait for it: their controller looks at the node itself.
const SOON_SECONDS: i64 = 5;

/// Whether the pod's selectors, volumes or template allow no other node, so that a failure does not evict it.
pub fn is_tied_to_node(view: &View, pod: &Object) -> bool {
    pod.part::<PodExcerpt>().is_ok_and(|excerpt| treatment::treatment(view, pod, &excerpt.spec) == Treatment::Keep)
}

fn all(view: &View) -> Vec<Key> {
    view.keys(&resource::NODES)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == resource::NODES {
        let before = event.previous.as_ref().map(|node| node.node_facts().health);
        let now = event.object.node_facts().health;
        // How many nodes are silent decides about each of them. When fewer are, nodes that were spared may lose their
        // pods after all. One more silent node matters only if it makes an outage of the zone or the cluster.
        let are_fewer = match event.kind {
            WatchEventKind::Deleted => now == NodeReadiness::Unknown,
            _ => now != NodeReadiness::Unknown && before != Some(now),
        };
        let is_new = event.kind == WatchEventKind::Deleted || now == NodeReadiness::Unknown && before != Some(now);
        let makes_outage = || {
            let outage = Outage::seen(view);
            outage.is_total() || outage.is_zone_gone(&event.object) || outage.is_zone_doubtful(&event.object)
        };
        // With other labels it may take a pod that could run nowhere else.
        let is_relabelled = event.previous.as_ref().is_some_and(|node| node.meta.labels != event.object.meta.labels);
        let concerns_all = are_fewer || is_relabelled || is_new && makes_outage();
        return if concerns_all { vec![key.clone(), all_evicting_nodes()] } else { vec![key.clone()] };
    }
    // So may a volume that has moved.
    if key.resource == resource::PERSISTENT_VOLUMES && event.kind == WatchEventKind::Modified {
        return vec![all_evicting_nodes()];
    }
    if key.resource == resource::PODS
        && let Some(node) = event.object.node.as_ref()
        && let Some(node) = view.object(&Key::new(resource::NODES, "", node.clone()))
        && if evicts_pods(node) { concerns_its_node(event) } else { is_marked(&event.object) }
    {
        return vec![node.key.clone()];
    }
    Vec::new()
}

/// Whether a change of a pod concerns a node that evicts its pods. Evictions on a thousand such nodes come back as ten
/// thousand events, and require nothing more.
fn concerns_its_node(event: &WatchEvent) -> bool {
    let (pod, is_ready) = (&event.object, pods::is_ready(&event.object));
    if event.kind == WatchEventKind::Deleted || pod.meta.is_terminating() && !is_ready {
        return false;
    }
    // How long the pod may stay is in its spec, whose changes the generation counts.
    let is_as_before = |before: &Arc<Object>| {
        before.node == pod.node
            && before.meta.generation == pod.meta.generation
            && (pods::is_ready(before) || !is_ready)
    };
    !event.previous.as_ref().is_some_and(is_as_before)
}

/// Stands for all nodes that evict their pods: a thousand changes at once lead to one call, not to a thousand.
fn all_evicting_nodes() -> Key {
    Key::new(resource::NODES, "", "")
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    if *key != all_evicting_nodes() {
        return view.object(key).map_or_else(Plan::nothing, |node| reconcile_node(view, node, now));
    }
    let mut plan = Plan::nothing();
    for node in view.objects(&resource::NODES, None).filter(|node| evicts_pods(node)) {
        let own = reconcile_node(view, node, now);
        plan.requeue_at(own.requeue_at);
        plan.requests.extend(own.requests);
        plan.reasons.extend(own.reasons);
        if plan.requests.len() >= BURST {
            plan.requeue_at(now);
            break;
        }
    }
    plan
}

fn evicts_pods(node: &Object) -> bool {
    let facts = node.node_facts();
    facts.health == NodeReadiness::Unknown || facts.evicts()
}

/// Whether the pod is marked for replacement by this controller.
fn is_marked(pod: &Object) -> bool {
    pod.meta.is_replaced_for_failed_node() && !pod.meta.is_terminating()
}

fn user() -> User {
    User::system("system:controller:node-lifecycle-controller")
}

fn reconcile_node(view: &View, node: &Object, now: Timestamp) -> Plan {
    // Computed only if needed: thousands of healthy nodes may be reconciled one by one.
    let outage = (node.node_facts().health != NodeReadiness::Ready).then(|| Outage::seen(view));
    if let Some(patch) = node_patch(node, outage.as_deref(), now) {
        // Evictions follow once this is written: they count from the times in it.
        return plan_of_patch(node, patch);
    }
    let decision = outage.map(|outage| outage.decide(node));
    let mut pods =
        NodePods { view, node, outage: decision.as_ref(), now, plan: Plan::nothing(), evicted: BTreeMap::new() };
    for pod in view.pods_on(node.key.name()).filter(|pod| !pods::has_ended(pod)) {
        if pods.plan.requests.len() >= BURST {
            pods.plan.requeue_at(now);
            break;
        }
        let is_lost = node.node_facts().health == NodeReadiness::Unknown && pods::is_ready(pod);
        let may_go = evicts_pods(node) && !pod.meta.is_terminating();
        if !is_lost && !may_go && !is_marked(pod) {
            continue;
        }
        let pod = pod.unpacked();
        let Ok(PodExcerpt { spec, status }) = serde_json::from_slice(&pod.bytes()) else { continue };
        let fate = if may_go { eviction::fate(view, node, pods.outage, (&pod, &spec), now) } else { Fate::default() };
        if fate.is_overdue {
            return plan_of_patch(node, json!({"metadata": {"annotations": timer::restart(now)}}));
        }
        pods.carry_out(&pod, status.conditions.unwrap_or_default(), fate, is_lost);
    }
    pods.into_plan()
}

/// What the node's taints and timer lack.
fn node_patch(node: &Object, outage: Option<&Outage>, now: Timestamp) -> Option<Value> {
    // Decoded for this call only: there are many nodes.
    let typed = TypedObject::<Node>::uncached(node).ok()?;
    let mut patch = Value::Null;
    if let Some(taints) = taints::updated_taints(&typed, node.node_facts().health, now) {
        set_field(&mut patch, ["spec", "taints"], json!(taints));
    }
    if let Some(annotations) = timer::update(node, outage, now) {
        set_field(&mut patch, ["metadata", "annotations"], annotations);
    }
    (!patch.is_null()).then_some(patch)
}

fn plan_of_patch(node: &Object, patch: Value) -> Plan {
    let mut plan = Plan::nothing();
    plan.push(requests::patch(&user(), node, patch));
    plan
}

#[derive(Deserialize)]
struct PodExcerpt {
    spec: SpecExcerpt,
    #[serde(default)]
    status: Status,
}

#[derive(Default, Deserialize)]
struct Status {
    conditions: Option<Vec<PodCondition>>,
}

/// The plan for the pods of one node.
struct NodePods<'a> {
    view: &'a View,
    node: &'a Object,
    outage: Option<&'a OutageDecision>,
    now: Timestamp,
    plan: Plan,
    /// The names of pods, by taint.
    evicted: BTreeMap<&'a str, Vec<String>>,
}

impl<'a> NodePods<'a> {
    /// `is_lost`: the pod still counts as ready, although its node is silent.
    fn carry_out(&mut self, pod: &Object, conditions: Vec<PodCondition>, fate: Fate<'a>, is_lost: bool) {
        let now = self.now;
        if let Some((_, taint)) = fate.evicted_at.filter(|(at, _)| *at <= now) {
            return self.evict(pod, &taint.key, is_lost);
        }
        if let Some(why) = fate.stays_because.filter(|why| !self.plan.reasons.contains(why)) {
            self.plan.because(why);
        }
        let times = [fate.replaced_at, fate.evicted_at.map(|(at, _)| at)];
        let next = times.into_iter().flatten().filter(|at| *at > now).min();
        self.plan.requeue_at(next);

        let mut patch = Value::Null;
        let is_to_be_marked = fate.replaced_at.is_some_and(|at| at <= now);
        // Until its agent has reported, a pod that is back would seem worse than a replacement that is not ready.
        let awaits_report = || {
            self.node.node_facts().health == NodeReadiness::Ready
                && conditions.iter().any(|condition| condition.reason.as_deref() == Some(NODE_LOST))
        };
        if is_to_be_marked && (!pod.meta.is_to_be_replaced() || pod_moves::is_rebalancing(pod)) {
            set_field(&mut patch, ["metadata", "annotations", REPLACE_ANNOTATION], json!(REPLACE_FOR_FAILED_NODE));
        } else if !is_to_be_marked && is_marked(pod) && !awaits_report() {
            set_field(&mut patch, ["metadata", "annotations", REPLACE_ANNOTATION], Value::Null);
        }
        let is_written_soon = patch.is_null() && next.is_some_and(|at| at <= time::after(now, SOON_SECONDS));
        if is_lost && !is_written_soon {
            set_field(&mut patch, ["status", "conditions"], json!(self.with_lost(conditions)));
        }
        if !patch.is_null() {
            // Also for the mark alone: webhooks for pods, which may have failed with this node, do not see a status.
            self.plan.push(requests::patch_status(&user(), pod, patch));
        }
    }

    fn evict(&mut self, pod: &Object, taint: &'a str, is_lost: bool) {
        // The disruption tells others, such as the job controller, that the pod did not fail by itself.
        let disruption = Some(Disruption {
            reason: "DeletionByTaintManager".into(),
            message: "Taint manager: deleting due to NoExecute taint".into(),
            also: is_lost.then(|| json!(self.lost())).into_iter().collect(),
        });
        self.plan.push(requests::delete(&user(), pod, DeleteOptions { disruption, ..DeleteOptions::default() }));
        self.evicted.entry(taint).or_default().push(pod.key.name.to_string());
    }

    /// Nobody knows whether a pod on a silent node still serves, so it counts as not ready.
    fn lost(&self) -> PodCondition {
        PodCondition {
            type_: "Ready".into(),
            status: "False".into(),
            reason: Some(NODE_LOST.into()),
            message: Some(format!("node {} is unreachable", self.node.key.name())),
            ..PodCondition::default()
        }
    }

    /// If the node comes back before this is written, its agent learns of it and reports the pod's status again.
    fn with_lost(&self, mut conditions: Vec<PodCondition>) -> Vec<PodCondition> {
        let condition = PodCondition { last_transition_time: Some(Time(self.now)), ..self.lost() };
        match conditions.iter_mut().find(|known| known.type_ == condition.type_) {
            Some(known) => *known = condition,
            None => conditions.push(condition),
        }
        conditions
    }

    fn into_plan(self) -> Plan {
        let NodePods { view, node, now, mut plan, evicted, .. } = self;
        // One event for all pods: a thousand nodes that are lost together would push out all other events.
        for (taint, pods) in evicted {
            let message = format!("Taint {taint} evicts {}", pod_creation::pod_list("pod", &pods));
            plan.because(format!("{message} from node {}", node.key.name()));
            let news = requests::ControllerEvent { kind: "Normal", reason: "TaintManagerEviction", message };
            requests::record_event(&mut plan, view, &user(), node, news, now);
        }
        plan
    }
}
