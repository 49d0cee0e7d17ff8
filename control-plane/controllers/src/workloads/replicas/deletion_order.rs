//! Which pods of a set are deleted first when there are too many.
//!
//! The order is that of Kubernetes: pods that do not run before those that do, those with a low deletion cost (the
//! pod-deletion-cost annotation) before those with a high one, pods on crowded nodes before lonely ones, young before
//! old. Ages are compared by their order of magnitude. So among pods of about the same age chance decides (the uid),
//! and it is not always the newest node that loses its pods.
//!
//! Kubernetes counts the pods of each node once, so it empties the fullest nodes and leaves the rest together. We count
//! again after each victim, and also count the pods of each zone. Pods on cordoned nodes have to move anyway, so they
//! go before pods on crowded nodes.
//!
//! Each zone keeps its nodes ordered by their next victim. So a victim costs one comparison for each zone, and changes
//! the place of one node.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use copepod_api::{
    CollectMap, Key, Object, PodPhase, Timestamp, TypedObject,
    resource::{NODES, PODS},
};
use copepod_store::{View, writers::is_held_writer};

use super::ReplicaKind;
use crate::workloads::pod_moves::is_cordoned;

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const ZONE: &str = "topology.kubernetes.io/zone";

/// Yields the pods in the order in which they are to be deleted.
pub fn victims<'a, S: ReplicaKind>(
    view: &View,
    set: &TypedObject<S>,
    pods: &[&'a Arc<Object>],
    now: Timestamp,
) -> impl Iterator<Item = &'a Arc<Object>> {
    let mut zones = zones(view, set, pods, now);
    let zones_come_first = is_spread_over_zones(set);

    std::iter::from_fn(move || {
        let ranked = zones.iter_mut().filter_map(|zone| Some((zone.next_rank(zones_come_first)?, zone)));
        let (_, zone) = ranked.min_by_key(|(rank, _)| *rank)?;

        zone.pop()
    })
}

/// The pod with the lowest rank is deleted first. `Crowding` is the part that changes with each victim.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a, Crowding> {
    standing: Standing,
    crowding: Reverse<Crowding>,
    age: Age<'a>,
}

/// What matters more than the spread of the pods.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Standing {
    is_assigned: bool,
    phase: u8,
    /// False for a second writer that its node holds. The first one may be pending too, in its init containers.
    may_start: bool,
    is_ready: bool,
    cost: i32,
    is_node_schedulable: bool,
}

/// What decides between pods that are equally crowded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Age<'a> {
    ready_magnitude: u32,
    restarts: Reverse<i32>,
    age_magnitude: u32,
    uid: &'a str,
}

#[derive(Clone, Copy)]
struct Candidate<'a> {
    standing: Standing,
    age: Age<'a>,
    pod: &'a Arc<Object>,
}

/// The candidates in one zone. Nodes without a zone form one too.
#[derive(Default)]
struct Zone<'a> {
    /// How many related pods the zone has left.
    n_pods: usize,
    /// The candidates of each node, with its next victim last, by the rank of that victim.
    nodes: BTreeMap<Rank<'a, usize>, Vec<Candidate<'a>>>,
}

impl<'a> Zone<'a> {
    /// Adds a node that has `n_pods` related pods left, unless it has no candidates.
    fn insert(&mut self, candidates: Vec<Candidate<'a>>, n_pods: usize) {
        if let Some(next) = candidates.last() {
            let rank = Rank { standing: next.standing, crowding: Reverse(n_pods), age: next.age };
            self.nodes.insert(rank, candidates);
        }
    }

    /// The rank of this zone's next victim among those of all zones.
    fn next_rank(&self, zones_come_first: bool) -> Option<Rank<'a, [usize; 2]>> {
        let (rank, _) = self.nodes.first_key_value()?;
        let Reverse(on_node) = rank.crowding;
        let crowding = if zones_come_first { [self.n_pods, on_node] } else { [on_node, self.n_pods] };

