//! The pods that rules of this node's pods name as peers, kept up to date as pods and namespaces change.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
    sync::Arc,
};

use copepod_api::{
    compose::{isolation::shares_network, networks::may_join_network},
    selector::LabelSelector,
};
use copepod_interfaces::{ClusterNetworkState, PolicyPod, changed};
use copepod_network::{DataPathChanges, NetworkLayout, PeerSetName};

type Labels = BTreeMap<String, String>;

/// The pods that a peer of a rule selects.
#[derive(Clone, Debug)]
pub struct PeerQuery {
    pub namespaces: PeerNamespaces,
    pub pods: LabelSelector,
    /// The name and protocol of a port. It may have another number on each pod, so there is a set for each number.
    pub named_port: Option<(String, String)>,
}

#[derive(Clone, Debug)]
pub enum PeerNamespaces {
    Named(String),
    Selected(LabelSelector),
    /// Those that may join a Compose network. Only their pods that share it with this project count.
    Sharing {
        network: String,
        project: String,
    },
}

/// Each other node counts as a pod of this namespace, with the address of its pod range from which it sends through
/// the tunnel or WireGuard. No policy can select this namespace, because it does not exist.
pub const NODES_NAMESPACE: &str = "@nodes";

/// The number under which the pods of a query without a named port are.
const ANY_PORT: u16 = 0;

#[derive(Default)]
pub struct PeerSets {
    /// All pods of the cluster, by namespace. Two nodes may list the same one, so they are counted.
    pods: BTreeMap<String, BTreeMap<Arc<PolicyPod>, u32>>,
    /// By the key of the query.
    sets: BTreeMap<String, PeerSet>,
}

struct PeerSet {
    query: PeerQuery,
    n_users: usize,
    /// By port number. Addresses are counted, as one may pass to a new pod before the old one is gone.
    members: BTreeMap<u16, BTreeMap<IpAddr, u32>>,
}

impl PeerQuery {
    /// Equal for queries that say the same, also in different namespaces.
    fn key(&self) -> String {
        let namespaces = match &self.namespaces {
            PeerNamespaces::Named(name) => name.clone(),
            PeerNamespaces::Selected(selector) => format!("({selector})"),
            PeerNamespaces::Sharing { network, project } => format!("[{network},{project}]"),
        };
        let port = self.named_port.as_ref().map(|(name, protocol)| format!("{name}/{protocol}"));
        format!("{namespaces};{};{}", self.pods, port.unwrap_or_default())
    }

    /// `labels` are those of the namespace, if it is known.
    fn has_namespace(&self, name: &str, labels: Option<&Labels>) -> bool {
        match &self.namespaces {
            PeerNamespaces::Named(own) => own == name,
            PeerNamespaces::Selected(selector) => labels.is_some_and(|labels| selector.matches(labels)),
            PeerNamespaces::Sharing { network, .. } => labels.is_some_and(|labels| may_join_network(labels, network)),
        }
    }

    fn set_name(&self, port: u16) -> PeerSetName {
        PeerSetName(format!("{};{port}", self.key()).into())
    }
}

impl PeerSet {
    /// Adds or removes a pod of one of its namespaces, if it is selected.
    fn count(&mut self, pod: &PolicyPod, is_added: bool, changes: &mut DataPathChanges) {
        if !self.query.pods.matches(&pod.labels) {
            return;
        }
        if let PeerNamespaces::Sharing { network, project } = &self.query.namespaces
            && !shares_network(&pod.labels, network, project)
        {
            return;
        }
        let ports = match &self.query.named_port {
            Some((name, protocol)) => pod.ports_named(name, protocol).collect(),
            None => vec![ANY_PORT],
        };
        for port in ports {
            let members = self.members.entry(port).or_default();
            for address in &pod.addresses {
                if count(members, *address, is_added) {
                    changes.peers.entry(self.query.set_name(port)).or_default().insert(*address, is_added);
                }
            }
            if members.is_empty() {
                self.members.remove(&port);
            }
        }
    }
}

