//! What a node does while its log is written to the reserve: it publishes how much is left, and lets another server
//! lead. A leader with a full disk refuses most writes, which a server with free space would accept.

use copepod_base::lock;
use raft::StateRole;

use super::RaftNode;
use crate::disk::ReplicaDisk;

/// A server that leads again within a minute of its handover stays the leader: the other disks are full too.
const HANDOVER_PAUSE_TICKS: u64 = 1200;

/// The handovers of a leader whose disk is full.
#[derive(Default)]
pub struct FullDiskHandover {
    /// The last term in which a handover was considered.
    term: u64,
    /// The tick of the last handover.
    at: Option<u64>,
}

impl FullDiskHandover {
    /// Returns whether the leader of this term is to hand over now.
    fn is_due(&mut self, term: u64, tick: u64) -> bool {
        if std::mem::replace(&mut self.term, term) == term {
            return false;
        }
        if self.at.is_some_and(|at| tick < at + HANDOVER_PAUSE_TICKS) {
            return false;
        }

        self.at = Some(tick);
        true
    }
}

impl<D: ReplicaDisk> RaftNode<D> {
    pub(super) fn publish_reserve(&self) {
        *lock(&self.published.reserve_left) = self.shared.borrow().log.reserve_left();
    }

    pub(super) fn hand_over_if_disk_is_full(&mut self) {
        if self.shared.borrow().log.reserve_left().is_none() {
            self.handover = FullDiskHandover::default();
            return;
        }

        let raft = &self.raw.raft;
        if raft.state == StateRole::Leader && self.handover.is_due(raft.term, self.n_ticks) {
            self.transfer(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_does_not_circle_among_servers_whose_disks_are_all_full() {
        let mut handover = FullDiskHandover::default();
        assert!(handover.is_due(2, 100));
        assert!(!handover.is_due(5, 110), "the others have handed it back");
        assert!(!handover.is_due(5, 110 + HANDOVER_PAUSE_TICKS));
        assert!(handover.is_due(7, 120 + HANDOVER_PAUSE_TICKS), "it has won a later election");
    }
}