        Some(Rank { standing: rank.standing, crowding: Reverse(crowding), age: rank.age })
    }

    fn pop(&mut self) -> Option<&'a Arc<Object>> {
        let (rank, mut candidates) = self.nodes.pop_first()?;
        let victim = candidates.pop()?;

        let Reverse(on_node) = rank.crowding;
        self.insert(candidates, on_node.saturating_sub(1));
        if victim.standing.is_assigned {
            self.n_pods = self.n_pods.saturating_sub(1);
        }

        Some(victim.pod)
    }
}

/// Groups the candidates by zone and node.
fn zones<'a, S: ReplicaKind>(
    view: &View,
    set: &TypedObject<S>,
    pods: &[&'a Arc<Object>],
    now: Timestamp,
) -> Vec<Zone<'a>> {
    let related_pods = related_pods(view, set);

    // Pods without a node are listed under the empty name. A node with pods of sibling sets alone counts for its zone.
    let mut by_node: BTreeMap<&str, Vec<&'a Arc<Object>>> =
        related_pods.keys().map(|node| (*node, Vec::new())).collect_map();
    for pod in pods {
        by_node.entry(pod.node.as_deref().unwrap_or_default()).or_default().push(pod);
    }

    let mut zones: BTreeMap<Option<&str>, Zone<'a>> = BTreeMap::new();
    for (name, pods) in by_node {
        let node = view.object(&Key::new(NODES, "", name));
        let is_node_schedulable = node.is_some_and(|node| !is_cordoned(node));

        let mut candidates: Vec<_> = pods.into_iter().map(|pod| candidate(pod, is_node_schedulable, now)).collect();
        candidates.sort_by_key(|candidate| Reverse((candidate.standing, candidate.age)));

        let n_pods = related_pods.get(name).copied().unwrap_or(0);
        let zone = zones.entry(node.and_then(|node| node.meta.labels.get(ZONE))).or_default();
        zone.n_pods += n_pods;
        zone.insert(candidates, n_pods);
    }

    zones.into_values().collect()
}

fn candidate(pod: &Arc<Object>, is_node_schedulable: bool, now: Timestamp) -> Candidate<'_> {
    let facts = pod.facts();

    let standing = Standing {
        is_assigned: pod.node.is_some(),
        phase: match facts.phase {
            PodPhase::Pending => 0,
            PodPhase::Unknown => 1,
            _ => 2,
        },
        may_start: !is_held_writer(pod),
        is_ready: facts.is_ready,
        cost: pod.meta.annotations.get(DELETION_COST).and_then(|cost| cost.parse().ok()).unwrap_or(0),
        is_node_schedulable,
    };

    let age = Age {
        ready_magnitude: magnitude(facts.ready_since, now),
        restarts: Reverse(facts.restarts),
        age_magnitude: magnitude(pod.meta.creation_timestamp, now),
        uid: &pod.meta.uid,
    };

    Candidate { standing, age, pod }
}

/// Counts the pods on each node that will stay, of this set and of its siblings (the other revisions of a Deployment).
fn related_pods<'a, S: ReplicaKind>(view: &'a View, set: &TypedObject<S>) -> BTreeMap<&'a str, usize> {
    let mut uids = vec![set.uid().to_owned()];
    if let Some(owner) = set.meta().controller() {
        uids = view.dependents_of::<S>(&owner.uid).map(|sibling| sibling.uid().to_owned()).collect();
    }

    let mut related_pods = BTreeMap::new();
    for pod in uids.iter().flat_map(|uid| view.dependents(uid)).filter(|object| object.key.resource == PODS) {
        let will_stay = !pod.meta.is_terminating() && !pod.meta.is_to_be_replaced() && !pod.facts().has_ended();
        if will_stay && let Some(node) = pod.node.as_deref() {
            *related_pods.entry(node).or_insert(0) += 1;
        }
    }

    related_pods
}

/// Whether the template has a spread constraint over zones. Without one, the scheduler also prefers an empty node to an
/// empty zone.
fn is_spread_over_zones<S: ReplicaKind>(set: &TypedObject<S>) -> bool {
    let spec = set.template().and_then(|template| template.spec.as_ref());
    let constraints = spec.and_then(|spec| spec.topology_spread_constraints.as_ref());

    constraints.into_iter().flatten().any(|constraint| constraint.topology_key == ZONE)
}

