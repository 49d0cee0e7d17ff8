//! Checks that no pod is stopped for nothing when its node fails. By simulated time, whatever the clocks say:
//!
//! - A pod of a ReplicaSet is deleted only if its set can do without it.
//! - No pod is evicted soon, because its node may come back.

use copepod_api::{NodeReadiness, Object};

use super::{LAG, Seen, SimInvariants};
use crate::{fault_plan::SECOND, workload::TAINTED};

/// The five minutes before an eviction, less what steps of the clocks by a minute can add up to.
const FAILURE_MIN: u64 = 90 * SECOND;

pub struct NodeFailure {
    since: u64,
    until: Option<u64>,
}

impl SimInvariants {
    pub(super) fn note_readiness(&mut self, node: &Object, now: u64) {
        let last = self.failed_nodes.get_mut(node.key.name()).filter(|failure| failure.until.is_none());
        match (node.node_facts().health == NodeReadiness::Ready, last) {
            (true, Some(failure)) => failure.until = Some(now),
            (false, None) => {
                self.failed_nodes.insert(node.key.name().to_owned(), NodeFailure { since: now, until: None });
            }
            _ => (),
        }
    }

    /// For a pod that has just begun to terminate.
    pub(super) fn check_stop_helps(&mut self, object: &Object, now: u64) {
        let mut conditions = object.value()["status"]["conditions"].as_array().into_iter().flatten();
        let disruption = conditions.find(|condition| condition["type"] == "DisruptionTarget");
        let why = match disruption {
            Some(disruption) if disruption["reason"] == TAINTED => self.early_eviction(object, now),
            None if object.meta.is_replaced_for_failed_node() => self.missing_replacement(object, now),
            _ => None,
        };
        if let Some(why) = why {
            self.fail(format!("{} was stopped for nothing: {why}", object.key));
        }
    }

    fn early_eviction(&self, pod: &Object, now: u64) -> Option<String> {
        let node = pod.node.as_deref()?;
        let failure = self.failed_nodes.get(node).filter(|it| it.until.is_none_or(|until| now <= until + LAG));
        let Some(failure) = failure else { return Some(format!("{node} is ready")) };
        let lasted = now - failure.since;
        (lasted < FAILURE_MIN).then(|| format!("{node} failed only {} s before", lasted / SECOND))
    }

    fn missing_replacement(&self, pod: &Object, now: u64) -> Option<String> {
        let uid = &pod.meta.controller()?.uid;
        let set = self.sets.get(uid).filter(|set| self.deployments.contains_key(&set.owner))?;
        let others = self.pods.values().filter(|other| other.owner == *uid && other.uid != pod.meta.uid);
        // Other marked pods may come back as well as this one.
        let stands_in = |other: &&Seen| other.was_ready(now) || other.was_marked(now);
        let n_others = others.filter(stands_in).count() as i64;
        let wanted = set.replicas.least(now);
        (n_others < wanted).then(|| format!("only {n_others} of {wanted} pods stand in for it"))
    }
}
