//! Deletes pods about which no agent will report again.
//!
//! These are pods whose node is gone, pods that were deleted before they had a node, and terminating pods on a node
//! that has been silent for so long that it will not confirm their end. Where there are too many ended pods, the oldest
//! of the namespaces that have the most are deleted as well, and so are the older evicted pods of a ReplicaSet.

use std::sync::Arc;

use copepod_api::{
    DeleteOptions, Key, NodeReadiness, Object, Plan, PodPhase, Timestamp, User,
    k8s_openapi::api::core::v1::{Node, Pod},
    oldest_over_fair_shares, resource,
};
use copepod_store::{View, WatchEvent};

use crate::{
    Controller,
    nodes::{node_lifecycle, tolerations},
    pods, requests,
    storage::detach::OUT_OF_SERVICE,
    time,
};

pub const CONTROLLER: Controller =
    Controller { name: "pod-garbage-collector", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// How many ended pods are kept for people to look at.
const ENDED_PODS_MAX: usize = 12_500;
/// How many ended pods above the limit are tolerated, so that not every ended pod starts a search for the oldest.
const ENDED_PODS_SLACK: usize = 500;

/// The size of the large ended pods that a namespace keeps. Their number alone would allow gigabytes.
const LARGE_ENDED_BYTES_MAX: usize = 64 << 20;

/// How many evicted pods a ReplicaSet keeps. An application that leaks would otherwise add one with every eviction.
const EVICTED_PODS_MAX: usize = 3;

/// How many pods one plan deletes.
const BURST: usize = 256;

/// How long a node has to be silent until its terminating pods are given up. They are replaced long before. This is
/// about the objects alone: a node that comes back within this time still reports how its pods ended.
const LOST_SECONDS: i64 = 300;

/// The key under which ended pods are counted.
fn ended() -> Key {
    Key::new(resource::PODS, "", "")
}

/// The key under which the large ended pods of a namespace are counted, if this is one.
fn large_ended(pod: &Object) -> Option<Key> {
    (pod.is_large() && pods::has_ended(pod)).then(|| Key::new(resource::PODS, pod.key.namespace(), ""))
}

/// The ReplicaSet among whose evicted pods this one counts, if any.
fn set_of_evicted(pod: &Object) -> Option<Key> {
    if pod.facts().phase != PodPhase::Failed || pod.meta.is_terminating() {
        return None;
    }

    let owner = pod.meta.controller().filter(|owner| owner.kind == "ReplicaSet")?;
    let reason = pod.decoded::<Pod>().ok()?.status?.reason?;
    (reason == "Evicted").then(|| Key::new(resource::REPLICA_SETS, pod.key.namespace(), owner.name.as_str()))
}

fn all(view: &View) -> Vec<Key> {
    let mut keys: Vec<Key> = view
        .objects(&resource::PODS, None)
        .map(|pod| match &pod.node {
            Some(node) => Key::new(resource::NODES, "", node.clone()),
            None => pod.key.clone(),
        })
        .collect();
    keys.push(ended());
    keys.extend(view.objects(&resource::PODS, None).filter_map(|pod| large_ended(pod)));
    keys.extend(view.objects(&resource::PODS, None).filter_map(|pod| set_of_evicted(pod)));
    keys.sort();
    keys.dedup();
    keys
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let object = &event.object;
    if object.key.resource == resource::NODES {
        return vec![object.key.clone()];
    }
    if object.key.resource != resource::PODS {
        return Vec::new();
    }
    let mut keys = Vec::from_iter(large_ended(object));
    keys.extend(set_of_evicted(object));
    match &object.node {
        None => keys.extend(object.meta.is_terminating().then(|| object.key.clone())),
        Some(node) => {
            let key = Key::new(resource::NODES, "", node.clone());
            if object.meta.is_terminating() || view.object(&key).is_none() {
                keys.push(key);
            }
        }
    }
    if view.count(&resource::PODS) > ENDED_PODS_MAX && pods::has_ended(object) {
        keys.push(ended());
    }
    keys
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let user = User::system("system:controller:pod-garbage-collector");
    let mut plan = Plan::nothing();
    let doomed: Vec<&Arc<Object>> = if key.resource == resource::NODES {
        of_node(&mut plan, view, key.name(), now)
    } else if key.resource == resource::REPLICA_SETS {
        oldest_evicted(view, key)
    } else if *key == ended() {
        oldest_ended(view)
    } else if key.name().is_empty() {
        oldest_large_ended(view, key.namespace())
    } else {
        let never_started = |pod: &&Arc<Object>| pod.meta.is_terminating() && pod.node.is_none();
        view.object(key).filter(never_started).into_iter().collect()
    };
    if doomed.len() > BURST {
        plan.requeue_at(now);
    }
    for pod in doomed.into_iter().filter(|pod| !is_held(pod)).take(BURST) {
        let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
        plan.push(requests::delete(&user, pod, options));
    }
    plan
}

/// The pod is being deleted with grace period zero and held by finalizers: deleting it again changes nothing.
fn is_held(pod: &Object) -> bool {
    pod.meta.is_terminating()
        && pod.meta.deletion_grace_period_seconds() == Some(0)
        && !pod.meta.finalizers().is_empty()
}

fn of_node<'v>(plan: &mut Plan, view: &'v View, name: &str, now: Timestamp) -> Vec<&'v Arc<Object>> {
    let Some(node) = view.object(&Key::new(resource::NODES, "", name)) else {
        return view.pods_on(name).collect();
    };
    let mut leaving: Vec<&Arc<Object>> = view.pods_on(name).filter(|pod| pod.meta.is_terminating()).collect();
    if leaving.is_empty() {
        return leaving;
    }
    let health = node.node_facts().health;
    let tainted = node_lifecycle::tainted(node);
    let Ok(node) = node.decoded::<Node>() else { return Vec::new() };
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    if let Some(taint) = taints.into_iter().flatten().find(|taint| taint.key == OUT_OF_SERVICE) {
        let puts_up = |pod: Pod| {
            let tolerations = pod.spec.and_then(|spec| spec.tolerations).unwrap_or_default();
            tolerations::matching(&tolerations, taint).next().is_some()
        };
        leaving.retain(|pod| pod.decoded::<Pod>().is_ok_and(|pod| !puts_up(pod)));
        return leaving;
    }
    if health != NodeReadiness::Unknown {
        return Vec::new();
    }
    leaving.retain(|pod| !is_promised_once(pod));
    // If a wrong clock has dated the condition in the future, the taint has the time of its correction.
    let since = silent_since(&node).into_iter().chain(tainted).min();
    let given_up = time::after(since.unwrap_or(now), LOST_SECONDS);
    if given_up <= now {
        return leaving;
    }
    if !leaving.is_empty() {
        plan.requeue_at(given_up);
        let waiting = match leaving.len() {
            1 => "1 terminating pod is waiting for it to confirm that it stopped".to_owned(),
            n => format!("{n} terminating pods are waiting for it to confirm that they stopped"),
        };
        plan.because(format!("node {name} is unreachable: {waiting}"));
    }
    Vec::new()
}

