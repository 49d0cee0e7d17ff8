//! Checks that the cluster has converged some time after the last fault.

use std::collections::BTreeSet;

use copepod_api::{
    Object,
    resource::{DEPLOYMENTS, NODES, PODS, Resource, SERVICES},
    rollouts::MIN_UPTIME_SECONDS,
};
use copepod_nodes::rules::recorded_node_key;
use serde_json::Value;

use super::*;
use crate::{fault_plan::NODES_MAX, node, workload::REPLICAS_PER_NODE_MAX};

const JOBS: Resource = Resource::known("batch", "jobs");
const STATEFUL_SETS: Resource = Resource::known("apps", "statefulsets");
const QUOTAS: Resource = Resource::known("", "resourcequotas");

/// A rollout that replaces one pod at a time takes as long as it has replicas. So the check is repeated while pods
/// are being bound, as often as the slowest rollout needs.
const RETRY_AFTER: u64 = 15 * SECOND;
const RETRIES_MAX: u32 = SLOWEST_ROLLOUT.div_ceil(RETRY_AFTER) as u32;
/// Each new pod of the largest Deployment has to reach its minimum uptime, which rounding extends by up to a second.
/// It takes up to two more seconds to stop the old pod and start the new one.
const SLOWEST_ROLLOUT: u64 = NODES_MAX * REPLICAS_PER_NODE_MAX * (MIN_UPTIME_SECONDS as u64 + 3) * SECOND;

impl SimWorld {
    pub(super) fn judge_cluster(&mut self, n_retries: u32, n_bound_before: u64) {
        let Some(leader) = self.leader() else { return self.facts.fail("nobody leads".to_owned()) };
        let Some(server) = self.running(leader) else { return };
        let view = server.replica.view();
        self.tell(format!("{} pods bound, {} evicted", self.laws.n_bound, self.laws.n_evicted));
        let wrong = self.nodes_wrong(&view).or_else(|| self.pods_wrong(&view)).or_else(|| wrong(&view));
        let n_bound = self.laws.n_bound;
        match wrong {
            None => self.end_after(WELL_AFTER),
            Some(_) if n_bound > n_bound_before && n_retries < RETRIES_MAX => {
                self.after(RETRY_AFTER, SimEvent::JudgeCluster { n_retries: n_retries + 1, n_bound });
            }
            Some(wrong) => self.facts.fail(format!("long after the calm, {wrong}")),
        }
    }

    fn is_dead(&self, node: &str) -> bool {
        self.nodes.iter().any(|other| other.name == node && other.is_dead)
    }

    fn nodes_wrong(&self, view: &View) -> Option<String> {
        for node in &self.nodes {
            let Some(object) = view.object(&Key::new(NODES, "", node.name.as_str())) else {
                return (!node.is_dead).then(|| format!("{} is no node", node.name));
            };
            if is_true(object, "Ready") == node.is_dead {
                return Some(format!("node {} is ready={}", node.name, !node.is_dead));
            }
            let address = object.value().pointer("/status/addresses/0/address").and_then(Value::as_str);
            if !node.is_dead && address != Some(&*node.machine.address) {
                return Some(format!("node {} is at {} and shows {address:?}", node.name, node.machine.address));
            }
            if recorded_node_key(view, &node.name).is_none_or(|key| *key.hash != *node.name) {
                return Some(format!("the key of node {} is not recorded, so it could not come back", node.name));
            }
            let shown = object.value().pointer("/status/nodeInfo/kubeletVersion").and_then(Value::as_str);
            if !node.is_dead && shown != Some(&*node.shown_version()) {
                return Some(format!("node {} runs {} and shows {shown:?}", node.name, node.shown_version()));
            }
        }
        None
    }

    /// A process on a node that belongs to none of its pods.
    pub(super) fn stray_process(&self, view: &View) -> Option<String> {
        for node in self.nodes.iter().filter(|node| !node.is_dead) {
            let here: BTreeSet<&str> = view.pods_on(&node.name).map(|pod| pod.meta.uid.as_str()).collect();
            if let Some(process) = node.machine.running().find(|process| !here.contains(process.uid.as_str())) {
                return Some(format!("{} runs {}, which is no pod of it", node.name, process.id));
            }
        }
        None
    }