/// The binary order of magnitude of an age in seconds.
fn magnitude(since: Option<Timestamp>, now: Timestamp) -> u32 {
    let age = since.map_or(0, |since| now.duration_since(since).as_secs().max(0));
    64 - u64::try_from(age).unwrap_or(0).leading_zeros()
}

#[cfg(test)]
mod tests {
    use copepod_api::RequestAction;
    use serde_json::json;

    use super::*;
    use crate::{fixture::ControllerFixture, workloads::replicaset::CONTROLLER};

    /// A set that wants `replicas`, and has so many ready pods on the nodes `n0`, `n1` and so on. Each node is given
    /// with its words for the fixture.
    fn world(replicas: usize, nodes: &[(&str, usize)]) -> ControllerFixture {
        let mut world = ControllerFixture::read(&format!("replicaset web {replicas}"));

        for (node, (words, n_pods)) in nodes.iter().enumerate() {
            world.add(&format!("node n{node} {words}"));
            for pod in 0..*n_pods {
                world.add(&format!("pod web-{node}-{pod} web ready on=n{node}"));
            }
        }

        world
    }

    /// How many pods each node keeps.
    fn kept(world: &ControllerFixture) -> Vec<usize> {
        let plan = world.plan(&CONTROLLER, "replicasets.apps default/web");
        let deletions = plan.requests.iter().filter(|request| matches!(request.action, RequestAction::Delete { .. }));
        let deleted: Vec<Key> = deletions.map(|request| request.target.key()).collect();

        let nodes = world.view.objects(&NODES, None);
        nodes
            .map(|node| world.view.pods_on(node.key.name()).filter(|pod| !deleted.contains(&pod.key)).count())
            .collect()
    }

    #[test]
    fn no_node_loses_a_pod_while_another_keeps_two_more() {
        for before in [[17, 17, 16], [3, 3, 2], [4, 4, 3], [9, 1, 2], [0, 5, 6]] {
            for replicas in 0..before.iter().sum() {
                let after = kept(&world(replicas, &before.map(|n_pods| ("", n_pods))));
                let fullest = after.iter().max().unwrap();

                assert_eq!(after.iter().sum::<usize>(), replicas);
                for (had, has) in before.iter().zip(&after) {
                    assert!(has == had || has + 1 >= *fullest, "{before:?} became {after:?}");
                }
            }
        }
    }

    #[test]
    fn the_last_pods_stay_in_different_zones() {
        for lonely in 0..4 {
            let mut nodes = [("zone=a", 3); 4];
            nodes[lonely] = ("zone=b", 3);

            assert_eq!(kept(&world(2, &nodes))[lonely], 1);
        }
    }

    #[test]
    fn zones_matter_more_than_nodes_only_with_a_constraint() {
        let mut world = world(4, &[("zone=a", 3), ("zone=b", 1), ("zone=b", 1), ("zone=b", 1)]);
        assert_eq!(kept(&world), [1, 1, 1, 1]);

        world.edit("replicasets.apps default/web", |set| {
            let constraint = json!({"maxSkew": 1, "topologyKey": ZONE, "whenUnsatisfiable": "DoNotSchedule"});
            set["spec"]["template"]["spec"]["topologySpreadConstraints"] = json!([constraint]);
        });
        assert_eq!(kept(&world)[0], 2);
    }

    #[test]
    fn pods_on_a_cordoned_node_go_before_their_equals() {
        let mut world = world(3, &[("", 3), ("cordoned", 1)]);
        assert_eq!(kept(&world), [3, 0]);

        world.edit("pods default/web-1-0", |pod| pod["metadata"]["annotations"] = json!({DELETION_COST: "1"}));
        assert_eq!(kept(&world), [2, 1]);
    }

    #[test]
    fn an_unready_pod_goes_first_and_no_longer_crowds_its_node() {
        let mut world = world(2, &[("", 1), ("", 2)]);
        world.add("pod web-x web on=n0 | pod web-y web on=n0");

        assert_eq!(kept(&world), [1, 1]);
    }
}
