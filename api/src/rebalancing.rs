//! The record of a move that the cluster has started to separate replicas.
//!
//! It is an annotation of the pod that is being replaced, so it disappears when the move succeeds.

use serde::{Deserialize, Serialize};

use crate::{Meta, Timestamp};

/// The annotation of a Deployment or pod that exempts it from rebalancing, usually with the value `false`.
pub const REBALANCE_ANNOTATION: &str = "copepod.io/rebalance";

/// The annotation of a pod that holds its `RebalancingMove` as JSON.
pub const MOVE_ANNOTATION: &str = "copepod.io/rebalancing-move";

/// The user who starts and ends these moves.
pub const REBALANCER: &str = "system:controller:rebalancing-controller";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RebalancingMove {
    /// The uid of the pod. A copy of the annotation in a template or in another pod has no effect.
    pub uid: String,
    /// The generation of the pod's Deployment when the move started.
    pub generation: i64,
    /// The nodes on which the replacement is a gain.
    pub targets: Vec<String>,
    /// Why the pod is moved, as a clause that follows "because".
    pub reason: String,
    pub started: Timestamp,
    /// Why the move was withdrawn; `None` while it is in progress.
    pub failure: Option<String>,
}

impl RebalancingMove {
    pub fn of(pod: &Meta) -> Option<RebalancingMove> {
        let record: RebalancingMove = serde_json::from_str(pod.annotations.get(MOVE_ANNOTATION)?).ok()?;
        (record.uid == pod.uid).then_some(record)
    }

    /// Returns the pod's move unless it has failed or the pod is already terminating.
    pub fn in_progress(pod: &Meta) -> Option<RebalancingMove> {
        RebalancingMove::of(pod).filter(|record| record.failure.is_none() && !pod.is_terminating())
    }

    /// Describes the move in words that follow the name of the pod.
    pub fn describe(&self) -> String {
        match &self.failure {
            None => format!("is being moved because {}", self.reason),
            Some(failure) => format!("stays on its node, and its workload is not rebalanced for a day: {failure}"),
        }
    }
}

/// Returns whether an object is exempt. Every value but `true` counts, so that a misspelled exemption still protects.
pub fn is_exempt(object: &Meta) -> bool {
    object.annotations.get(REBALANCE_ANNOTATION).is_some_and(|value| value != "true")
}
