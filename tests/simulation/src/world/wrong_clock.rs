//! A clock that is ahead by a month, and the check that nothing is left of its time after the correction.

use super::*;

const MONTH_SECONDS: i64 = 30 * 24 * 3600;

impl SimWorld {
    pub(super) fn month_ahead(&mut self, node: Option<u64>) {
        if let Some(node) = node.filter(|_| !self.nodes.is_empty()) {
            return self.node_fault(SimFault::NodeClock { node, by: MONTH_SECONDS });
        }
        if let Some(host) = self.leader().and_then(|id| self.hosts.get_mut(&id)) {
            host.clock_ahead += MONTH_SECONDS;
        }
    }

    pub(super) fn month_back(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| node.clock_ahead > MONTH_SECONDS / 2) {
            node.clock_ahead -= MONTH_SECONDS;
        }
        let mut corrected = Vec::new();
        for (id, host) in self.hosts.iter_mut().filter(|(_, host)| host.clock_ahead > MONTH_SECONDS / 2) {
            host.clock_ahead -= MONTH_SECONDS;
            // A real leader notices the step, and starts its loops again.
            if let (Some(server), Some(leading)) = (&host.server, &mut host.leading) {
                leading.reconcile_all(&server.replica.view());
                corrected.push(*id);
            }
        }
        corrected.into_iter().for_each(|id| self.wake(id, LeaderLoop::Controllers));
    }

    /// Clients go on writing after the last fault, so the newest transaction is one of a right clock.
    pub(super) fn judge_time(&mut self, view: &View) {
        let ahead = view.at().duration_since(self.time(0)).as_secs();
        if ahead > MONTH_SECONDS / 2 {
            self.facts.fail(format!("long after the calm, transactions are dated {ahead} s ahead"));
        }
    }
}
