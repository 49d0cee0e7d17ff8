//! Taints nodes by their conditions, and evicts pods from tainted nodes.
//!
//! The `nodes` crate decides that a node is silent, and sets its condition Ready to Unknown. Here that becomes taints,
//! and taints become evictions. When most of a zone is silent, it is more likely that the servers are cut off from it
//! than that all its nodes died: `outage.rs` decides which pods are evicted then.

mod eviction;
mod outage;
mod taints;

use std::{cell::LazyCell, collections::BTreeMap, ops::Deref, sync::Arc};

use copepod_api::{
    DeleteOptions, Key, NODE_LOST, NodeReadiness, Object, Plan, Request, Timestamp, TypedObject, User,
    k8s_openapi::{
        api::core::v1::{Node, PodCondition, Toleration},
        apimachinery::pkg::apis::meta::v1::Time,
    },
    request::Disruption,
    resource,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde::Deserialize;
use serde_json::json;

use self::{eviction::EvictionTime, outage::Outage};
use crate::{Controller, pods, requests, time, workloads::pod_creation};

pub const CONTROLLER: Controller =
    Controller { name: "node-lifecycle-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// How many pods one plan touches.
const BURST: usize = 256;

/// Pods that are evicted from a silent node within so many seconds get both changes in one write: that they are lost,
/// and that they are deleted. That saves a write for each, and there is none where the node comes back before.
/// Endpoints need not wait for it: their controller looks at the node itself.
const SOON_SECONDS: i64 = 5;

fn all(view: &View) -> Vec<Key> {
    view.objects(&resource::NODES, None).map(|node| node.key.clone()).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == resource::NODES {
        let before = event.previous.as_ref().map(|node| node.node_facts().health);
        let now = event.object.node_facts().health;
        // How many nodes are silent decides about each of them. When fewer are, nodes that were spared may lose their
        // pods after all. One more silent node spares others at most, and those are reconciled anyway. But if it was
        // the last one in its zone that was heard, no node of the zone is spared any more.
        let are_fewer = match event.kind {
            WatchEventKind::Deleted => now == NodeReadiness::Unknown,
            _ => now != NodeReadiness::Unknown && before != Some(now),
        };
        let is_new = event.kind == WatchEventKind::Deleted || now == NodeReadiness::Unknown && before != Some(now);
        let is_last = || is_new && Outage::seen(view).is_zone_gone(&event.object);
        return if are_fewer || is_last() { vec![key.clone(), all_evicting_nodes()] } else { vec![key.clone()] };
    }
    if key.resource == resource::PODS
        && concerns_its_node(event)
        && let Some(node) = event.object.node.as_ref()
        && let Some(node) = view.object(&Key::new(resource::NODES, "", node.clone()))
        && evicts_pods(node)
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
    // Computed only if needed: thousands of nodes may be reconciled one by one while most of them have not changed.
    let outage = LazyCell::new(|| Outage::seen(view));
    if *key != all_evicting_nodes() {
        return view.object(key).map_or_else(Plan::nothing, |node| reconcile_node(view, node, &outage, now));
    }
    let mut plan = Plan::nothing();
    for node in view.objects(&resource::NODES, None).filter(|node| evicts_pods(node)) {
        let own = reconcile_node(view, node, &outage, now);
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

fn reconcile_node(view: &View, node: &Object, outage: &dyn Deref<Target = Arc<Outage>>, now: Timestamp) -> Plan {
    let (mut plan, key, health) = (Plan::nothing(), &node.key, node.node_facts().health);
    // Decoded for this call only: there are many nodes, and many pods on those that are lost together.
    let Ok(node) = TypedObject::<Node>::uncached(node) else { return plan };
    let user = User::system("system:controller:node-lifecycle-controller");
    if let Some(taints) = taints::updated_taints(&node, health, now) {
        plan.push(requests::patch(&user, node.object(), json!({"spec": {"taints": taints}})));
        // Evictions follow once the taints are written: they count from the time at which the taints were added.
        return plan;
    }
    if !evicts_pods(node.object()) {
        return plan;
    }
    let mut evicted: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for pod in view.pods_on(key.name()).filter(|pod| !pods::has_ended(pod)) {
        if plan.requests.len() >= BURST {
            plan.requeue_at(now);
            break;
        }
        let (counts_as_ready, stays) =
            (health == NodeReadiness::Unknown && pods::is_ready(pod), !pod.meta.is_terminating());
        if !counts_as_ready && !stays {
            continue;
        }
        let pod = pod.unpacked();
        let Ok(said) = serde_json::from_slice::<PodExcerpt>(&pod.bytes()) else { continue };
        let tolerations = said.spec.tolerations.unwrap_or_default();
        let stay = if stays {
            eviction::eviction_time(&mut plan, &node, &tolerations, outage, now)
        } else {
            EvictionTime::Never
        };
        let lost = counts_as_ready.then(|| lost(key.name()));
        match (stay, lost) {
            (EvictionTime::Now(taint), lost) => {
                // The disruption tells others, such as the job controller, that the pod did not fail by itself.
                let disruption = Some(Disruption {
                    reason: "DeletionByTaintManager".into(),
                    message: "Taint manager: deleting due to NoExecute taint".into(),
                    also: lost.map(|lost| json!(lost)).into_iter().collect(),
                });
                plan.push(requests::delete(&user, &pod, DeleteOptions { disruption, ..DeleteOptions::default() }));
                evicted.entry(&taint.key).or_default().push(pod.key.name.to_string());
            }
            (EvictionTime::At(end), Some(_)) if end <= time::after(now, SOON_SECONDS) => {}
            (_, Some(lost)) => {
                plan.push(mark_not_ready(&user, &pod, said.status.conditions.unwrap_or_default(), lost, now))
            }
            (_, None) => {}
        }
    }
    // One event for all pods: a thousand nodes that are lost together would push out all other events.
    for (taint, pods) in evicted {
        let message = format!("Taint {taint} evicts {}", pod_creation::pod_list("pod", &pods));
        plan.because(format!("{message} from node {}", key.name()));
        let news = requests::ControllerEvent { kind: "Normal", reason: "TaintManagerEviction", message };
        requests::record_event(&mut plan, view, &user, node.object(), news, now);
    }
    plan
}

/// What eviction needs to know about a pod. Of ten thousand such pods the rest is not decoded.
#[derive(Deserialize)]
struct PodExcerpt {
    spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize)]
struct Spec {
    tolerations: Option<Vec<Toleration>>,
}

#[derive(Default, Deserialize)]
struct Status {
    conditions: Option<Vec<PodCondition>>,
}

/// Nobody knows whether a pod on a silent node still serves, so it counts as not ready.
fn lost(node: &str) -> PodCondition {
    PodCondition {
        type_: "Ready".into(),
        status: "False".into(),
        reason: Some(NODE_LOST.into()),
        message: Some(format!("node {node} is unreachable")),
        ..PodCondition::default()
    }
}

/// If the node comes back before this is written, its agent learns of it and reports the pod's status again.
fn mark_not_ready(
    user: &User,
    pod: &Object,
    mut conditions: Vec<PodCondition>,
    lost: PodCondition,
    now: Timestamp,
) -> Request {
    let condition = PodCondition { last_transition_time: Some(Time(now)), ..lost };
    match conditions.iter_mut().find(|known| known.type_ == condition.type_) {
        Some(known) => *known = condition,
        None => conditions.push(condition),
    }
    let mut request = requests::patch(user, pod, json!({"status": {"conditions": conditions}}));
    request.target.subresource = "status".into();
    request
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Op, Precondition, RequestAction, Txn};
    use insta::assert_snapshot;
    use serde_json::json;

    use crate::fixture::ControllerFixture;

    fn plan(fixture: &str) -> String {
        let world = ControllerFixture::read(fixture);
        world.print(&world.plan(&super::CONTROLLER, "nodes n1"))
    }

    #[test]
    fn a_silent_node_is_tainted() {
        assert_snapshot!(plan("node n1 silent | node n2"), @"patch node n1 {spec:{taints:[{effect:NoSchedule,key:node.kubernetes.io/unreachable},{effect:NoExecute,key:node.kubernetes.io/unreachable,timeAdded:2001-09-09T01:46:40Z}]}}");
    }

    #[test]
    fn a_healed_node_loses_its_taints() {
        assert_snapshot!(plan("node n1 taint=node.kubernetes.io/unreachable:NoExecute taint=mine:NoSchedule"), @"patch node n1 {spec:{taints:[{effect:NoSchedule,key:mine}]}}");
    }

    #[test]
    fn pods_of_a_silent_node_are_lost_and_evicted() {
        let mut world = ControllerFixture::read(
            "node n1 silent | node n2 | pod a - ready on=n1 | pod b - on=n1 tolerates=60 | pod c - on=n2",
        );
        let plan = world.plan(&super::CONTROLLER, "nodes n1");
        world.apply(&plan);
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "nodes n1")), @r"
            delete pod a DeletionByTaintManager {message:node n1 is unreachable,reason:NodeLost,status:False,type:Ready}
            event TaintManagerEviction: Taint node.kubernetes.io/unreachable evicts pod default/a
            look again in 60s
            because Taint node.kubernetes.io/unreachable evicts pod default/a from node n1
        ");
        world.wait(61);
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "nodes n1")), @r"
            delete pod a DeletionByTaintManager {message:node n1 is unreachable,reason:NodeLost,status:False,type:Ready}
            delete pod b DeletionByTaintManager
            event TaintManagerEviction: Taint node.kubernetes.io/unreachable evicts pods default/a, default/b
            because Taint node.kubernetes.io/unreachable evicts pods default/a, default/b from node n1
        ");
    }

    #[test]
    fn what_is_evicted_in_a_moment_is_told_both_at_once() {
        let mut world = ControllerFixture::read(
            "node n1 silent | node n2 | pod a - ready on=n1 tolerates=2 | pod b - ready on=n1 tolerates=60 \
             | pod c - ready on=n1 leaving",
        );
        let taints = world.plan(&super::CONTROLLER, "nodes n1");
        world.apply(&taints);
        let lost = world.plan(&super::CONTROLLER, "nodes n1");
        assert_snapshot!(world.print(&lost), @r"
            patch pod b {status:{conditions:[{lastTransitionTime:2001-09-09T01:46:40Z,message:node n1 is unreachable,reason:NodeLost,status:False,type:Ready}]}}
            patch pod c {status:{conditions:[{lastTransitionTime:2001-09-09T01:46:40Z,message:node n1 is unreachable,reason:NodeLost,status:False,type:Ready}]}}
            look again in 2s
        ");
        world.apply(&lost);
        world.wait(2);
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "nodes n1")), @r"
            delete pod a DeletionByTaintManager {message:node n1 is unreachable,reason:NodeLost,status:False,type:Ready}
            event TaintManagerEviction: Taint node.kubernetes.io/unreachable evicts pod default/a
            look again in 58s
            because Taint node.kubernetes.io/unreachable evicts pod default/a from node n1
        ");
    }

    #[test]
    fn when_everybody_is_silent_nobody_is_evicted() {
        let mut world = ControllerFixture::read("node n1 silent | node n2 silent | pod a - on=n1");
        let plan = world.plan(&super::CONTROLLER, "nodes n1");
        world.apply(&plan);
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "nodes n1")), @"because 2 of 2 nodes are unreachable, so the pods on n1 are not evicted");
    }

    #[test]
    fn when_one_is_back_the_others_lose_their_pods_after_all() {
        let mut world =
            ControllerFixture::read("node n1 silent | node n2 silent | node n3 silent | pod a - on=n1 | pod b - on=n2");
        for node in ["nodes n1", "nodes n2", "nodes n3"] {
            let plan = world.plan(&super::CONTROLLER, node);
            world.apply(&plan);
        }
        let everybody = |world: &ControllerFixture| {
            (super::CONTROLLER.reconcile)(&world.view, &super::all_evicting_nodes(), world.now)
        };
        assert!(everybody(&world).requests.is_empty());
        let mut back = world.value(&world.key("nodes n3"));
        back["status"]["conditions"][0]["status"] = "True".into();
        let back =
            Op::Put { key: world.key("nodes n3"), body: EncodedObject::encode(&back), expect: Precondition::Present };
        let (view, events) = world.view.apply(&Txn { ops: vec![back] }, world.now).unwrap();
        assert_eq!((super::CONTROLLER.wakes)(&view, &events[0]), [world.key("nodes n3"), super::all_evicting_nodes()]);
        world.view = view;
        let gone = everybody(&world).requests;
        let gone: Vec<_> =
            gone.iter().filter(|request| matches!(request.action, RequestAction::Delete { .. })).collect();
        assert_eq!(gone.iter().map(|request| &*request.target.name).collect::<Vec<_>>(), ["a", "b"]);
    }

    /// What the plan says about node n1, and whether its pod is evicted, once all silent nodes are tainted.
    fn fate(fixture: &str) -> String {
        let mut world = ControllerFixture::read(&format!("{fixture} | pod a - on=n1"));
        for node in world.view.objects(&copepod_api::resource::NODES, None).cloned().collect::<Vec<_>>() {
            let plan = world.plan(&super::CONTROLLER, &format!("nodes {}", node.key.name()));
            // Evictions are decided only for nodes that have their taints.
            if world.print(&plan).starts_with("patch node") {
                world.apply(&plan);
            }
        }
        world.print(&world.plan(&super::CONTROLLER, "nodes n1")).lines().next().unwrap_or_default().to_owned()
    }

    #[test]
    fn each_zone_is_judged_by_itself() {
        let others = "node n5 zone=b | node n6 zone=b";
        let goes = "delete pod a DeletionByTaintManager";
        let nodes = |silent: usize, of: usize| {
            let node = |index| format!("node n{index} zone=a{}", if index <= silent { " silent" } else { "" });
            (1..=of).map(node).collect::<Vec<_>>().join(" | ")
        };
        assert_eq!(fate(&format!("{} | {others}", nodes(2, 4))), goes, "some have died");
        let cut_off = "because 3 of 4 nodes in zone a are unreachable, so the pods on n1 are not evicted";
        assert_eq!(fate(&format!("{} | {others}", nodes(3, 4))), cut_off, "we hear one of them, and not the others");
        assert_eq!(fate(&format!("{} | {others}", nodes(4, 4))), goes, "the whole zone is gone, and others are there");
        let nobody = "because 6 of 6 nodes are unreachable, so the pods on n1 are not evicted";
        assert_eq!(fate(&format!("{} | node n5 zone=b silent | node n6 zone=b silent", nodes(4, 4))), nobody);
    }

    #[test]
    fn a_large_zone_that_is_mostly_silent_loses_pods_slowly() {
        let nodes = |first: &str| {
            let node = |index| format!("node m{index:02} silent");
            let ready = (0..20).map(|index| format!("node z{index}"));
            let all = [first.to_owned()].into_iter().chain((0..40).map(node)).chain(ready);
            all.collect::<Vec<_>>().join(" | ")
        };
        assert_eq!(fate(&nodes("node n1 silent")), "look again in 4000s", "forty are before it");
        assert_eq!(fate(&nodes("node n1 silent").replace(" m", " x")), "delete pod a DeletionByTaintManager");
    }

    #[test]
    fn all_are_looked_at_when_the_last_of_a_zone_is_silent() {
        let mut world = ControllerFixture::read("node n1 zone=a silent | node n2 zone=a | node n3 zone=b");
        let events = world.edited("nodes n2", |node| node["status"]["conditions"][0]["status"] = "Unknown".into());
        assert!((super::CONTROLLER.wakes)(&world.view, &events[0]).contains(&super::all_evicting_nodes()));
    }

    #[test]
    fn all_are_looked_at_when_fewer_are_silent() {
        let woken = |before: &str, now: &str| {
            let world = ControllerFixture::read(before);
            let op = match now {
                "" => Op::Delete { key: world.key("nodes n1"), expect: Precondition::Present },
                now => {
                    let object = EncodedObject::encode(&ControllerFixture::read(now).value(&world.key("nodes n1")));
                    Op::Put { key: world.key("nodes n1"), body: object, expect: Precondition::Any }
                }
            };
            let (view, events) = world.view.apply(&Txn { ops: vec![op] }, world.now).unwrap();
            (super::CONTROLLER.wakes)(&view, &events[0]).contains(&super::all_evicting_nodes())
        };
        assert!(woken("node n1 silent", "node n1") && woken("node n1 silent", "") && woken("node n2", "node n1"));
        assert!(!woken("node n1", "node n1 silent") && !woken("node n1", "node n1 cordoned") && !woken("node n1", ""));
    }

    #[test]
    fn what_is_done_to_its_pods_is_no_reason_to_look_at_a_node_again() {
        let mut world = ControllerFixture::read("node n1 silent | node n2 | pod a - ready on=n1 | pod b - ready");
        let taints = world.plan(&super::CONTROLLER, "nodes n1");
        world.apply(&taints);
        let mut wakes = |pod: &str, change: &dyn Fn(&mut serde_json::Value)| {
            let key = world.key(&format!("pods default/{pod}"));
            let mut value = world.value(&key);
            change(&mut value);
            let op = Op::Put { key, body: EncodedObject::encode(&value), expect: Precondition::Present };
            let (view, events) = world.view.apply(&Txn { ops: vec![op] }, world.now).unwrap();
            world.view = view;
            !(super::CONTROLLER.wakes)(&world.view, &events[0]).is_empty()
        };
        let ready = |status: &'static str| {
            move |pod: &mut serde_json::Value| {
                pod["status"]["conditions"] = json!([{"type": "Ready", "status": status}])
            }
        };
        assert!(!wakes("a", &ready("False")), "it is known to be lost");
        assert!(wakes("a", &ready("True")), "its agent has said so, and is silent");
        assert!(!wakes("a", &ready("False")));
        assert!(wakes("a", &|pod| pod["metadata"]["generation"] = 2.into()), "it may put up with more");
        assert!(!wakes("a", &|pod| pod["metadata"]["deletionTimestamp"] = "2001-09-09T01:46:40Z".into()));
        assert!(wakes("b", &|pod| pod["spec"]["nodeName"] = "n1".into()), "it was bound before its node was lost");
    }

    #[test]
    fn a_taint_of_a_person_evicts_too() {
        assert_snapshot!(plan("node n1 taint=mine:NoExecute | node n2 | pod a - ready on=n1"), @r"
            delete pod a DeletionByTaintManager
            event TaintManagerEviction: Taint mine evicts pod default/a
            because Taint mine evicts pod default/a from node n1
        ");
    }

    #[test]
    fn a_cordoned_node_is_tainted() {
        assert_snapshot!(plan("node n1 cordoned"), @"patch node n1 {spec:{taints:[{effect:NoSchedule,key:node.kubernetes.io/unschedulable}]}}");
    }
}
