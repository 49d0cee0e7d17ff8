//! Preemption: where a pod fits nowhere, pods of lower priority may be deleted to make room for it (KEP-268).
//!
//! Of the nodes where that helps, preemption chooses the one where it costs least, in the order that Kubernetes
//! documents. The pod's status nominates it for that node. Its room there is reserved against all pods that are not
//! more important.

use std::{cmp::Reverse, sync::Arc};

use copepod_api::{Object, Timestamp, k8s_openapi::api::policy::v1::PodDisruptionBudget, selector::LabelSelector};
use copepod_store::View;

use crate::{
    nodes::table::{NodeTable, PlacedPod},
    pods::shape::PodShape,
    selection::{self, PreFilterState},
    weights::PodWeight,
};

/// How many nodes where preemption helps are compared. In a cluster of thousands the next one would hardly be better,
/// and each has to be evaluated several times. Kubernetes stops at as many.
const CANDIDATES_MAX: usize = 100;

/// For how many pods of a class one scheduling cycle preempts others. The rest waits for the next cycle.
const PREEMPTIONS_PER_CYCLE_MAX: usize = 64;

/// What happens to a pod that fits nowhere.
pub enum PreemptionOutcome {
    /// These pods are deleted from this node to make room for it.
    Preempt { node: Arc<str>, victims: Vec<Arc<Object>> },
    /// Victims on the node that it is nominated for are still terminating.
    AwaitVictims,
    /// The table has not caught up with the view, or this cycle has preempted enough: the next cycle decides.
    Retry,
    /// There is no pod to preempt, or preemption would not help.
    NotHelpful,
}

/// Finds room for pods of one shape that fit nowhere. `pods` has each with the node that it is nominated for. Leaves
/// the table as it was.
pub fn preempt_lower_priority(
    table: &mut NodeTable,
    view: &View,
    shape: &PodShape,
    pods: &[(Arc<Object>, Option<Arc<str>>)],
) -> Vec<PreemptionOutcome> {
    if !outranks_any_pod(table, shape) {
        return pods.iter().map(|_| PreemptionOutcome::NotHelpful).collect();
    }
    let mut guests = Vec::new();
    let mut gone: Vec<PlacedPod> = Vec::new();
    let mut ways: Vec<Option<PreemptionOutcome>> = Vec::with_capacity(pods.len());
    for (pod, node) in pods {
        let way = node.as_ref().and_then(|node| awaited_victims(table, view, shape, node));
        if let (Some(PreemptionOutcome::AwaitVictims), Some(node)) = (&way, node) {
            table.add(pod, node, shape);
            guests.push(&pod.key.name);
        }
        ways.push(way);
    }
    let (mut n_made, mut is_closed) = (0, false);
    let open = ways.iter_mut().zip(pods).filter(|(way, _)| way.is_none());
    for (way, (pod, _)) in open {
        let room = match is_closed || n_made == PREEMPTIONS_PER_CYCLE_MAX {
            true => None,
            false => best_candidate(table, view, shape),
        };
        *way = Some(match room {
            None if n_made == PREEMPTIONS_PER_CYCLE_MAX => PreemptionOutcome::Retry,
            None => {
                is_closed = true;
                PreemptionOutcome::NotHelpful
            }
            Some(room) if !is_up_to_date(table, view, room.row) => PreemptionOutcome::Retry,
            Some(PreemptionCandidate { row, victims, .. }) => {
                let node = table.name(row);
                gone.extend(victims.iter().filter_map(|victim| table.remove(&victim.key.name)));
                table.add(pod, &node, shape);
                guests.push(&pod.key.name);
                n_made += 1;
                PreemptionOutcome::Preempt { node, victims }
            }
        });
    }
    guests.into_iter().for_each(|name| drop(table.remove(name)));
    gone.iter().for_each(|placed| table.put_back(placed));
    ways.into_iter().map(|way| way.unwrap_or(PreemptionOutcome::NotHelpful)).collect()
}

