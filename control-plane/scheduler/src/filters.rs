//! Filters: the rules that a node has to meet to take a pod.
//!
//! A new filter is a file with a `FILTER` in it, and a line in one of the three lists below. The list says what the
//! result depends on, and so when the filter is called again. A filter belongs in the first list whose conditions it
//! meets.

pub mod dynamic_resources;
pub mod inter_pod_affinity;
mod node_affinity;
mod node_ports;
mod node_resources;
mod node_unschedulable;
pub mod node_volume_limits;
pub mod pod_topology_spread;
mod taint_toleration;
pub mod volume_binding;

use crate::{
    fit_error::FilterReason,
    nodes::{table::NodeTable, topology::DomainCounts},
    pods::shape::PodShape,
};

/// A rule that every node has to meet, or it cannot take the pod.
///
/// Both functions get the context of a class (pods of one shape) and a node's row in `context.table`. They see the
/// columns of the table, the shape, and what `PreFilterState::of` has gathered from the view, once for the class. They
/// do not see the view itself: preemption calls them with some pods removed from the table, to see whether that would
/// help. They must be pure, and cheap enough to run for thousands of nodes.
pub struct Filter {
    /// Whether the node can take one more pod of the class. False excludes the node. A filter cannot prefer a node to
    /// another; that is what a `Score` is for.
    pub fits: fn(&FilterContext<'_>, usize) -> bool,
    /// Appends why the node cannot take the pod: at least one reason where `fits` is false, none where it is true.
    ///
    /// Called to explain a decision, never to make one: for the message on a pod that fits nowhere, and for
    /// `copepod why`. Filters are asked in the order of the lists, and only the first that gives a reason is reported
    /// for a node. Equal reasons are counted over all nodes, so they borrow from the context and are formatted later
    /// (`fit_error`).
    pub why: for<'a> fn(&FilterContext<'a>, usize, &mut Vec<FilterReason<'a>>),
}

/// Filters that depend only on the node object: its name, labels, taints, capacity, and whether it is cordoned.
///
/// `nodes::selection::candidates` calls them for every node, and `CandidateCache` keeps the result for all pods with
/// the same node rules, until one of these columns changes. So they must not look at pods on the node, at its images
/// (new images renew only scores) or at anything in `PreFilterState`. Every field of the shape that they read must be
/// compared in `PodShape::has_same_node_rules`.
pub const FIXED: &[Filter] = &[node_unschedulable::FILTER, node_affinity::FILTER, taint_toleration::FILTER];

/// Filters that depend on what the pods on the node use now (resources, host ports), and on where the volumes and
/// devices of the class are.
///
/// They are called for every node that passed `FIXED`, and again for a node whenever it has taken a pod. `NodeHeaps`
/// relies on two rules. A placed pod changes the result for its own node only. A node that has refused a pod of the
/// class also refuses the rest of the class. `could_fit` calls these filters without any `PreFilterState`, to see
/// whether a change of a node can help a waiting pod; they must then judge the node alone.
pub const CHANGING: &[Filter] = &[
    node_resources::FILTER,
    node_ports::FILTER,
    volume_binding::FILTER,
    node_volume_limits::FILTER,
    dynamic_resources::FILTER,
];

/// Filters that count other pods on the node and in its topology domains.
///
/// `NodeHeaps` calls them in two parts: with the counts that a node has for itself (`CountScope::Node`) for each node,
/// and with those that nodes share (`CountScope::Domain`) once for all nodes of a heap. So they must skip the counts
/// for which `FilterContext::includes` is false, and `SchedulingContext::shared_domains` must list all `DomainCounts`
/// that they read. A node refused in the first part is tried again only when `TopologySpreadState::levels` change. Pods
/// with such rules must be covered by `PodShape::depends_on_other_pods`, or nothing wakes them when other pods change.
pub const AMONG_PODS: &[Filter] = &[inter_pod_affinity::FILTER, pod_topology_spread::FILTER];

pub use node_affinity::fits as affinity;
pub use taint_toleration::fits as taints;

/// Which counts of other pods filters and scores include.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CountScope {
    All,
    /// Counts that each node has for itself.
    Node,
    /// Counts that nodes share.
    Domain,
}

/// Everything that filters see.
#[derive(Clone, Copy)]
pub struct FilterContext<'a> {
    pub count_scope: CountScope,
    pub table: &'a NodeTable,
    pub shape: &'a PodShape,
    pub pods: &'a inter_pod_affinity::InterPodAffinityState,
    pub spread: &'a pod_topology_spread::TopologySpreadState,
    pub claims: &'a volume_binding::VolumeBindingState,
    pub volume_limits: &'a node_volume_limits::VolumeLimitState,
    pub devices: &'a dynamic_resources::DeviceAllocationState,
}

impl FilterContext<'_> {
    /// Whether a rule that counts in these domains is included.
    pub fn includes(&self, domains: &DomainCounts) -> bool {
        match self.count_scope {
            CountScope::All => true,
            CountScope::Node => domains.topology.is_per_node,
            CountScope::Domain => !domains.topology.is_per_node,
        }
    }
}
