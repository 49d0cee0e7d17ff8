//! Chooses the node that announces an address: one that is ready, and that announces few others.
//!
//! An address stays where it is while its node may announce it: connections break when it moves.

use std::{cell::OnceCell, collections::BTreeMap, net::IpAddr, sync::Arc};

use copepod_api::{Key, Object, resource};
use copepod_store::{View, WatchEvent};

use crate::{hash, node_addresses, watch_events::states};

/// Nodes with these taints announce only what no other node can: they are being drained, or do not reach all pods.
const LAST_RESORT: [&str; 2] = ["node.kubernetes.io/unschedulable", "node.kubernetes.io/network-unavailable"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    Good,
    LastResort,
}

/// `None` for a node that must not announce anything.
fn fitness(node: &Object) -> Option<Fitness> {
    let is_last = |taint: &str| LAST_RESORT.contains(&taint);
    let is_leaving = node.node_facts().taints.iter().any(|taint| is_last(&taint.key));
    node_addresses::is_listed(node).then_some(if is_leaving { Fitness::LastResort } else { Fitness::Good })
}

/// Whether an event of a node changes what it may announce.
pub fn affects(event: &WatchEvent) -> bool {
    let [before, now] = states(event).map(|node| node.map(|node| (fitness(node), node.meta.labels.clone())));
    before != now
}

/// Whether the node is there to announce, or is at least not meant to leave that to others.
pub fn is_able(view: &View, node: &str) -> bool {
    find(view, node).is_some_and(|node| fitness(node).is_some())
}

fn find<'a>(view: &'a View, node: &str) -> Option<&'a Arc<Object>> {
    view.object(&Key::new(resource::NODES, "", node))
}

pub struct AnnouncingNodes<'a> {
    view: &'a View,
    /// How many addresses each node has been given.
    n_addresses: BTreeMap<String, usize>,
    able: OnceCell<Vec<(Fitness, &'a Arc<Object>)>>,
}

impl<'a> AnnouncingNodes<'a> {
    pub fn of(view: &'a View) -> AnnouncingNodes<'a> {
        AnnouncingNodes { view, n_addresses: BTreeMap::new(), able: OnceCell::new() }
    }

    /// Read only if an address has to move: there may be thousands.
    fn able(&self) -> &[(Fitness, &'a Arc<Object>)] {
        let read = || {
            let nodes = self.view.objects(&resource::NODES, None);
            nodes.filter_map(|node| Some((fitness(node)?, node))).collect()
        };
        self.able.get_or_init(read)
    }

    /// The best that any of the nodes in question is.
    fn best(&self, is_meant: &dyn Fn(&Object) -> bool) -> Option<Fitness> {
        self.able().iter().filter(|(_, node)| is_meant(node)).map(|(fitness, _)| *fitness).min()
    }

    pub fn count(&mut self, node: &str) {
        *self.n_addresses.entry(node.to_owned()).or_default() += 1;
    }

    /// Whether an address stays with its node.
    pub fn may_stay(&self, node: &str, is_meant: &dyn Fn(&Object) -> bool) -> bool {
        let fitness = find(self.view, node).filter(|node| is_meant(node)).and_then(|node| fitness(node));
        fitness == Some(Fitness::Good) || fitness.is_some() && fitness == self.best(is_meant)
    }

    /// The node with the fewest addresses; of several, the one that the address leads to by its hash, so that all have
    /// their turn. `None` if no node is ready.
    pub fn choose(&self, address: IpAddr, is_meant: &dyn Fn(&Object) -> bool) -> Option<String> {
        let best = self.best(is_meant)?;
        let nodes = self.able().iter().filter(|(fitness, node)| *fitness == best && is_meant(node));
        let names = nodes.map(|(_, node)| node.key.name());
        let octets = match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        let load = |name: &&str| {
            let turn = hash::fnv1a(&[&octets, name.as_bytes()]);
            (self.n_addresses.get(*name).copied().unwrap_or_default(), turn)
        };
        names.min_by_key(load).map(str::to_owned)
    }

    /// Whether an address stays with a silent node while there is no other: if only the servers are cut off from it,
    /// it still serves.
    pub fn may_return(&self, node: &str, is_meant: &dyn Fn(&Object) -> bool) -> bool {
        find(self.view, node).is_some_and(|node| is_meant(node) && !node_addresses::is_excluded(node))
    }
}