/// Whether the shape may preempt any pod at all. Mostly all pods have the same priority, and then no node has to be
/// examined.
fn outranks_any_pod(table: &NodeTable, shape: &PodShape) -> bool {
    shape.preempts && table.crowds.lowest_priority().is_some_and(|lowest| lowest < shape.priority)
}

/// Whether a pod of this shape would fit on a node without the pods of lower priority, judged by the node alone.
pub fn could_preempt(table: &mut NodeTable, shape: &PodShape, row: usize) -> bool {
    if !outranks_any_pod(table, shape) {
        return false;
    }
    let lower_priority: Vec<PodShape> = lower_priority(table, shape, row).map(|placed| placed.shape.clone()).collect();
    // Only filters run here, so the load of the node can stay as it is.
    lower_priority.iter().for_each(|shape| table.release(row, shape, PodWeight::default()));
    let could = !lower_priority.is_empty() && selection::could_fit(table, shape, row);
    lower_priority.iter().for_each(|shape| table.take(row, shape, PodWeight::default()));
    could
}

/// Whether a nominated pod has to wait for terminating victims, or for events about them; `None` if there are none.
fn awaited_victims(table: &NodeTable, view: &View, shape: &PodShape, node: &str) -> Option<PreemptionOutcome> {
    let row = table.row(node)?;
    if lower_priority(table, shape, row).any(|placed| is_terminating(view, &placed.pod)) {
        return Some(PreemptionOutcome::AwaitVictims);
    }
    (!is_up_to_date(table, view, row)).then_some(PreemptionOutcome::Retry)
}

fn is_terminating(view: &View, pod: &Object) -> bool {
    view.object(&pod.key).is_some_and(|now| now.meta.uid == pod.meta.uid && now.meta.is_terminating())
}

/// Whether the table has all changes of a node's pods. A decision on old data would delete pods for nothing.
fn is_up_to_date(table: &NodeTable, view: &View, row: usize) -> bool {
    table.pods_at(row).all(|placed| {
        let now = view.object(&placed.pod.key).filter(|now| now.meta.uid == placed.pod.meta.uid);
        now.is_some_and(|now| !now.facts().has_ended() && now.meta.is_terminating() == placed.pod.meta.is_terminating())
    })
}

fn lower_priority<'a>(table: &'a NodeTable, shape: &PodShape, row: usize) -> impl Iterator<Item = &'a PlacedPod> {
    let priority = shape.priority;
    table.pods_at(row).filter(move |placed| placed.shape.priority < priority)
}

struct PreemptionCandidate {
    row: usize,
    victims: Vec<Arc<Object>>,
    cost: Cost,
}

/// The smallest is the best. It compares, in this order: how many budgets are broken, the highest priority among the
/// victims, the sum of their priorities, their number, and the start of the oldest one with the highest priority, where
/// later is better.
type Cost = (usize, i64, i64, usize, Reverse<Option<Timestamp>>);

fn best_candidate(table: &mut NodeTable, view: &View, shape: &PodShape) -> Option<PreemptionCandidate> {
    let counts = PreFilterState::of(table, view, shape);
    let context = counts.context(table, shape);
    // A claim that is for one pod at a time is free once that pod has gone.
    if context.claims.obstacle.is_some() && !context.claims.are_exclusive || context.devices.obstacle.is_some() {
        return None;
    }
    let candidates = selection::candidates(table, shape, &counts);
    let budgets = DisruptionBudgets::of(view);
    let mut rooms = Vec::new();
    for (row, _) in candidates.iter() {
        if could_preempt(table, shape, *row)
            && let Some(room) = room(table, view, shape, *row, &budgets)
        {
            rooms.push(room);
            if rooms.len() == CANDIDATES_MAX {
                break;
            }
        }
    }
    rooms.into_iter().min_by_key(|room| (room.cost, room.row))
}

