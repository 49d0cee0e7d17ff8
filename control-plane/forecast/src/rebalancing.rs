//! Chooses the next pod to move, so that replicas that share a node are separated. With two machines, a single replica
//! also leaves the one with the server, as the scheduler prefers.
//!
//! Evicting a badly placed pod and hoping for the best does not work: its replacement may return to the same node, fit
//! nowhere, or overload the next node. So each candidate is first moved on a fork, by the real scheduler and by the
//! controller that would carry out the move (`controllers/src/nodes/rebalancing.rs`).
//!
//! Rebalancing ends because every move gives a workload one more node, or the node without the server. No move leaves its
//! target short of memory.

mod eligibility;
mod nodes;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use copepod_api::{
    Gate, Key, Object, Plan, Request, Timestamp,
    k8s_openapi::api::core::v1::Pod,
    rebalancing::{RebalancingMove, is_exempt},
    resource::{DEPLOYMENTS, NODES, PODS},
    time,
};
use copepod_controllers::nodes::rebalancing::{can_start_first, start};
use copepod_scheduler::{MeasuredMemory, node_without_server};
use copepod_store::View;

pub use self::eligibility::{is_paused, is_watched, wakes};
use self::nodes::ActiveNode;
use crate::{
    drains::remove_webhooks,
    fork::{Fork, PlayLimit},
    losses::dice_for,
};

/// How long a workload is left alone after a move has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(24 * 3600);

/// How many nodes the record of a move lists. Those with the fewest pods come first.
const TARGETS_MAX: usize = 100;

/// The inputs of one decision.
pub struct Rebalancer<'a> {
    pub view: &'a View,
    pub measured_memory: &'a MeasuredMemory,
    /// How long a target and the pod that moves must have been ready.
    pub delay: Duration,
    pub now: Timestamp,
}

/// The pods of a Deployment, by the names of their nodes.
struct Placement<'a> {
    deployment: &'a Object,
    by_node: BTreeMap<&'a str, Vec<&'a Object>>,
    /// The measured memory of one pod.
    pod_bytes: u64,
}

struct Candidate<'a> {
    placement: &'a Placement<'a>,
    /// The node that has the most replicas.
    source: &'a str,
    /// The only node that is a gain, for a single replica.
    only_target: Option<&'a str>,
}