impl PeerSets {
    /// Returns whether a named port has got or lost a number, so that the rules which use it have other sets.
    pub fn update(
        &mut self,
        before: &ClusterNetworkState,
        now: &ClusterNetworkState,
        layout: &NetworkLayout,
        changes: &mut DataPathChanges,
    ) -> bool {
        let ports = self.numbers_of_named_ports();
        for (name, ..) in changed(&before.namespaces, &now.namespaces) {
            for set in self.sets.values_mut() {
                let [was, is] = [before, now].map(|cluster| set.query.has_namespace(name, labels(cluster, name)));
                let pods = self.pods.get(name).filter(|_| was != is).into_iter().flat_map(BTreeMap::keys);
                pods.for_each(|pod| set.count(pod, is, changes));
            }
        }
        let none = BTreeSet::new();
        for (_, old, new) in changed(&before.pods_by_node, &now.pods_by_node) {
            let (old, new) = (old.unwrap_or(&none), new.unwrap_or(&none));
            new.difference(old).for_each(|pod| self.count(pod, true, now, changes));
            old.difference(new).for_each(|pod| self.count(pod, false, now, changes));
        }
        if before.peers.others != now.peers.others {
            for (own, other, is_added) in [(now, before, true), (before, now, false)] {
                for range in own.peers.others.keys().filter(|range| !other.peers.others.contains_key(*range)) {
                    let addresses = layout.pod_addresses(range.network());
                    let node = PolicyPod { namespace: NODES_NAMESPACE.to_owned(), addresses, ..PolicyPod::default() };
                    self.count(&Arc::new(node), is_added, now, changes);
                }
            }
        }
        ports != self.numbers_of_named_ports()
    }

    fn numbers_of_named_ports(&self) -> Vec<Vec<u16>> {
        let named = self.sets.values().filter(|set| set.query.named_port.is_some());
        named.map(|set| set.members.keys().copied().collect()).collect()
    }

    /// Adds or removes a pod of the cluster.
    pub fn count(
        &mut self,
        pod: &Arc<PolicyPod>,
        is_added: bool,
        cluster: &ClusterNetworkState,
        changes: &mut DataPathChanges,
    ) {
        let pods = self.pods.entry(pod.namespace.clone()).or_default();
        let is_change = count(pods, pod.clone(), is_added);
        if pods.is_empty() {
            self.pods.remove(&pod.namespace);
        }
        let labels = labels(cluster, &pod.namespace);
        let sets = self.sets.values_mut().filter(|set| is_change && set.query.has_namespace(&pod.namespace, labels));
        sets.for_each(|set| set.count(pod, is_added, changes));
    }

    /// Keeps the sets of a query until it is released as often. Returns their names, with the number of the named port.
    pub fn acquire(
        &mut self,
        query: &PeerQuery,
        cluster: &ClusterNetworkState,
        changes: &mut DataPathChanges,
    ) -> Vec<(PeerSetName, u16)> {
        let set = self.sets.entry(query.key()).or_insert_with(|| {
            let mut set = PeerSet { query: query.clone(), n_users: 0, members: BTreeMap::new() };
            let namespaces = self.pods.iter().filter(|(name, _)| query.has_namespace(name, labels(cluster, name)));
            namespaces.flat_map(|(_, pods)| pods.keys()).for_each(|pod| set.count(pod, true, changes));
            set
        });
        set.n_users += 1;
        match query.named_port {
            Some(_) => set.members.keys().map(|port| (query.set_name(*port), *port)).collect(),
            None => vec![(query.set_name(ANY_PORT), ANY_PORT)],
        }
    }

    pub fn release(&mut self, query: &PeerQuery, changes: &mut DataPathChanges) {
        let Entry::Occupied(mut set) = self.sets.entry(query.key()) else { return };
        set.get_mut().n_users -= 1;
        if set.get().n_users == 0 {
            for (port, members) in set.remove().members {
                let gone = members.into_keys().map(|address| (address, false));
                changes.peers.entry(query.set_name(port)).or_default().extend(gone);
            }
        }
    }
}

fn labels<'a>(cluster: &'a ClusterNetworkState, namespace: &str) -> Option<&'a Labels> {
    static NONE: Labels = BTreeMap::new();
    Some(cluster.namespaces.get(namespace)?.metadata.labels.as_ref().unwrap_or(&NONE))
}

/// Counts a key once more or once less. Returns whether it has come or gone by that.
fn count<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K, is_added: bool) -> bool {
    match (counts.entry(key), is_added) {
        (Entry::Occupied(last), false) if *last.get() == 1 => last.remove() == 1,
        (entry, false) => {
            entry.and_modify(|count| *count -= 1);
            false
        }
        (entry, true) => *entry.and_modify(|count| *count += 1).or_insert(1) == 1,
    }
}
