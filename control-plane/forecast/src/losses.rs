//! Rehearses the failure of a node: on a fork, the node falls silent, and the controllers and the scheduler react.
//!
//! This is repeated for every node, so a rehearsal must cost what the node's own pods cost. The scheduler reads the
//! cluster once and is cloned for each node, and each fork is lean (`Fork::lean`).
//!
//! The pods of Jobs are left out. They give their room back when they end, and the result would otherwise change with
//! every run of a CronJob. So are the pods of previews, which yield their room to all others.

mod changes;
mod outcomes;
mod replica_sets;
#[cfg(test)]
mod tests;
mod worsening;

use std::{cell::OnceCell, cmp::Reverse, sync::Arc};

use copepod_api::{
    NodeReadiness, Object, Op, Patch, Precondition, Request, RequestAction, Timestamp, User,
    k8s_openapi::api::core::v1::Node,
    resource::{NODES, PODS},
    time::{self, SignedDuration},
};
use copepod_controllers::{Controller, nodes, policy, storage, workloads};
use copepod_problems::{LossOutcome, NodeLoss};
use copepod_scheduler::{MeasuredMemory, Scheduler};
use copepod_store::View;
use serde_json::json;

pub use self::{
    changes::{affects_placement, changes_placement},
    worsening::{may_worsen_losses, worsened_losses},
};
use crate::{
    checks::memory,
    drains::remove_webhooks,
    fork::{Fork, PlayLimit},
    owners,
};

/// The controllers that decide whether a lost pod is replaced, and whether its replacement can be scheduled.
const CONTROLLERS: &[Controller] = &[
    replica_sets::CONTROLLER,
    workloads::replicationcontroller::CONTROLLER,
    workloads::statefulset::CONTROLLER,
    workloads::compose::CONTROLLER,
    workloads::compose::host_paths::CONTROLLER,
    nodes::node_lifecycle::CONTROLLER,
    nodes::podgc::CONTROLLER,
    policy::resourcequota::CONTROLLER,
    storage::persistentvolumeclaim::CONTROLLER,
    storage::persistentvolume::CONTROLLER,
];

/// When the fork is examined. Most pods are replaced at once, and then their eviction after five minutes is not played.
const CHECKPOINTS: [SignedDuration; 2] = [SignedDuration::from_secs(30), SignedDuration::from_mins(10)];

/// How many nodes `lose_each` rehearses. This bounds the size of its result.
const NODES_MAX: usize = 100;

const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";

/// A cluster that is prepared for rehearsing the failure of any of its nodes.
pub struct LossRehearsal {
    view: View,
    measured: MeasuredMemory,
    now: Timestamp,
    /// A scheduler that has read the view. A cluster with one node never needs it.
    scheduler: OnceCell<Scheduler>,
}

impl LossRehearsal {
    pub fn new(view: &View, measured: &MeasuredMemory, now: Timestamp) -> LossRehearsal {
        let mut dice = dice_for(view);
        let mut fork = Fork::of(view, now, &mut dice);
        remove_webhooks(&mut fork);

        let is_left_out = |pod: &Object| owners::is_of_job(pod) || view.preview(pod.key.namespace()).is_some();
        for pod in view.objects(&PODS, None).filter(|pod| is_left_out(pod) && !pod.facts().has_ended()) {
            // The pod exists, and its deletion has no precondition.
            let _ = fork.view.apply_op(&Op::Delete { key: pod.key.clone(), expect: Precondition::Any }, now);
        }

        LossRehearsal { view: fork.view, measured: measured.clone(), now, scheduler: OnceCell::new() }
    }

    /// Rehearses the failure of each Ready node, those with the most pods first, for as long as `goes_on` says so. The
    /// result is in the order of their names.
    pub fn lose_each(&self, goes_on: &dyn Fn() -> bool) -> Vec<NodeLoss> {
        let names = self.nodes().into_iter().take_while(|_| goes_on());
        let mut losses: Vec<NodeLoss> = names.filter_map(|name| self.lose(name, goes_on)).collect();
        losses.sort_by(|one, other| one.node.cmp(&other.node));
        losses
    }

