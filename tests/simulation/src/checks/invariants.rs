//! Checks every committed change independently of the code that decided it: what must hold for pods, nodes, deployments
//! and disruption budgets.
//!
//! Changes are checked once, in order, as the first server shows them. A decision may rest on a state that is a little
//! older than the one it changes: a pod may have become ready or unready meanwhile, or a deployment smaller. The checks
//! therefore accept what was true within `LAG`.

mod needless_stops;

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object, Revision,
    resource::{DEPLOYMENTS, ENDPOINT_SLICES, NODES, PODS, REPLICA_SETS},
};
use copepod_store::{WatchEvent, WatchEventKind};
use serde_json::Value;

use crate::{fault_plan::SECOND, node, workload::EVICTED};

/// Maximum age of the state that a decision rests on.
const LAG: u64 = 10 * SECOND;

/// Number of later changes after which a missing change is skipped.
const HELD_MAX: usize = 1000;

/// Pods of a Deployment that the workload's disruption budgets allow to be unavailable.
const BUDGET: i64 = 1;

#[derive(Default)]
pub struct SimInvariants {
    next: Option<Revision>,
    /// Changes that wait for an earlier revision.
    held: BTreeMap<Revision, WatchEvent>,
    pods: BTreeMap<Key, Seen>,
    /// By uid.
    deployments: BTreeMap<String, Deployment>,
    sets: BTreeMap<String, Set>,
    /// The pods in each EndpointSlice that accept traffic.
    slices: BTreeMap<Key, BTreeSet<String>>,
    /// Pods that were offered in an EndpointSlice, and the revision from which on no slice offers them.
    withdrawn: BTreeMap<String, Revision>,
    /// The name of each pod of a StatefulSet, by uid. It stays when the pod is gone.
    identities: BTreeMap<String, Key>,
    /// The last failure of each node.
    failed_nodes: BTreeMap<String, needless_stops::NodeFailure>,
    pub failure: Option<String>,
    pub n_bound: u64,
    pub n_evicted: u64,
}

struct Seen {
    uid: String,
    /// Uid of its owner.
    owner: String,
    node: Option<String>,
    cpu: u64,
    phase: String,
    is_ready: bool,
    ready_since: u64,
    /// When a pod that is unready now stopped being ready.
    ready_until: Option<u64>,
    is_terminating: bool,
    left_at: u64,
    is_evicted: bool,
    /// Whether its node is considered dead.
    is_lost: bool,
    /// Whether it is marked for replacement because its node has failed, and when it was last seen so.
    is_marked: bool,
    marked_at: Option<u64>,
}

impl Seen {
    fn has_ended(&self) -> bool {
        self.phase == "Succeeded" || self.phase == "Failed"
    }

    fn counts(&self) -> bool {
        !self.is_terminating && !self.has_ended()
    }

    /// Whether the pod has been ready for so long that every decision must know it.
    fn is_known_ready(&self, now: u64) -> bool {
        self.is_ready && now > self.ready_since + LAG
    }

    fn was_marked(&self, now: u64) -> bool {
        self.is_marked || self.marked_at.is_some_and(|at| now <= at + LAG)
    }

    fn was_ready(&self, now: u64) -> bool {
        self.is_ready || self.ready_until.is_some_and(|until| now <= until + LAG)
    }
}

struct Deployment {
    unavailable: i64,
    surge: i64,
    replicas: Recent,
}

struct Set {
    /// Uid of its Deployment.
    owner: String,
    replicas: Recent,
}

/// A number and its recent values, each with the time when it was replaced.
#[derive(Default)]
struct Recent(Vec<(i64, Option<u64>)>);

impl Recent {
    /// Sets the number. Returns the previous value if it changes.
    fn set(&mut self, number: i64, now: u64) -> Option<i64> {
        let before = self.0.last().map(|(last, _)| *last).filter(|last| *last != number);
        match self.0.last_mut() {
            Some((last, _)) if *last == number => return None,
            Some((_, until)) => *until = Some(now),
            None => (),
        }
        self.0.push((number, None));
        self.0.retain(|(_, until)| until.is_none_or(|until| now <= until + LAG));
        before
    }

    fn least(&self, now: u64) -> i64 {
        self.all(now).min().unwrap_or(0)
    }

    fn most(&self, now: u64) -> i64 {
        self.all(now).max().unwrap_or(0)
    }

