//! Chooses nodes for the pods of one class.

pub(crate) mod heaps;

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

use copepod_api::{
    ClusterLevel, Key, Plan,
    compose::PROJECT_LABEL,
    drain,
    reboots::{RebootPhase, RollingReboot},
    resource::{CONFIG_MAPS, NODES},
};
use copepod_store::View;
use heaps::NodeHeaps;

use crate::{
    filters::{self, CountScope, Filter, FilterContext},
    fit_error::{self, FilterReason},
    nodes::{candidates::Candidates, table::NodeTable},
    pods::shape::PodShape,
    scores::{self, SchedulingContext},
    weights::PodWeight,
};

/// What is counted of other pods for one class, and what its volumes and devices require. Filters and scores see no
/// other objects than nodes and what is gathered here.
#[derive(Default)]
pub struct PreFilterState {
    pods: filters::inter_pod_affinity::InterPodAffinityState,
    spread: filters::pod_topology_spread::TopologySpreadState,
    claims: filters::volume_binding::VolumeBindingState,
    volume_limits: filters::node_volume_limits::VolumeLimitState,
    devices: filters::dynamic_resources::DeviceAllocationState,
    replicas: scores::pod_topology_spread::ReplicaSpreadState,
    preferences: scores::PreferredAffinityState,
    project_volumes: scores::project_volumes::ProjectVolumeNodes,
    quorum_row: Option<usize>,
    weight: PodWeight,
}

impl PreFilterState {
    pub fn of(table: &NodeTable, view: &View, shape: &PodShape) -> PreFilterState {
        let claims = filters::volume_binding::VolumeBindingState::of(table, view, shape);
        let mut counts = PreFilterState {
            pods: filters::inter_pod_affinity::InterPodAffinityState::of(table, view, shape),
            spread: filters::pod_topology_spread::TopologySpreadState::default(),
            project_volumes: scores::project_volumes::ProjectVolumeNodes::of(table, view, &claims),
            claims,
            volume_limits: filters::node_volume_limits::VolumeLimitState::of(table, view, shape),
            devices: filters::dynamic_resources::DeviceAllocationState::of(view, shape),
            replicas: scores::pod_topology_spread::ReplicaSpreadState::of(table, shape),
            preferences: scores::PreferredAffinityState::of(table, view, shape),
            quorum_row: scores::quorum::preferred_row(table, view, shape),
            weight: table.weights().of_arriving(shape),
        };
        let spread = filters::pod_topology_spread::TopologySpreadState::of(table, shape, |rule, row| {
            let context = counts.context(table, shape);
            (!rule.honors_affinity || filters::affinity(&context, row))
                && (!rule.honors_taints || filters::taints(&context, row))
        });
        counts.spread = spread;
        counts
    }

    pub fn context<'a>(&'a self, table: &'a NodeTable, shape: &'a PodShape) -> SchedulingContext<'a> {
        let filters = FilterContext {
            count_scope: CountScope::All,
            table,
            shape,
            pods: &self.pods,
            spread: &self.spread,
            claims: &self.claims,
            volume_limits: &self.volume_limits,
            devices: &self.devices,
        };
        SchedulingContext {
            filters,
            replicas: &self.replicas,
            preferences: &self.preferences,
            project_volumes: &self.project_volumes,
            quorum_row: self.quorum_row,
            weight: self.weight,
        }
    }

    pub fn placed(&mut self, row: usize) {
        self.pods.placed(row);
        self.spread.placed(row);
        self.replicas.placed(row);
        self.preferences.placed(row);
    }
}

#[derive(Clone)]
pub enum ScheduleResult {
    Assigned(Arc<str>),
    Unschedulable(String),
}

/// Up to so many pods are placed by scoring all nodes for each: setting up the heaps costs as much as scoring a few
/// times.
const FEW: usize = 3;

/// Finds a node for each of `n_pods` pods of one shape. Leaves the table as it was.
pub fn schedule_class(table: &mut NodeTable, view: &View, shape: &PodShape, n_pods: usize) -> Vec<ScheduleResult> {
    let mut counts = PreFilterState::of(table, view, shape);
    let candidates = candidates(table, shape, &counts);
    let mut contest = (n_pods > FEW).then(|| NodeHeaps::new(&counts.context(table, shape), &candidates));
    let mut placed = Vec::with_capacity(n_pods);
    while placed.len() < n_pods {
        let row = match &mut contest {
            Some(contest) => contest.place(table, shape, &mut counts),
            None => select_best_node(table, shape, &mut counts, &candidates),
        };
        let Some(row) = row else { break };
        placed.push(row);
    }
    let mut outcomes: Vec<ScheduleResult> =
        placed.iter().map(|row| ScheduleResult::Assigned(table.name(*row))).collect();
    if outcomes.len() < n_pods {
        let context = counts.context(table, shape);
        let message = fit_error::fit_error_message(context.table, context.shape, |row, reasons| {
            rejection_reasons(&context, row, reasons)
        });
        outcomes.resize_with(n_pods, || ScheduleResult::Unschedulable(message.clone()));
    }
    for row in placed {
        table.release(row, shape, counts.weight);
    }
    outcomes
}