/// Which pods have to leave a node. All pods of lower priority are removed, and added back one by one as long as there
/// is room for all.
fn room(
    table: &mut NodeTable,
    view: &View,
    shape: &PodShape,
    row: usize,
    budgets: &DisruptionBudgets,
) -> Option<PreemptionCandidate> {
    let names: Vec<_> = lower_priority(table, shape, row).map(|placed| placed.pod.key.name.clone()).collect();
    let mut lower_priority: Vec<PlacedPod> = names.iter().filter_map(|name| table.remove(name)).collect();
    let fits =
        |table: &NodeTable| selection::node_fits(&PreFilterState::of(table, view, shape).context(table, shape), row);
    if !fits(table) {
        lower_priority.iter().for_each(|placed| table.put_back(placed));
        return None;
    }
    // Pods that a budget protects are added back first. Then higher priority comes first, and of equal priority the
    // oldest.
    lower_priority.sort_by_key(|PlacedPod { pod, shape, .. }| (Reverse(shape.priority), pod.meta.creation_timestamp));
    let mut lower_priority = budgets.judge(lower_priority);
    lower_priority.sort_by_key(|(_, is_protected)| !is_protected);
    let mut victims = Vec::new();
    for (placed, is_protected) in &lower_priority {
        table.put_back(placed);
        // A terminating pod makes room without being preempted.
        if placed.pod.meta.is_terminating() || !fits(table) {
            table.remove(&placed.pod.key.name);
            victims.push((placed, *is_protected));
        }
    }
    victims.iter().for_each(|(placed, _)| table.put_back(placed));
    victims.retain(|(placed, _)| !placed.pod.meta.is_terminating());
    let priorities = || victims.iter().map(|(placed, _)| i64::from(placed.shape.priority));
    let highest = priorities().max().unwrap_or(i64::MIN);
    let first = victims.iter().filter(|(placed, _)| i64::from(placed.shape.priority) == highest);
    let first = first.map(|(placed, _)| placed.pod.meta.creation_timestamp).min().flatten();
    // Counted from the lowest possible priority, so that fewer victims are better than more with priorities below zero.
    let sum: i64 = priorities().map(|priority| priority - i64::from(i32::MIN)).sum();
    let n_broken = victims.iter().filter(|(_, is_protected)| *is_protected).count();
    let cost = (n_broken, highest, sum, victims.len(), Reverse(first));
    Some(PreemptionCandidate {
        row,
        cost,
        victims: victims.into_iter().map(|(placed, _)| placed.pod.clone()).collect(),
    })
}

/// Disruption budgets, and how many disruptions each allows. Preemption respects them where it can, and breaks them
/// where it must.
struct DisruptionBudgets(Vec<(String, LabelSelector, i32)>);

impl DisruptionBudgets {
    fn of(view: &View) -> DisruptionBudgets {
        let budgets = view.list::<PodDisruptionBudget>(None).filter_map(|budget| {
            let selector = LabelSelector::from_typed(budget.spec.as_ref()?.selector.as_ref()?).ok()?;
            let allowed = budget.status.as_ref().and_then(|status| status.disruptions_allowed);
            Some((budget.key().namespace().to_owned(), selector, allowed.unwrap_or(0)))
        });
        DisruptionBudgets(budgets.collect())
    }

    /// Adds to each pod whether its deletion, after those before it, would break a budget.
    fn judge(&self, pods: Vec<PlacedPod>) -> Vec<(PlacedPod, bool)> {
        let mut left: Vec<i32> = self.0.iter().map(|(_, _, allowed)| *allowed).collect();
        let judged = pods.into_iter().map(|placed| {
            let mut is_protected = false;
            for ((namespace, selector, _), left) in self.0.iter().zip(&mut left) {
                if namespace == placed.pod.key.namespace() && selector.matches(&placed.pod.meta.labels) {
                    *left -= 1;
                    is_protected |= *left < 0;
                }
            }
            (placed, is_protected)
        });
        judged.collect()
    }
}