    fn all(&self, now: u64) -> impl Iterator<Item = i64> {
        self.0.iter().filter(move |(_, until)| until.is_none_or(|until| now <= until + LAG)).map(|(n, _)| *n)
    }
}

impl SimInvariants {
    fn fail(&mut self, what: String) {
        self.failure.get_or_insert(what);
    }

    pub fn saw(&mut self, event: &WatchEvent, now: u64) {
        if self.next.is_some_and(|next| event.revision < next) {
            return;
        }
        self.held.insert(event.revision, event.clone());
        let mut next = self.next.unwrap_or(Revision(1));
        // The server that applied the missing change stopped before it was observed, and the others installed a
        // snapshot.
        if self.held.len() > HELD_MAX
            && let Some(first) = self.held.keys().next()
        {
            next = *first;
        }
        while let Some(event) = self.held.remove(&next) {
            next = next.next();
            self.look(&event, now);
        }
        self.next = Some(next);
    }

    fn look(&mut self, event: &WatchEvent, now: u64) {
        let object = &event.object;
        let is_gone = event.kind == WatchEventKind::Deleted;
        if object.key.resource == PODS {
            self.pod(object, is_gone, now);
        } else if object.key.resource == NODES {
            self.note_readiness(object, now);
        } else if object.key.resource == DEPLOYMENTS {
            self.deployment(object, is_gone, now);
        } else if object.key.resource == REPLICA_SETS && !is_gone {
            self.set(object, now);
        } else if object.key.resource == ENDPOINT_SLICES {
            if is_gone {
                self.offers(&object.key, BTreeSet::new(), event.revision);
            } else {
                self.offers(&object.key, offered(object.value()), event.revision);
            }
        }
    }

    fn pod(&mut self, object: &Object, is_gone: bool, now: u64) {
        if is_gone {
            if let Some(gone) = self.pods.remove(&object.key) {
                self.withdrawn.remove(&gone.uid);
            }
            return;
        }
        let mut new = seen(object, now);
        let old = self.pods.get(&object.key).filter(|old| old.uid == new.uid);
        let (mut is_bound, mut begins_to_leave, is_added) = (false, false, old.is_none());
        if let Some(old) = old {
            is_bound = old.node.is_none() && new.node.is_some();
            if old.node.is_some() && old.node != new.node {
                let what = format!("pod {} was bound to {:?} and then to {:?}", object.key, old.node, new.node);
                return self.fail(what);
            }
            if old.has_ended() && old.phase != new.phase {
                return self.fail(format!("pod {} was {} and then {}", object.key, old.phase, new.phase));
            }
            begins_to_leave = new.is_terminating && !old.is_terminating;
            new.left_at = if old.is_terminating { old.left_at } else { now };
            new.marked_at = if old.is_marked { Some(now) } else { old.marked_at };
            if old.is_ready {
                new.ready_since = old.ready_since;
            }
            if !new.is_ready {
                new.ready_until = if old.is_ready { Some(now) } else { old.ready_until };
            }
        }
        if is_added && object.meta.controller().is_some_and(|owner| owner.kind == "StatefulSet") {
            self.identities.insert(new.uid.clone(), object.key.clone());
        }
        let (set, was_ready) = (new.owner.clone(), new.is_ready);
        let (is_evicted, is_lost, node, counts) = (new.is_evicted, new.is_lost, new.node.clone(), new.counts());
        self.pods.insert(object.key.clone(), new);
        if let Some(node) = node.filter(|_| is_bound || is_added) {
            self.n_bound += 1;
            self.node(&node);
        }
        if begins_to_leave {
            self.n_evicted += u64::from(is_evicted);
            self.check_stop_helps(object, now);
            if was_ready && !is_lost {
                self.disruption(&object.key, &set, is_evicted, now);
            }
        }
        if is_added && counts {
            self.surplus(&object.key, &set, now);
        }
    }

    /// Checks that the pods of a node fit on it.
    fn node(&mut self, node: &str) {
        let here = || self.pods.values().filter(|pod| pod.node.as_deref() == Some(node) && !pod.has_ended());
        let (cpu, pods) = (here().map(|pod| pod.cpu).sum::<u64>(), here().count() as u64);
        if cpu > node::CPU_MILLIS || pods > node::PODS {
            self.fail(format!("{node} has {pods} pods that ask for {cpu}m, and offers {}m", node::CPU_MILLIS));
        }
    }

