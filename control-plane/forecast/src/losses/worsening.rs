//! Finds the risks that a change adds, by rehearsing the cluster with and without it.
//!
//! This runs during an apply, so it stops as early as it can. Most applies change an image or a variable, and are not
//! played at all.

use std::collections::BTreeMap;

use copepod_api::{
    Object, Request, Timestamp,
    json::{self, list_at},
    resource::PODS,
};
use copepod_problems::{FindingSubject, LossOutcome, NodeLoss, WorkloadLoss};
use copepod_scheduler::MeasuredMemory;
use copepod_store::View;
use serde_json::Value;

use super::{LossRehearsal, changes::REPLICATED, dice_for, ready_nodes};
use crate::{
    drains::remove_webhooks,
    fork::{Fork, PlayLimit},
};

/// Larger clusters and transactions could not be rehearsed while an apply waits.
const PODS_MAX: usize = 1_000;
const REQUESTS_MAX: usize = 500;

const TOO_LARGE: &str = "the cluster or the change is too large";
const UNFINISHED: &str = "the simulation did not finish";

/// The fields of a workload that decide where its pods fit, besides those of its containers.
const DEMAND_FIELDS: [&str; 8] = [
    "spec.replicas",
    "spec.template.spec.affinity",
    "spec.template.spec.nodeName",
    "spec.template.spec.nodeSelector",
    "spec.template.spec.priorityClassName",
    "spec.template.spec.resources",
    "spec.template.spec.tolerations",
    "spec.template.spec.topologySpreadConstraints",
];

/// How much a workload is at risk, by one measure for each kind of risk.
#[derive(Clone, Copy, Default)]
struct Exposure {
    is_concentrated: bool,
    n_without_room: usize,
    missing_bytes: u64,
}

/// Whether it is worth calling `worsened_losses`. This decodes no object.
pub fn may_worsen_losses(view: &View, requests: &[Request]) -> bool {
    ready_nodes(view).nth(1).is_some() && requests.iter().any(|request| REPLICATED.contains(&request.target.resource))
}

/// Returns the losses after these requests, each with only the workloads that are more at risk than they were with any
/// node before. The error tells the user why there is no result.
pub fn worsened_losses(
    view: &View,
    requests: &[Request],
    measured: &MeasuredMemory,
    now: Timestamp,
    goes_on: &dyn Fn() -> bool,
) -> Result<Vec<NodeLoss>, &'static str> {
    if requests.len() > REQUESTS_MAX {
        return Err(TOO_LARGE);
    }

    let mut dice = dice_for(view);
    let mut fork = Fork::of(view, now, &mut dice);
    fork.scheduler.set_measured_memory(measured.clone());
    remove_webhooks(&mut fork);
    fork.commit(requests).map_err(|_| "the change could not be simulated")?;
    if !changes_demand(&fork) {
        return Ok(Vec::new());
    }
    if view.count(&PODS) > PODS_MAX || wanted_replicas(&fork) > PODS_MAX as u64 {
        return Err(TOO_LARGE);
    }
    if !fork.run_until_stable(PlayLimit::Horizon, goes_on) {
        return Err(UNFINISHED);
    }

    let mut losses = LossRehearsal::new(&fork.view, measured, fork.now).lose_each(goes_on);
    let mut before = BTreeMap::new();
    retain_worse(&mut losses, &before);

    // A known risk is usually found on the same node, but a rollout may have moved it from another one.
    let rehearsal = LossRehearsal::new(view, measured, now);
    let mut nodes = rehearsal.nodes();
    nodes.sort_by_key(|node| !losses.iter().any(|loss| loss.node == *node));

    for node in nodes {
        if !has_existing_workload(&losses, &fork) || !goes_on() {
            break;
        }
        if let Some(loss) = rehearsal.lose(node, goes_on) {
            record_exposures(&mut before, &loss);
            retain_worse(&mut losses, &before);
        }
    }

    if goes_on() { Ok(losses) } else { Err(UNFINISHED) }
}

/// Returns whether the losses affect a workload that the change did not create. Only those had risks before.
fn has_existing_workload(losses: &[NodeLoss], fork: &Fork<'_>) -> bool {
    let mut entries = losses.iter().flat_map(|loss| &loss.workloads);
    entries.any(|entry| fork.before.get(&entry.workload.key()).is_none_or(Option::is_some))
}

/// Keeps only the workloads that are more at risk than before, and the losses that have any.
fn retain_worse(losses: &mut Vec<NodeLoss>, before: &BTreeMap<FindingSubject, Exposure>) {
    losses.retain_mut(|loss| {
        let mut workloads = std::mem::take(&mut loss.workloads);
        workloads.retain(|it| Exposure::of(loss, it).exceeds(before.get(&it.workload).copied().unwrap_or_default()));
        loss.workloads = workloads;
        loss.is_at_risk()
    });
}

/// How many pods the changed workloads ask for.
fn wanted_replicas(fork: &Fork<'_>) -> u64 {
    let keys = fork.touched().filter(|key| REPLICATED.contains(&key.resource));
    keys.filter_map(|key| json::at(fork.view.object(key)?.value(), "spec.replicas").as_u64()).sum()
}

fn changes_demand(fork: &Fork<'_>) -> bool {
    let mut workloads = fork.before.iter().filter(|(key, _)| REPLICATED.contains(&key.resource));
    workloads.any(|(key, before)| {
        fork.view.object(key).is_some_and(|after| before.as_ref().is_none_or(|before| demand(before) != demand(after)))
    })
}

fn demand(workload: &Object) -> Vec<&Value> {
    let workload = workload.value();
    let mut fields = DEMAND_FIELDS.map(|path| json::at(workload, path)).to_vec();
    for path in ["spec.template.spec.containers", "spec.template.spec.initContainers"] {
        for container in list_at(workload, path) {
            fields.extend([json::at(container, "resources"), json::at(container, "ports")]);
        }
    }
    fields
}

/// Raises each workload's worst exposure to that of this loss.
fn record_exposures(all: &mut BTreeMap<FindingSubject, Exposure>, loss: &NodeLoss) {
    for entry in &loss.workloads {
        let own = Exposure::of(loss, entry);
        let worst = all.entry(entry.workload.clone()).or_default();
        worst.is_concentrated |= own.is_concentrated;
        worst.n_without_room = worst.n_without_room.max(own.n_without_room);
        worst.missing_bytes = worst.missing_bytes.max(own.missing_bytes);
    }
}

impl Exposure {
    fn of(loss: &NodeLoss, entry: &WorkloadLoss) -> Exposure {
        let shortages = loss.checks.shortages.iter().filter(|it| entry.replacements.contains(&it.node));
        Exposure {
            is_concentrated: entry.is_concentrated,
            n_without_room: if entry.outcome == LossOutcome::NoRoom { entry.n_unreplaced() } else { 0 },
            missing_bytes: shortages.map(|it| it.needed_bytes - it.available_bytes).max().unwrap_or(0),
        }
    }

    fn exceeds(self, other: Exposure) -> bool {
        self.is_concentrated && !other.is_concentrated
            || self.n_without_room > other.n_without_room
            || self.missing_bytes > other.missing_bytes
    }
}