    /// Rehearses the failure of one node. Returns `None` if the node is not Ready, or if the rehearsal did not finish.
    ///
    /// Of the checks, the result has only the shortages. The others change while placement does not, so
    /// `OutageChecker::check_loss` adds them when the result is read.
    pub fn lose(&self, node: &str, goes_on: &dyn Fn() -> bool) -> Option<NodeLoss> {
        let (own, others): (Vec<_>, Vec<_>) = ready_nodes(&self.view).partition(|it| it.key.name() == node);
        if own.is_empty() {
            return None;
        }

        let cordoned = others.iter().filter(|it| it.node_facts().taints.iter().any(|taint| taint.key == CORDON_TAINT));
        let mut loss = NodeLoss {
            node: node.to_owned(),
            is_only_node: others.is_empty(),
            cordoned: cordoned.map(|it| it.key.name().to_owned()).collect(),
            ..NodeLoss::default()
        };

        if loss.is_only_node {
            loss.workloads = outcomes::of_only_node(&self.view, node);
        } else if self.view.pods_on(node).any(|pod| owners::is_replica(pod)) {
            self.play(&mut loss, goes_on)?;
        }
        Some(loss)
    }

    /// Returns the nodes to rehearse, those with the most pods first.
    fn nodes(&self) -> Vec<&str> {
        let mut names: Vec<&str> = ready_nodes(&self.view).map(|node| node.key.name()).collect();
        names.sort_by_cached_key(|name| Reverse(self.view.pods_on(name).count()));
        names.truncate(NODES_MAX);
        names
    }

    fn play(&self, loss: &mut NodeLoss, goes_on: &dyn Fn() -> bool) -> Option<()> {
        let mut dice = dice_for(&self.view);
        let mut fork = Fork::of(&self.view, self.now, &mut dice).lean(CONTROLLERS);
        fork.scheduler = self.scheduler.get_or_init(|| self.read_cluster()).clone();
        fork.commit(&[silence(&loss.node, self.now)]).ok()?;

        for checkpoint in CHECKPOINTS {
            if !fork.run_until_stable(PlayLimit::Until(self.now.checked_add(checkpoint).ok()?), goes_on) {
                return None;
            }

            loss.workloads = outcomes::on_fork(&self.view, &fork, &loss.node, self.now);
            if loss.workloads.iter().all(|entry| matches!(entry.outcome, LossOutcome::Restarts | LossOutcome::Tied)) {
                break;
            }
        }

        loss.checks.shortages = memory::shortages(&self.view, &fork, &self.measured);
        for entry in loss.workloads.iter_mut().filter(|entry| entry.outcome == LossOutcome::Restarts) {
            if let Some(shortage) = loss.checks.shortages.iter().find(|it| entry.replacements.contains(&it.node)) {
                entry.outcome = LossOutcome::ShortOfMemory;
                entry.reason = format!("{} runs out of memory", shortage.node);
            }
        }

        loss.workloads.sort_by_key(|entry| (!entry.is_at_risk(), entry.outcome));
        Some(())
    }

    fn read_cluster(&self) -> Scheduler {
        let mut scheduler = Scheduler::new();
        scheduler.set_measured_memory(self.measured.clone());

        // Bindings that are not committed are decided again on each fork.
        scheduler.schedule(&self.view, &[], self.now);
        scheduler
    }
}

fn ready_nodes(view: &View) -> impl Iterator<Item = &Arc<Object>> {
    view.objects(&NODES, None).filter(|node| node.node_facts().health == NodeReadiness::Ready)
}

/// The write with which the leader records that a node has stopped reporting.
fn silence(node: &str, now: Timestamp) -> Request {
    let ready = json!({"type": "Ready", "status": "Unknown", "lastTransitionTime": time::rfc3339(now)});
    let patch = Patch::Merge(json!({"status": {"conditions": [ready]}}));
    Request::of::<Node>(&User::system("system:forecast"), "", node, "status", RequestAction::Patch { patch })
}

/// Distinct numbers for the uids on a fork. They depend on the revision, so a fork of a fork gets other ones.
pub(crate) fn dice_for(view: &View) -> impl FnMut() -> u64 + use<> {
    let mut counter = view.revision().0 << 24;
    move || {
        counter = counter.wrapping_add(1);
        counter.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}