impl Rebalancer<'_> {
    /// Returns the requests that start one move, or else the time at which a move may become possible without an event.
    pub fn plan(&self, dice: &mut dyn FnMut() -> u64, goes_on: &dyn Fn() -> bool) -> Plan {
        if self.view.count(&NODES) < 2 || is_paused(self.view) {
            return Plan::nothing();
        }

        let deployments: Vec<&Object> = self.view.objects(&DEPLOYMENTS, None).map(|object| &**object).collect();
        self.plan_among(&deployments, dice, goes_on)
    }

    /// Returns whether a replica of the workload is moving, or will move after the delay and the moves of others.
    pub fn will_separate(&self, key: &Key, goes_on: &dyn Fn() -> bool) -> bool {
        let view = self.view;
        let deployment = view.object(key).filter(|_| key.resource == DEPLOYMENTS);
        let Some(deployment) = deployment else { return false };

        let mut pods = view.dependents(&deployment.meta.uid).flat_map(|set| view.dependents(&set.meta.uid));
        let without_delay = Rebalancer { delay: Duration::ZERO, ..*self };
        pods.any(|pod| RebalancingMove::in_progress(&pod.meta).is_some())
            || !without_delay.plan_among(&[deployment], &mut dice_for(view), goes_on).requests.is_empty()
    }

    fn plan_among(&self, deployments: &[&Object], dice: &mut dyn FnMut() -> u64, goes_on: &dyn Fn() -> bool) -> Plan {
        let view = self.view;
        let mut plan = Plan::nothing();
        let nodes = nodes::survey(view, self.measured_memory);
        let placements: Vec<Placement<'_>> =
            deployments.iter().filter_map(|deployment| self.placement(deployment, &mut plan)).collect();

        let mut candidates: Vec<Candidate<'_>> = placements
            .iter()
            .filter_map(|it| it.candidate(&nodes).or_else(|| it.beside_server(view, &nodes)))
            .collect();
        if candidates.is_empty() {
            return plan;
        }

        // Workloads with all replicas on one node come first, because its failure would be an outage.
        candidates.sort_by_key(|candidate| candidate.placement.by_node.len() > 1);

        let mut targets: Vec<&ActiveNode<'_>> = nodes.values().filter(|node| node.is_healthy()).collect();
        targets.retain(|node| self.has_elapsed(node.ready_since, self.delay, &mut plan));
        targets.sort_by_key(|node| node.n_pods);

        let mut rollouts = BTreeMap::new();
        for candidate in candidates.iter().take_while(|_| goes_on()) {
            let Some((pod, record)) = self.propose(candidate, &targets, &mut plan) else { continue };
            let namespace = pod.key.namespace();
            if *rollouts.entry(namespace).or_insert_with(|| self.awaits_rollout(namespace, &mut plan)) {
                continue;
            }

            let requests = start(view, pod, &record);
            if self.succeeds_on_fork(pod, &requests, dice, goes_on) {
                return Plan { requests, reasons: vec![record.reason], ..Plan::nothing() };
            }
        }
        plan
    }

    /// Returns `None` if the Deployment is exempt, has a pod that is not ready, or has recently failed to move.
    fn placement<'a>(&'a self, deployment: &'a Object, plan: &mut Plan) -> Option<Placement<'a>> {
        if is_exempt(&deployment.meta) || deployment.meta.is_terminating() {
            return None;
        }

        let mut by_node: BTreeMap<&str, Vec<&Object>> = BTreeMap::new();
        let owned = self.view.dependents(&deployment.meta.uid).flat_map(|set| self.view.dependents(&set.meta.uid));
        for pod in owned.filter(|pod| pod.key.resource == PODS && nodes::is_active(pod)) {
            let last_attempt = RebalancingMove::of(&pod.meta).map(|record| record.started);
            if !pod.facts().is_ready
                || pod.meta.is_to_be_replaced()
                || !self.has_elapsed(last_attempt, FAILURE_PAUSE, plan)
            {
                return None;
            }
            by_node.entry(pod.node.as_deref()?).or_default().push(pod);
        }

        let pod_bytes = self.measured_memory.of(&deployment.meta.uid).unwrap_or(0);
        Some(Placement { deployment, by_node, pod_bytes })
    }

    /// Chooses the pod and the targets of a candidate, unless a rule forbids the move.
    fn propose<'a>(
        &self,
        candidate: &Candidate<'a>,
        targets: &[&ActiveNode<'_>],
        plan: &mut Plan,
    ) -> Option<(&'a Object, RebalancingMove)> {
        let placement = candidate.placement;
        let mut gainful = targets.iter().filter(|node| candidate.gains_on(node)).peekable();
        gainful.peek()?;

        // The youngest pod has the least to lose, such as connections and caches.
        let replicas = &placement.by_node[candidate.source];
        let pod = replicas
            .iter()
            .copied()
            .filter(|pod| !is_exempt(&pod.meta) && self.has_elapsed(pod.facts().ready_since, self.delay, plan))
            .max_by_key(|pod| pod.facts().ready_since)?;
        let spec = pod.decoded::<Pod>().ok()?.spec?;

        let selected = gainful.filter(|node| node.is_selected_by(&spec)).take(TARGETS_MAX);
        let targets: Vec<String> = selected.map(|node| node.object.key.name().to_owned()).collect();
        let may_move = !targets.is_empty()
            && eligibility::is_portable(&spec)
            && !eligibility::follows_tag(placement.deployment, &spec)
            && eligibility::is_complete(placement.deployment, placement.n_pods())
            && can_start_first(self.view, pod);
        if !may_move {
            return None;
        }

        let record = RebalancingMove {
            uid: pod.meta.uid.clone(),
            generation: placement.deployment.meta.generation,
            targets,
            reason: candidate.reason(),
            started: self.now,
            failure: None,
        };
        Some((pod, record))
    }

    /// Plays a move. The controller evicts the pod only if its replacement has become available on a target.
    fn succeeds_on_fork(
        &self,
        pod: &Object,
        requests: &[Request],
        dice: &mut dyn FnMut() -> u64,
        goes_on: &dyn Fn() -> bool,
    ) -> bool {
        let mut fork = Fork::of(self.view, self.now, dice);
        fork.scheduler.set_measured_memory(self.measured_memory.clone());
        remove_webhooks(&mut fork);
        if fork.commit(requests).is_err() {
            return false;
        }

        fork.run_until_stable(PlayLimit::Horizon, goes_on);
        fork.preempted.is_empty() && fork.view.object(&pod.key).is_none_or(|pod| pod.meta.is_terminating())
    }

    fn awaits_rollout(&self, namespace: &str, plan: &mut Plan) -> bool {
        let pauses = eligibility::rollout_pauses(self.view, namespace);
        pauses.into_iter().any(|(since, length)| !self.has_elapsed(since, length, plan))
    }

    /// Returns whether a wait is over. If it is not, the plan asks for another decision at its end.
    fn has_elapsed(&self, since: Option<Timestamp>, wait: Duration, plan: &mut Plan) -> bool {
        let Some(since) = since.filter(|since| !time::is_future(*since, self.now)) else { return true };

        let end = since.checked_add(wait).unwrap_or(Timestamp::MAX);
        if end > self.now {
            plan.requeue_at(end);
        }
        end <= self.now
    }
}