    fn pods_wrong(&self, view: &View) -> Option<String> {
        if let Some(stray) = self.stray_process(view) {
            return Some(stray);
        }
        for pod in view.objects(&PODS, None) {
            let name = pod.key.name();
            match pod.node.as_deref() {
                // A dead node never confirms the end of its pods; they are force-deleted later.
                Some(node) if self.is_dead(node) && pod.meta.is_terminating() => (),
                Some(node) if self.is_dead(node) && waits_for_its_node(pod) => (),
                Some(node) if self.is_dead(node) && !pod.facts().has_ended() => {
                    return Some(format!("pod {name} is on {node}, which is dead"));
                }
                _ if pod.meta.is_terminating() => return Some(format!("pod {name} is still leaving")),
                _ if pod.meta.is_to_be_replaced() => return Some(format!("pod {name} is still to be replaced")),
                Some(node) if !pod.facts().has_ended() => {
                    let machine = self.nodes.iter().find(|other| other.name == node).map(|node| &node.machine);
                    let runs = machine.is_some_and(|it| it.running().any(|process| process.uid == pod.meta.uid));
                    if !runs || !is_true(pod, "Ready") {
                        let ready = is_true(pod, "Ready");
                        return Some(format!("pod {name} on {node} runs={runs} and is ready={ready}"));
                    }
                }
                Some(_) => (),
                None => {
                    if let Some(node) = self.has_room(view, pod) {
                        return Some(format!("pod {name} waits, and {node} has room"));
                    }
                }
            }
        }
        None
    }

    /// A living node with enough free resources for the pod.
    fn has_room(&self, view: &View, pod: &Object) -> Option<String> {
        let room = self.nodes.iter().filter(|node| !node.is_dead).find(|node| {
            let here = || view.pods_on(&node.name).filter(|pod| !pod.facts().has_ended());
            let used: u64 = here().map(|pod| cpu(pod)).sum();
            used + cpu(pod) <= node::CPU_MILLIS && (here().count() as u64) < node::PODS
        });
        room.map(|node| node.name.clone())
    }
}

/// Whether a pod may stay on a dead node for minutes. A marked one that has its replacement shows in its Deployment.
fn waits_for_its_node(pod: &Object) -> bool {
    pod.meta.is_replaced_for_failed_node() || pod.meta.controller().is_none_or(|owner| owner.kind != "ReplicaSet")
}

