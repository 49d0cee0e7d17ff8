//! The stored state of one group's failover.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The name of a node, or of the server on the same machine.
pub type FailoverNode = Arc<str>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailoverRecord {
    /// Rises with every change.
    pub version: u64,
    pub phase: FailoverPhase,
    /// The node that has the volumes.
    pub holder: FailoverNode,
    /// The node that grants requests, and that would take over.
    pub standby: Option<FailoverNode>,
    /// How often a standby has replaced the volumes. A move loses no write, and does not count.
    pub n_promotions: u64,
    /// Previous holders that have not yet heard of their replacement.
    pub replaced: Vec<FailoverNode>,
    /// Nodes that were not Ready during a promotion. Their pods may still reach the old copy, and relay its answers.
    pub isolated: Vec<FailoverNode>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverPhase {
    /// The pods need no lease. Moves and other planned work wait for this phase.
    Disarmed,
    /// Nodes enforce the fences as soon as they hear of it. The leader does not rely on that yet.
    Arming,
    Armed,
    /// The standby's node grants nothing. The leader can still return to an earlier phase.
    Fencing,
}

impl FailoverRecord {
    pub fn new(holder: FailoverNode) -> FailoverRecord {
        let phase = FailoverPhase::Disarmed;
        let (replaced, isolated) = (Vec::new(), Vec::new());
        FailoverRecord { version: 1, phase, holder, standby: None, n_promotions: 0, replaced, isolated }
    }

    pub fn is_disarmed(&self) -> bool {
        self.phase == FailoverPhase::Disarmed
    }

    /// Whether other nodes must drop the addresses and connections of all pods on this node.
    pub fn blocks(&self, node: &FailoverNode) -> bool {
        let is_fenced = self.phase == FailoverPhase::Fencing && self.holder == *node;
        is_fenced || self.replaced.contains(node) || self.isolated.contains(node)
    }

    /// Returns the record to commit with the switch of a move, or `None` if the move must wait for disarming.
    pub fn moved_to(&self, holder: FailoverNode) -> Option<FailoverRecord> {
        self.is_disarmed().then(|| FailoverRecord { holder, standby: None, ..self.next(FailoverPhase::Disarmed) })
    }

    /// Returns the record to commit with the switch of a promotion, also of one that a person has requested.
    pub fn promoted_to(&self, holder: FailoverNode) -> FailoverRecord {
        let mut next = self.next(FailoverPhase::Disarmed);
        next.replaced.push(self.holder.clone());
        next.replaced.retain(|node| *node != holder);
        next.isolated.clone_from(&self.isolated);
        FailoverRecord { holder, standby: None, n_promotions: self.n_promotions + 1, ..next }
    }

    pub(crate) fn next(&self, phase: FailoverPhase) -> FailoverRecord {
        let isolated = if self.replaced.is_empty() { Vec::new() } else { self.isolated.clone() };
        FailoverRecord { version: self.version + 1, phase, isolated, ..self.clone() }
    }
}