/// The nodes that pass the fixed filters, with their fixed scores.
pub fn candidates(table: &mut NodeTable, shape: &PodShape, counts: &PreFilterState) -> Candidates {
    let named = shape.nodes();
    let cached_candidates = if named.is_none() { table.cached_candidates.get(shape) } else { None };
    let context = counts.context(table, shape);
    let fits = |row: &usize| filters::FIXED.iter().all(|filter| (filter.fits)(&context, *row));
    let fixed = |row: usize| scores::FIXED.iter().map(|score| score(&context, row)).sum();
    // A DaemonSet has a pod for each node, which names that node. To filter all nodes for each pod would take quadratic
    // time, and caching the results would evict those of other pods.
    if let Some(named) = named {
        let rows: BTreeSet<usize> = named.into_iter().filter_map(|name| table.row(name)).collect();
        return rows.into_iter().filter(fits).map(|row| (row, fixed(row))).collect();
    }
    let candidates: Candidates = match cached_candidates {
        Some((candidates, touched)) if touched.is_empty() => return candidates,
        Some((candidates, touched)) => {
            let again = |(row, score): &(usize, i64)| (*row, if touched.contains(row) { fixed(*row) } else { *score });
            candidates.iter().map(again).collect()
        }
        None => {
            #[cfg(test)]
            SEARCHES.set(SEARCHES.get() + 1);
            table.rows().filter(fits).map(|row| (row, fixed(row))).collect()
        }
    };
    table.cached_candidates.put(shape, &candidates);
    candidates
}

/// Chooses the best of all nodes for one pod, and takes the room there.
pub fn select_best_node(
    table: &mut NodeTable,
    shape: &PodShape,
    counts: &mut PreFilterState,
    candidates: &[(usize, i64)],
) -> Option<usize> {
    let context = counts.context(table, shape);
    let scored = candidates.iter().filter_map(|(row, fixed)| {
        let own = node_score(&context, *row)?;
        Some((fixed + own + domain_score(&context, *row)?, Reverse(*row)))
    });
    let (_, Reverse(row)) = scored.max()?;
    table.take(row, shape, counts.weight);
    counts.placed(row);
    Some(row)
}

#[cfg(test)]
thread_local! {
    static CHANGED_LOOKS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
    static SEARCHES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// How often this thread has filtered all nodes for candidates.
#[cfg(test)]
pub fn n_searches() -> usize {
    SEARCHES.get()
}

/// How often this thread has computed the part of a node's score that pods change.
#[cfg(test)]
pub fn changed_looks() -> usize {
    CHANGED_LOOKS.get()
}

/// The part of the score that depends on the pods of this node alone; `None` if the node cannot take another one.
pub fn node_score(context: &SchedulingContext<'_>, row: usize) -> Option<i64> {
    #[cfg(test)]
    CHANGED_LOOKS.set(CHANGED_LOOKS.get() + 1);
    let fits = filters::CHANGING.iter().all(|filter| (filter.fits)(context, row));
    if !fits {
        return None;
    }
    let score: i64 = scores::CHANGING.iter().map(|score| score(context, row)).sum();
    Some(score + among_pods(context.at(CountScope::Node), row)?)
}

/// The part of the score that a node shares with the others of its domains; `None` if they cannot take another pod.
pub fn domain_score(context: &SchedulingContext<'_>, row: usize) -> Option<i64> {
    among_pods(context.at(CountScope::Domain), row)
}

fn among_pods(context: SchedulingContext<'_>, row: usize) -> Option<i64> {
    let fits = filters::AMONG_PODS.iter().all(|filter| (filter.fits)(&context, row));
    fits.then(|| scores::AMONG_PODS.iter().map(|score| score(&context, row)).sum())
}

/// Whether a node can take a pod now.
pub fn node_fits(context: &SchedulingContext<'_>, row: usize) -> bool {
    filters::FIXED.iter().chain(filters::CHANGING).chain(filters::AMONG_PODS).all(|filter| (filter.fits)(context, row))
}

/// Why a node cannot take a pod: the reasons of the first filter that refuses.
fn rejection_reasons<'a>(context: &SchedulingContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    let filters = filters::FIXED.iter().chain(filters::CHANGING).chain(filters::AMONG_PODS);
    for Filter { why, .. } in filters {
        why(context, row, reasons);
        if !reasons.is_empty() {
            return;
        }
    }
}