fn wrong(view: &View) -> Option<String> {
    let waiting = view.objects(&PODS, None).filter(|pod| pod.node.is_none()).count();
    for deployment in view.objects(&DEPLOYMENTS, None) {
        let number = |path: &str| deployment.value().pointer(path).and_then(Value::as_u64).unwrap_or(0);
        let wanted = number("/spec/replicas");
        let fields = ["replicas", "updatedReplicas", "readyReplicas", "availableReplicas"];
        let has = fields.map(|field| number(&format!("/status/{field}")));
        let is_seen = number("/status/observedGeneration") == number("/metadata/generation");
        if (has != [wanted; 4] || !is_seen) && waiting == 0 {
            let name = deployment.key.name();
            return Some(format!("deployment {name} wants {wanted} and has {has:?} (seen={is_seen})"));
        }
    }
    let is_over = |job: &Object| is_true(job, "Complete") || is_true(job, "Failed");
    // A Job finishes only when its pods are gone, and those on dead nodes are force-deleted later.
    let leaving = view.objects(&PODS, None).filter(|pod| pod.meta.is_terminating()).count();
    let dead = view.objects(&NODES, None).filter(|node| !is_true(node, "Ready"));
    let on_dead_nodes = dead.flat_map(|node| view.pods_on(node.key.name())).filter(|pod| !pod.facts().has_ended());
    let stranded_owners: Vec<_> = on_dead_nodes.filter_map(|pod| pod.meta.controller()).collect();
    let is_stranded = |job: &Object| stranded_owners.iter().any(|owner| owner.uid == job.meta.uid);
    if let Some(job) =
        view.objects(&JOBS, None).find(|job| !is_over(job) && !is_stranded(job) && waiting + leaving == 0)
    {
        return Some(format!("{} is not over: {}", job.key, job.value()["status"]));
    }

    let stranded = stranded_owners.iter().filter(|owner| owner.kind == "StatefulSet").count();
    for set in view.objects(&STATEFUL_SETS, None).filter(|_| waiting + leaving + stranded == 0) {
        let at = |path: &str| set.value().pointer(path).cloned().unwrap_or_default();
        let number = |path: &str| at(path).as_u64().unwrap_or(0);
        let fields = ["replicas", "updatedReplicas", "readyReplicas", "availableReplicas", "currentReplicas"];
        let has = fields.map(|field| number(&format!("/status/{field}")));
        let is_seen = number("/status/observedGeneration") == number("/metadata/generation");
        if has != [number("/spec/replicas"); 5]
            || !is_seen
            || at("/status/currentRevision") != at("/status/updateRevision")
        {
            return Some(format!("{} wants {} and is {}", set.key, number("/spec/replicas"), at("/status")));
        }
    }
    orphans(view).or_else(|| shared(view)).or_else(|| miscounted(view))
}

/// Finds an object whose owners are all gone.
fn orphans(view: &View) -> Option<String> {
    let objects = || view.resources().flat_map(|resource| view.objects(resource, None));
    let there: BTreeSet<&str> = objects().map(|object| object.meta.uid.as_str()).collect();
    let is_orphan = |object: &&std::sync::Arc<Object>| {
        let owners = object.meta.owner_references();
        // Terminating objects on dead nodes are force-deleted later.
        !owners.is_empty()
            && !object.meta.is_terminating()
            && owners.iter().all(|owner| !there.contains(owner.uid.as_str()))
    };
    objects().find(is_orphan).map(|object| format!("{} is there, and its owner is not", object.key))
}

/// Finds two services with the same cluster IP or node port.
fn shared(view: &View) -> Option<String> {
    let mut taken = BTreeSet::new();
    for service in view.objects(&SERVICES, None) {
        let address = service.value().pointer("/spec/clusterIP").cloned();
        let ports = service.value().pointer("/spec/ports").and_then(Value::as_array).into_iter().flatten();
        let ports = ports.filter_map(|port| port.get("nodePort").cloned());
        for own in address.into_iter().chain(ports) {
            if !taken.insert(own.to_string()) {
                return Some(format!("{} shares {own} with another service", service.key));
            }
        }
    }
    None
}

/// Compares the quota's usage with the existing objects.
fn miscounted(view: &View) -> Option<String> {
    let quota = view.objects(&QUOTAS, Some("default")).next()?;
    let used = |name: &str| quota.value().pointer(&format!("/status/used/{name}"))?.as_str()?.parse::<usize>().ok();
    let pods = view.objects(&PODS, Some("default")).filter(|pod| !pod.facts().has_ended()).count();
    let services = view.objects(&SERVICES, Some("default")).count();
    (used("pods") != Some(pods) || used("services") != Some(services)).then(|| {
        format!("the quota counts {}, and there are {pods} pods and {services} services", quota.value()["status"])
    })
}

fn is_true(object: &Object, condition: &str) -> bool {
    let conditions = object.value().pointer("/status/conditions").and_then(Value::as_array);
    conditions.into_iter().flatten().any(|it| it["type"] == condition && it["status"] == "True")
}

fn cpu(pod: &Object) -> u64 {
    let asked = pod.value().pointer("/spec/containers/0/resources/requests/cpu").and_then(Value::as_str);
    asked.and_then(|text| text.strip_suffix('m')?.parse().ok()).unwrap_or(0)
}
