//! Which nodes have confirmed that they serve a port, and on which a program of the machine has it.

use copepod_api::{
    NodeReadiness, Object,
    node::ports::{NodePortConflict, NodePortReport, PORTS_ANNOTATION},
    port_claims::{OfferOutcome, PortSet},
    resource::NODES,
};
use copepod_store::{View, WatchEvent};

use crate::{node_addresses, watch_events::states};

/// Ports that are wanted at the addresses of nodes.
pub struct PortSurvey<'a> {
    /// `NAMESPACE/NAME` of the Service that they are forwarded to; `None` if the gateway listens on them.
    pub service: Option<&'a str>,
    pub ports: &'a PortSet,
    /// A node is listed only once it serves all of them. Otherwise one is enough, unless it has lost a port and another node has not.
    pub needs_all: bool,
}

/// What one node has said of those ports.
struct NodeAnswer {
    n_served: usize,
    n_taken: usize,
}

impl PortSurvey<'_> {
    fn answer(&self, node: &Object) -> NodeAnswer {
        let Some(report) = NodePortReport::of(node) else {
            return NodeAnswer { n_served: self.ports.len(), n_taken: 0 };
        };
        let own = report.conflicts.iter().filter(|it| it.service.as_deref() == self.service && !it.is_kept);
        let taken: PortSet = own.flat_map(|conflict| conflict.ports.intersection(self.ports)).copied().collect();
        let served = if self.service.is_some() { &report.forwarded } else { &report.gateway };
        let n_served = served.intersection(self.ports).filter(|port| !taken.contains(*port)).count();
        NodeAnswer { n_served, n_taken: taken.len() }
    }

    /// The addresses to list. One that is `listed` already stays unless its node has lost all ports: clients of the other
    /// ports still need it, and an agent that restarts confirms nothing for a moment.
    pub fn addresses(&self, nodes: &[&Object], listed: &[&str]) -> Vec<String> {
        let has_free_node = nodes.iter().any(|node| self.answer(node).n_taken == 0);
        let serves = |node: &&Object| {
            let answer = self.answer(node);
            let is_listed = || node_addresses::addresses_of(&[node]).iter().any(|it| listed.contains(&it.as_str()));
            answer.n_served == self.ports.len()
                || answer.n_served > 0 && !self.needs_all && (answer.n_taken == 0 || !has_free_node)
                || answer.n_taken < self.ports.len() && is_listed()
        };
        node_addresses::published_addresses(&nodes.iter().copied().filter(serves).collect::<Vec<_>>())
    }

    /// The names of the nodes that have neither confirmed nor declined some port.
    pub fn silent<'n>(&self, nodes: &[&'n Object]) -> Vec<&'n str> {
        let is_silent = |answer: NodeAnswer| answer.n_served + answer.n_taken < self.ports.len();
        nodes.iter().filter(|node| is_silent(self.answer(node))).map(|node| node.key.name()).collect()
    }

    pub fn outcome(&self, nodes: &[&Object]) -> OfferOutcome {
        if !self.silent(nodes).is_empty() {
            OfferOutcome::Waiting
        } else if nodes.iter().any(|node| self.answer(node).n_taken == 0) {
            OfferOutcome::Confirmed
        } else {
            OfferOutcome::Declined
        }
    }

    /// The conflicts about these ports on all ready nodes, each with the name of its node.
    pub fn conflicts<'v>(&self, view: &'v View) -> Vec<(&'v str, NodePortConflict)> {
        let own = conflicts(view).filter(|(_, conflict)| conflict.service.as_deref() == self.service);
        let narrowed = own.map(|(node, it)| (node, NodePortConflict { ports: &it.ports & self.ports, ..it }));
        narrowed.filter(|(_, conflict)| !conflict.ports.is_empty()).collect()
    }
}

/// A node that is not ready says nothing about the present.
fn current_conflicts(node: &Object) -> Vec<NodePortConflict> {
    if node.node_facts().health == NodeReadiness::Ready { NodePortReport::conflicts_of(node) } else { Vec::new() }
}

/// All conflicts, each with the name of its node.
pub fn conflicts(view: &View) -> impl Iterator<Item = (&str, NodePortConflict)> {
    view.objects(&NODES, None).flat_map(|node| current_conflicts(node).into_iter().map(|it| (node.key.name(), it)))
}

/// What an event of a node changes about its ports.
#[derive(Default)]
pub struct PortChange {
    /// The conflicts that have begun or ended.
    pub conflicts: Vec<NodePortConflict>,
    /// The ports, of Services and of the gateway, about which it says something else now.
    pub ports: PortSet,
    pub concerns_gateway: bool,
}

impl PortChange {
    pub fn of(event: &WatchEvent) -> PortChange {
        let nodes = states(event);
        let [said_before, said] =
            nodes.map(|node| node.map(|it| (it.meta.annotations.get(PORTS_ANNOTATION), it.node_facts().health)));
        if said_before == said {
            return PortChange::default();
        }
        let [old, new] = nodes.map(|node| node.map(current_conflicts).unwrap_or_default());
        let ended = old.iter().filter(|it| !new.contains(it));
        let conflicts: Vec<NodePortConflict> =
            ended.chain(new.iter().filter(|it| !old.contains(it))).cloned().collect();
        let [before, now] = nodes.map(|node| node.and_then(NodePortReport::of).unwrap_or_default());
        let mut ports = &(&before.forwarded ^ &now.forwarded) | &(&before.gateway ^ &now.gateway);
        ports.extend(conflicts.iter().flat_map(|conflict| &conflict.ports));
        let concerns_gateway = before.gateway != now.gateway || conflicts.iter().any(|it| it.service.is_none());
        PortChange { conflicts, ports, concerns_gateway }
    }
}

/// Says which nodes an address is missing for.
pub fn waiting_for(nodes: &[&str]) -> String {
    format!("waiting for these nodes to confirm that they serve it: {}", nodes.join(", "))
}
