//! Scores: what makes one node better than another for a pod.
//!
//! A new score is a file with a function `score` in it, and a line in one of the three lists below. They are divided
//! like those of `filters`, and the same rules hold.
//!
//! Scores are absolute and not normalised over the candidates. So a placed pod changes the score of one node, and of
//! its domains as a whole, and the other nodes need not be scored again.
//!
//! They have two tiers. Built-in scores are measured in `POINT`s, and all of them together stay below 10,000. What a
//! manifest or a taint asks for is measured in `PREFERENCE`s, so the built-in scores decide only between nodes that
//! satisfy it equally.

mod image_locality;
mod inter_pod_affinity;
mod node_affinity;
mod node_pressure;
mod node_resources;
pub mod pod_topology_spread;
pub mod project_volumes;
pub mod quorum;
mod taint_toleration;

use std::ops::Deref;

pub use inter_pod_affinity::PreferredAffinityState;

use crate::{
    filters::{CountScope, FilterContext},
    nodes::topology::DomainCounts,
    weights::PodWeight,
};

/// The price of one percent of a node's capacity. It is large enough for a small pod to count on a large node.
pub const POINT: i64 = 10_000;

/// The worth of one preference in a manifest. A hundredth of it still outranks all built-in scores.
const PREFERENCE: i64 = 1_000_000 * POINT;

/// How good the node in this row of `context.table` is for a pod of the class. The node with the highest sum of all
/// scores gets the pod; of equal nodes, the one with the first row.
///
/// Called for nodes that the filters of the list with the same name accept; filters of later lists may still refuse the
/// node. The result may be negative, but it cannot exclude the node; that is what a `Filter` is for. A score is pure,
/// sees what filters see, and must not depend on which other nodes are candidates. Each score sets its own weight in
/// relation to the others: the first replica of the same owner on a node costs 300 points (`pod_topology_spread`).
pub type Score = fn(&SchedulingContext<'_>, usize) -> i64;

/// Scores that depend only on the node object, its images included.
///
/// They are computed once for each candidate and kept in `CandidateCache` until the node changes. So every field of the
/// shape that they read must be compared in `PodShape::has_same_node_rules`.
pub const FIXED: &[Score] =
    &[node_affinity::score, taint_toleration::score, node_pressure::score, image_locality::score];

/// Scores that depend on what the pods on the node use now. A placed pod may change them for its own node only.
pub const CHANGING: &[Score] = &[node_resources::score, project_volumes::score];

/// Scores that count other pods on the node and in its topology domains. They are computed in two parts, so they must
/// skip the counts for which `SchedulingContext::includes` is false, and `SchedulingContext::shared_domains` must list
/// all `DomainCounts` that they read.
pub const AMONG_PODS: &[Score] = &[pod_topology_spread::score, inter_pod_affinity::score, quorum::score];

/// Everything that scores see: what filters see, and more.
#[derive(Clone, Copy)]
pub struct SchedulingContext<'a> {
    pub filters: FilterContext<'a>,
    pub replicas: &'a pod_topology_spread::ReplicaSpreadState,
    pub preferences: &'a PreferredAffinityState,
    pub project_volumes: &'a project_volumes::ProjectVolumeNodes,
    /// The row of the node that the first replica prefers, because its loss keeps the quorum.
    pub quorum_row: Option<usize>,
    /// The weight of one pod of the class.
    pub weight: PodWeight,
}

impl<'a> Deref for SchedulingContext<'a> {
    type Target = FilterContext<'a>;

    fn deref(&self) -> &FilterContext<'a> {
        &self.filters
    }
}

impl<'a> SchedulingContext<'a> {
    pub fn at(&self, count_scope: CountScope) -> SchedulingContext<'a> {
        SchedulingContext { filters: FilterContext { count_scope, ..self.filters }, ..*self }
    }

    /// The counts that nodes share with others. Nodes with the same place in all of them differ only in what is their
    /// own.
    pub fn shared_domains(&self) -> Vec<&'a DomainCounts> {
        let counted =
            self.filters.pods.domains().chain(self.filters.spread.domains()).chain(self.preferences.domains());
        counted.chain(&self.replicas.zones).filter(|domains| !domains.topology.is_per_node).collect()
    }
}