/// Whether a node could take a pod of this shape, judged by the node alone. That tells whether a change of the node can
/// help a waiting pod.
pub fn could_fit(table: &NodeTable, shape: &PodShape, row: usize) -> bool {
    let counts = PreFilterState::default();
    let context = counts.context(table, shape);
    filters::FIXED.iter().chain(filters::CHANGING).all(|filter| (filter.fits)(&context, row))
}

/// `explain` names a command for so many nodes.
const NAMED_NODES_MAX: usize = 3;

/// The command for a node that would take the pod if it were healthy and schedulable.
fn node_cure(context: &SchedulingContext<'_>, view: &View, row: usize) -> Option<String> {
    let mut reasons = Vec::new();
    for Filter { why, .. } in filters::FIXED.iter().chain(filters::CHANGING).chain(filters::AMONG_PODS) {
        why(context, row, &mut reasons);
    }

    // To uncordon a node that is down would not help.
    reasons.sort_by_key(|reason| matches!(reason, FilterReason::Cordoned));
    let node = context.table.name(row);
    let cures: Option<Vec<String>> = reasons.iter().map(|reason| reason.node_cure(&node)).collect();
    let cure = cures?.into_iter().next()?;

    Some(match work_in_progress(view, &node) {
        Some(work) => format!("wait until the {work} of {node} is finished"),
        None => cure,
    })
}

fn work_in_progress(view: &View, node: &str) -> Option<&'static str> {
    let config_map = view.object(&Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP));
    let reboot = config_map.and_then(|map| RollingReboot::stored_in(map));
    let has_begun = |reboot: &RollingReboot| !matches!(reboot.phase, RebootPhase::Checking | RebootPhase::Ended);
    if reboot.is_some_and(|reboot| has_begun(&reboot) && !reboot.has_stopped() && reboot.node() == node) {
        return Some("reboot");
    }

    drain::is_in_progress(&view.object(&Key::new(NODES, "", node))?.meta).then_some("drain")
}

/// How many nodes fit, then a line for each: why not, or its score. If none fits, also what would help.
pub fn explain(table: &NodeTable, view: &View, shape: &PodShape) -> Plan {
    let counts = PreFilterState::of(table, view, shape);
    let context = counts.context(table, shape);
    let is_of_compose = shape.labels.contains_key(PROJECT_LABEL);
    let cure_of = |reason: &FilterReason<'_>| if is_of_compose { reason.compose_cure() } else { reason.cure() };
    let mut n_fit = 0;
    let mut n_named = 0;
    let mut lines = vec![String::new()];
    let (mut reasons, mut plan) = (Vec::new(), Plan::nothing());
    // The node with most of the one resource that it lacks.
    let mut roomiest: Option<(&str, i64, Reverse<usize>)> = None;
    for row in table.rows() {
        let node = table.name(row);
        reasons.clear();
        rejection_reasons(&context, row, &mut reasons);
        if reasons.is_empty() {
            let scores = scores::FIXED.iter().chain(scores::CHANGING).chain(scores::AMONG_PODS);
            let score: i64 = scores.map(|score| score(&context, row)).sum();
            lines.push(format!("{node}: fits, score {}", score / scores::POINT));
            n_fit += 1;
        } else {
            let description: Vec<String> =
                reasons.iter().map(|reason| reason.description(context.table, context.shape, row)).collect();
            lines.push(format!("{node}: {}", description.join(", ")));
            reasons.iter().filter_map(cure_of).for_each(|cure| plan.advise(cure));
            if n_named < NAMED_NODES_MAX
                && let Some(cure) = node_cure(&context, view, row)
            {
                plan.advise(cure);
                n_named += 1;
            }
            if let [FilterReason::Insufficient(name)] = reasons[..] {
                let free = table.capacity[row].of(name).saturating_sub(table.used[row].of(name));
                roomiest = roomiest.max(Some((name, free, Reverse(row))));
            }
        }
    }
    lines[0] = format!("{n_fit} of {} nodes fit", table.count());
    if let Some((name, free, Reverse(row))) = roomiest.filter(|(_, free, _)| *free > 0) {
        let (free, node) = (fit_error::room(name, free), table.name(row));
        plan.cures.retain(|cure| Some(cure.as_str()) != cure_of(&FilterReason::Insufficient(name)));
        let setting = if is_of_compose { "reservation" } else { "request" };
        plan.advise(format!("lower the {name} {setting} to {free} or less to fit on {node}, or add a node"));
    }
    plan.cures.retain(|_| n_fit == 0);
    Plan { reasons: lines, ..plan }
}