/// A StatefulSet guarantees that no two pods of one name run at a time. Only a person can know that the old one is
/// dead.
fn is_promised_once(pod: &Object) -> bool {
    pod.meta.controller().is_some_and(|owner| owner.kind == "StatefulSet")
}

fn silent_since(node: &Node) -> Option<Timestamp> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready")?;
    time::timestamp(&ready.last_transition_time)
}

fn oldest_ended(view: &View) -> Vec<&Arc<Object>> {
    let has_ended = |pod: &&Arc<Object>| pods::has_ended(pod) && !pod.meta.is_terminating();
    let mut ended: Vec<&Arc<Object>> = view.objects(&resource::PODS, None).filter(has_ended).collect();
    if ended.len() <= ENDED_PODS_MAX + ENDED_PODS_SLACK {
        return Vec::new();
    }
    ended.sort_by_key(|pod| pod.meta.creation_timestamp);
    let surplus = oldest_over_fair_shares(&ended, ENDED_PODS_MAX as u64, |pod| (pod.key.namespace(), 1));
    surplus.into_iter().copied().collect()
}

fn oldest_evicted<'v>(view: &'v View, key: &Key) -> Vec<&'v Arc<Object>> {
    let Some(set) = view.object(key) else { return Vec::new() };
    let mut evicted: Vec<&Arc<Object>> = view
        .dependents(&set.meta.uid)
        .filter(|pod| pod.key.resource == resource::PODS && set_of_evicted(pod).as_ref() == Some(key))
        .collect();

    // The last write of a pod is that of its final status, so revisions have the order of the evictions.
    evicted.sort_by_key(|pod| pod.revision);
    evicted.truncate(evicted.len().saturating_sub(EVICTED_PODS_MAX));
    evicted
}

