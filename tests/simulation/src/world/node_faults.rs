//! Faults of nodes and their agents.

use super::{cluster::NOTICED, *};

/// Longer than any certificate of a node is valid.
const AWAY_SECONDS: i64 = 400 * 24 * 3600;

impl SimWorld {
    pub(super) fn node_fault(&mut self, fault: SimFault) {
        let n_nodes = self.nodes.len().max(1) as u64;
        let place = |node: u64| (node % n_nodes) as usize;
        match fault {
            _ if self.nodes.is_empty() => (),
            SimFault::AgentCrash { node, for_ } => self.end_agent(place(node), for_),
            SimFault::NodeOff { node, for_ } => {
                let place = place(node);
                let now = self.node_time(place);
                self.nodes[place].lose_power(now);
                self.hang_up(place, NOTICED);
                self.after(for_, SimEvent::StartNode { place });
            }
            SimFault::NodeDead { node } => {
                let place = place(node);
                // At most a third of the nodes dies.
                if (self.nodes.iter().filter(|node| node.is_dead).count() + 1) * 3 <= self.nodes.len() {
                    let now = self.node_time(place);
                    self.nodes[place].lose_power(now);
                    self.nodes[place].is_dead = true;
                    self.hang_up(place, NOTICED);
                }
            }
            SimFault::NodeCut { node, for_ } => self.network.isolate(self.nodes[place(node)].id, self.now + for_),
            SimFault::NodeClock { node, by } => self.nodes[place(node)].clock_ahead += by,
            SimFault::NodeMove { node } => {
                self.end_agent(place(node), 500 * MS);
                self.nodes[place(node)].machine.address = format!("10.1.{}.{}", place(node), self.now % 250 + 1);
            }
            SimFault::NodeAway { node } => {
                self.node_fault(SimFault::NodeOff { node, for_: 10 * SECOND });
                self.skipped += AWAY_SECONDS;
                self.nodes[place(node)].clock_ahead -= AWAY_SECONDS;
            }
            _ => (),
        }
    }

    pub(super) fn end_agent(&mut self, place: usize, for_: u64) {
        let now = self.node_time(place);
        self.nodes[place].kill(now);
        self.hang_up(place, (MS, 50 * MS));
        self.after(for_, SimEvent::StartNode { place });
    }

    fn hang_up(&mut self, place: usize, noticed: (u64, u64)) {
        if let Some(link) = self.links.get(&place) {
            self.sever(place, link.number, noticed);
        }
    }

    pub(super) fn calm_nodes(&mut self) {
        for place in 0..self.nodes.len() {
            self.nodes[place].machine.is_calm = true;
            self.nodes[place].clock_ahead = 0;
            self.start_node(place);
        }
    }
}