    /// Checks that enough other pods are left when a ready pod is deleted or evicted.
    fn disruption(&mut self, key: &Key, set: &str, is_evicted: bool, now: u64) {
        let Some((replicas, owner)) = self.sets.get(set).map(|set| (set.replicas.least(now), set.owner.clone())) else {
            return;
        };
        if !is_evicted {
            // The controller that counted its pods may not know of recent evictions, by the API or from a lost node.
            let has_just_left = |pod: &Seen| pod.is_terminating && now <= pod.left_at + LAG;
            let is_there = |pod: &Seen| pod.counts() || ((pod.is_evicted || pod.is_lost) && has_just_left(pod));
            let left = self.pods.values().filter(|pod| pod.owner == set && is_there(pod)).count() as i64;
            if left < replicas && self.deployments.contains_key(&owner) {
                self.fail(format!("{key} was deleted, and its set has {left} pods left of {replicas}"));
            }
            return;
        }
        let Some(deployment) = self.deployments.get(&owner) else { return };
        let wanted = deployment.replicas.least(now);
        let others = self.pods.iter().filter(|(other, pod)| *other != key && self.is_of(pod, &owner));
        // An eviction may not know of recent deletions by others, but must know of earlier evictions.
        let is_there = |pod: &Seen| !pod.is_terminating || (!pod.is_evicted && now <= pod.left_at + LAG);
        let n_others = others.filter(|(_, pod)| pod.was_ready(now) && is_there(pod)).count() as i64;
        if n_others < wanted - BUDGET {
            self.fail(format!(
                "{key} was evicted when {n_others} others of {wanted} were ready, and {BUDGET} may miss"
            ));
        }
    }

    /// Checks that a new pod does not exceed the replicas of its ReplicaSet.
    fn surplus(&mut self, key: &Key, set: &str, now: u64) {
        let Some(most) = self.sets.get(set).map(|set| set.replicas.most(now)) else { return };
        let there = self.pods.values().filter(|pod| pod.owner == set && pod.counts() && !pod.was_marked(now));
        let there = there.count() as i64;
        if there > most {
            self.fail(format!("{key} is pod {there} of its set, which may have {most}"));
        }
    }

    fn is_of(&self, pod: &Seen, deployment: &str) -> bool {
        self.sets.get(&pod.owner).is_some_and(|set| set.owner == deployment)
    }

    fn deployment(&mut self, object: &Object, is_gone: bool, now: u64) {
        if is_gone {
            self.deployments.remove(&object.meta.uid);
            return;
        }
        let number = |path: &str| object.value().pointer(path).and_then(Value::as_i64).unwrap_or(0);
        let known = self.deployments.entry(object.meta.uid.clone()).or_insert_with(|| Deployment {
            unavailable: number("/spec/strategy/rollingUpdate/maxUnavailable"),
            surge: number("/spec/strategy/rollingUpdate/maxSurge"),
            replicas: Recent::default(),
        });
        known.replicas.set(number("/spec/replicas"), now);
    }

    /// Checks a change of a ReplicaSet's size against `maxSurge` and `maxUnavailable` of its Deployment.
    fn set(&mut self, object: &Object, now: u64) {
        let pointer = |path: &str| object.value().pointer(path);
        let replicas = pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(0);
        let owner = pointer("/metadata/ownerReferences/0/uid").and_then(Value::as_str).unwrap_or_default().to_owned();
        let uid = object.meta.uid.clone();
        let known =
            self.sets.entry(uid.clone()).or_insert_with(|| Set { owner: owner.clone(), replicas: Recent::default() });
        let is_new = known.replicas.0.is_empty();
        let before = known.replicas.set(replicas, now).unwrap_or(if is_new { 0 } else { replicas });
        let Some(deployment) = self.deployments.get(&owner) else { return };
        if replicas > before {
            let own = self.sets.values().filter(|set| set.owner == owner);
            let all: i64 = own.filter_map(|set| set.replicas.0.last()).map(|(n, _)| *n).sum();
            let most = deployment.replicas.most(now) + deployment.surge;
            if all > most {
                self.fail(format!("{} makes it {all} pods of a deployment that may have {most}", object.key));
            }
        } else if replicas < before {
            // The ReplicaSet's status may not show yet that pods were lost with their node or evicted.
            let is_taken = |pod: &Seen| {
                pod.is_terminating && (pod.is_lost || pod.is_marked || pod.is_evicted) && now <= pod.left_at + LAG
            };
            let own = |pod: &&Seen| (pod.counts() || is_taken(pod)) && self.is_of(pod, &owner);
            let pods = || self.pods.values().filter(own);
            let ready = pods().filter(|pod| pod.was_ready(now)).count() as i64;
            // Pods that are unready or not created yet may always be removed.
            let known = |pod: &&Seen| pod.owner == uid && pod.is_known_ready(now) && pod.counts();
            let unready = before - pods().filter(known).count() as i64;
            let left = ready - (before - replicas - unready).max(0);
            let least = deployment.replicas.least(now) - deployment.unavailable;
            // A resized Deployment distributes the change over its ReplicaSets, whatever is ready.
            let is_resized = deployment.replicas.all(now).count() > 1;
            if left < least && before - replicas > unready && !is_resized {
                self.fail(format!("{} leaves {left} pods ready of a deployment that needs {least}", object.key));
            }
        }
    }