fn oldest_large_ended<'v>(view: &'v View, namespace: &'v str) -> Vec<&'v Arc<Object>> {
    let is_counted = |pod: &&Arc<Object>| large_ended(pod).is_some() && !pod.meta.is_terminating();
    let mut ended: Vec<&Arc<Object>> = view.objects(&resource::PODS, Some(namespace)).filter(is_counted).collect();
    ended.sort_by_key(|pod| std::cmp::Reverse(pod.meta.creation_timestamp));
    let mut sum = 0;
    ended.retain(|pod| {
        sum += pod.size();
        sum > LARGE_ENDED_BYTES_MAX
    });
    ended
}

#[cfg(test)]
mod tests {
    use crate::fixture::ControllerFixture;
    use insta::assert_snapshot;

    fn plan(fixture: &str, key: &str) -> String {
        let world = ControllerFixture::read(fixture);
        world.print(&world.plan(&super::CONTROLLER, key))
    }

    #[test]
    fn pods_of_a_node_that_is_gone_go() {
        assert_snapshot!(plan("node n1 | pod a - on=n2 | pod b - on=n1", "nodes n2"), @"delete pod a now");
    }

    #[test]
    fn leaving_pods_of_a_silent_node_are_given_up_at_last() {
        let mut world = ControllerFixture::read("node n1 silent | node n2 | pod a - on=n1 leaving | pod b - on=n1");
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "nodes n1")), @r"
            look again in 300s
            because node n1 is unreachable: 1 terminating pod is waiting for it to confirm that it stopped
        ");
        world.wait(301);
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "nodes n1")), @"delete pod a now");
    }

    #[test]
    fn out_of_service_is_a_word_to_act_upon() {
        assert_snapshot!(
            plan("node n1 taint=node.kubernetes.io/out-of-service:NoExecute | pod a - on=n1 leaving", "nodes n1"), @"delete pod a now");
    }

    #[test]
    fn a_replica_set_keeps_its_last_evicted_pods() {
        let pods = ["a", "b", "c", "d", "crashed"].map(|name| format!("pod {name} web on=n1 failed")).join(" | ");
        let mut world = ControllerFixture::read(&format!("node n1 | replicaset web 1 | {pods}"));
        for name in ["c", "a", "b", "d"] {
            world.edit(&format!("pods default/{name}"), |pod| pod["status"]["reason"] = "Evicted".into());
        }

        let plan = world.plan(&super::CONTROLLER, "replicasets.apps default/web");
        assert_snapshot!(world.print(&plan), @"delete pod c now");
    }

    #[test]
    fn a_leaving_pod_that_never_had_a_node_goes() {
        assert_snapshot!(plan("pod a - leaving", "pods default/a"), @"delete pod a now");
    }
}