impl Placement<'_> {
    fn n_pods(&self) -> usize {
        self.by_node.values().map(Vec::len).sum()
    }

    /// Returns `None` if no replicas share a node.
    fn candidate(&self, nodes: &BTreeMap<&str, ActiveNode<'_>>) -> Option<Candidate<'_>> {
        let shared = self.by_node.iter().filter(|(name, pods)| pods.len() > 1 && nodes.contains_key(**name));
        let (source, _) = shared.max_by_key(|(_, pods)| pods.len())?;
        Some(Candidate { placement: self, source, only_target: None })
    }

    /// Returns a candidate if the only replica runs beside the server of two machines.
    fn beside_server<'a>(&'a self, view: &'a View, nodes: &BTreeMap<&str, ActiveNode<'_>>) -> Option<Candidate<'a>> {
        let target = node_without_server(view)?.key.name();
        let (source, pods) = self.by_node.iter().next().filter(|_| self.n_pods() == 1)?;

        // An upgrade must replace no pod, so one that an earlier release has placed stays.
        let is_placed_by_this_release = view.level() >= Gate::SingleReplicaMoves.level()
            && pods.iter().all(|pod| pod.meta.creation_timestamp >= view.level_raised_at());

        let may_move = *source != target && nodes.contains_key(source) && is_placed_by_this_release;
        may_move.then_some(Candidate { placement: self, source, only_target: Some(target) })
    }
}

impl Candidate<'_> {
    fn gains_on(&self, target: &ActiveNode<'_>) -> bool {
        let name = target.object.key.name();
        !self.placement.by_node.contains_key(name)
            && self.only_target.is_none_or(|only| only == name)
            && target.has_memory_for(self.placement.pod_bytes)
    }

    fn reason(&self) -> String {
        let source = self.source;
        if self.only_target.is_some() {
            return format!("node {source} runs the only server, so nothing could replace the pod if that node failed");
        }

        format!("{} of {} replicas share node {source}", self.placement.by_node[source].len(), self.placement.n_pods())
    }
}