    /// Records which pods an EndpointSlice offers from this revision on.
    fn offers(&mut self, slice: &Key, offered: BTreeSet<String>, revision: Revision) {
        let before = self.slices.insert(slice.clone(), offered.clone()).unwrap_or_default();
        let gone = before.difference(&offered).map(|uid| (uid.clone(), revision));
        self.withdrawn.extend(gone);
        self.withdrawn.retain(|uid, _| !offered.contains(uid));
    }

    /// The revision that a node's data path must contain before this pod may be stopped; `None` if the pod was never
    /// offered, or still is.
    pub fn withdrawn(&self, uid: &str) -> Option<Revision> {
        self.withdrawn.get(uid).copied()
    }

    /// Checks that no two pods of the same StatefulSet identity run at once. `here` and `all` are uids of pods with
    /// running containers, on one node and on all.
    pub fn run<'a>(&mut self, here: impl Iterator<Item = &'a str>, all: impl Iterator<Item = &'a str> + Clone) {
        let running = here.filter_map(|uid| Some((uid, self.identities.get(uid)?)));
        let twins = running.filter_map(|(uid, key)| {
            let twin = all.clone().find(|other| *other != uid && self.identities.get(*other) == Some(key))?;
            Some(format!("{key} runs twice, as {uid} and as {twin}"))
        });
        if let Some(twins) = { twins }.next() {
            self.fail(twins);
        }
    }

    pub fn is_offered(&self, uid: &str) -> bool {
        self.slices.values().any(|offered| offered.contains(uid))
    }
}

fn seen(object: &Object, now: u64) -> Seen {
    let value = object.value();
    let text = |path: &str| value.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
    let conditions = value.pointer("/status/conditions").and_then(Value::as_array);
    let condition = |kind: &str| conditions.into_iter().flatten().find(|condition| condition["type"] == kind);
    let cpu = text("/spec/containers/0/resources/requests/cpu");
    Seen {
        uid: object.meta.uid.clone(),
        owner: text("/metadata/ownerReferences/0/uid"),
        node: object.node.as_deref().map(str::to_owned),
        cpu: cpu.strip_suffix('m').and_then(|milli| milli.parse().ok()).unwrap_or(0),
        phase: text("/status/phase"),
        is_ready: condition("Ready").is_some_and(|condition| condition["status"] == "True"),
        ready_since: now,
        ready_until: None,
        is_terminating: object.meta.is_terminating(),
        left_at: now,
        is_evicted: condition("DisruptionTarget").is_some_and(|condition| condition["reason"] == EVICTED),
        is_lost: condition("DisruptionTarget").is_some_and(|condition| condition["reason"] != EVICTED),
        is_marked: object.meta.is_replaced_for_failed_node(),
        marked_at: None,
    }
}

/// The uids of the pods that an EndpointSlice offers.
fn offered(slice: &Value) -> BTreeSet<String> {
    let endpoints = slice["endpoints"].as_array().into_iter().flatten();
    let ready = endpoints.filter(|endpoint| endpoint.pointer("/conditions/ready") != Some(&Value::Bool(false)));
    ready.filter_map(|endpoint| endpoint.pointer("/targetRef/uid")?.as_str()).map(str::to_owned).collect()
}
