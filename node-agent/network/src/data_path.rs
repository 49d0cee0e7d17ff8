//! The services, host ports and isolated pods of a node, and the rules that follow from them, kept up to date change by
//! change.
//!
//! Each Service and pod owns its elements of the nftables table, and only those that differ are sent. At rest, every
//! ten minutes, the result is compared with one built from scratch; a difference is logged as an error and repaired.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use copepod_primitives::{CollectMap, cidr::Ipv4Net};

use crate::{
    DataPathPart, HostPortForward, PeerSetName, PodIsolation, PolicyRules, Service,
    layout::FamilyLayout,
    netfilter::{
        composed_ruleset::{ComposedRuleset, RuleOwner},
        elements::{DynamicRuleset, host_port_rules, service_rules},
        overlay_guard::node_rules,
        policies::isolation_rules,
        private_ports::node_address_rules,
        uplink_guard::host_rules,
    },
    refusals,
};

/// What has changed of services and network policies. `None` takes something away.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataPathChanges {
    /// By `NAMESPACE/NAME`.
    pub services: BTreeMap<Arc<str>, Option<Arc<Service>>>,
    /// The pods of this node that policies select, by their addresses.
    pub isolated: BTreeMap<IpAddr, Option<PodIsolation>>,
    /// Whether an address is in a set of peers.
    pub peers: BTreeMap<PeerSetName, BTreeMap<IpAddr, bool>>,
}

impl DataPathChanges {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.isolated.is_empty() && self.peers.is_empty()
    }
}

/// That of one IP family.
#[derive(Debug, PartialEq)]
pub(crate) struct DataPath {
    pub layout: FamilyLayout,
    services: BTreeMap<Arc<str>, Arc<Service>>,
    isolated: BTreeMap<IpAddr, PodIsolation>,
    /// By the uid of the pod, with its address.
    host_ports: BTreeMap<Arc<str>, (IpAddr, Vec<HostPortForward>)>,
    /// The policies of the isolated pods, with the number of their uses.
    policies: BTreeMap<Arc<PolicyRules>, usize>,
    /// The other nodes.
    nodes: BTreeMap<Ipv4Net, Ipv4Addr>,
    tunnelled_hosts: BTreeSet<IpAddr>,
    node_addresses: BTreeSet<IpAddr>,
    /// What is not in `rules`, with the kernel's error. A part is tried again when it changes.
    pub rejected: BTreeMap<DataPathPart, String>,
    /// What has changed since the kernel last accepted the rules.
    pub untried: BTreeSet<DataPathPart>,
    pub rules: ComposedRuleset,
}

impl DataPath {
    pub fn new(layout: FamilyLayout) -> DataPath {
        let (services, isolated, host_ports, policies, nodes, rejected, untried, rules) = Default::default();
        let (tunnelled_hosts, node_addresses) = Default::default();
        DataPath {
            layout,
            services,
            isolated,
            host_ports,
            policies,
            nodes,
            tunnelled_hosts,
            node_addresses,
            rejected,
            untried,
            rules,
        }
    }

    /// A data path with the same host ports and nodes, and nothing else.
    pub fn without_objects(&self) -> DataPath {
        self.without_objects_on(ComposedRuleset::default())
    }

    fn without_objects_on(&self, rules: ComposedRuleset) -> DataPath {
        let mut fresh = DataPath { rules, ..DataPath::new(self.layout.clone()) };
        for (pod, ports) in &self.host_ports {
            fresh.set_host_ports(pod, Some(ports.clone()));
        }
        fresh.set_nodes(&self.nodes);
        fresh.set_tunnelled_hosts(&self.tunnelled_hosts);
        fresh.set_node_addresses(&self.node_addresses);
        fresh
    }

    pub fn change(&mut self, changes: &DataPathChanges) {
        let family = self.layout.family;
        for (key, new) in &changes.services {
            let part = DataPathPart::Service(key.clone());
            if self.rejected.remove(&part).is_some() {
                self.services.remove(key);
            }
            self.set_service(key.clone(), new.clone());
            self.untried.insert(part);
        }
        for (pod, new) in changes.isolated.iter().filter(|(pod, _)| family.has(**pod)) {
            self.isolate(*pod, new.clone());
        }
        for (set, members) in &changes.peers {
            let set = set.in_kernel();
            for (address, is_member) in members.iter().filter(|(address, _)| family.has(**address)) {
                self.rules.set_member(set.clone(), *address, *is_member);
            }
        }
    }

    fn set_service(&mut self, key: Arc<str>, new: Option<Arc<Service>>) {
        let old = put(&mut self.services, key.clone(), new.clone());
        if !self.rejected.contains_key(&DataPathPart::Service(key.clone())) {
            let [old, new] = [old, new].map(|it| it.map(|it| service_rules(&self.layout, &it)).unwrap_or_default());
            self.rules.replace(&RuleOwner::Service(key), old, new);
        }
    }

    fn isolate(&mut self, pod: IpAddr, new: Option<PodIsolation>) {
        let old = put(&mut self.isolated, pod, new.clone());
        let usable = |policy: &Arc<PolicyRules>| !self.rejected.contains_key(&DataPathPart::Policy(policy.clone()));
        let [before, now] = [&old, &new].map(|it| it.as_ref().map(|it| isolation_rules(pod, it, usable)));
        self.rules.replace(&RuleOwner::Isolation(pod), before.unwrap_or_default(), now.unwrap_or_default());
        for policy in new.iter().flat_map(PodIsolation::policies) {
            let n_uses = *self.policies.entry(policy.clone()).and_modify(|n_uses| *n_uses += 1).or_insert(1);
            let part = DataPathPart::Policy(policy.clone());
            if n_uses == 1 && !self.rejected.contains_key(&part) {
                self.rules.replace(&RuleOwner::Policy, DynamicRuleset::default(), policy.ruleset(self.layout.family));
                self.untried.insert(part);
            }
        }
        for policy in old.iter().flat_map(PodIsolation::policies) {
            let n_left = self.policies.get(policy).map(|n_uses| n_uses - 1).filter(|n_left| *n_left > 0);
            put(&mut self.policies, policy.clone(), n_left);
            if n_left.is_none() && self.rejected.remove(&DataPathPart::Policy(policy.clone())).is_none() {
                self.rules.replace(&RuleOwner::Policy, policy.ruleset(self.layout.family), DynamicRuleset::default());
            }
        }
    }

    /// Returns whether that is a change.
    pub fn set_nodes(&mut self, nodes: &BTreeMap<Ipv4Net, Ipv4Addr>) -> bool {
        if self.nodes == *nodes {
            return false;
        }
        let before = std::mem::replace(&mut self.nodes, nodes.clone());
        for pods in before.keys().chain(nodes.keys().filter(|pods| !before.contains_key(pods))) {
            let addresses = [before.get(pods), nodes.get(pods)];
            if addresses[0] != addresses[1] {
                let [old, new] = addresses.map(|it| it.map(|it| node_rules(*pods, *it)).unwrap_or_default());
                self.rules.replace(&RuleOwner::Node(*pods), old, new);
            }
        }
        true
    }

    pub fn set_tunnelled_hosts(&mut self, hosts: &BTreeSet<IpAddr>) {
        let hosts: BTreeSet<IpAddr> = hosts.iter().copied().filter(|host| self.layout.family.has(*host)).collect();
        if hosts != self.tunnelled_hosts {
            self.rules.replace(&RuleOwner::TunnelledHosts, host_rules(&self.tunnelled_hosts), host_rules(&hosts));
            self.tunnelled_hosts = hosts;
        }
    }

    pub fn set_node_addresses(&mut self, addresses: &BTreeSet<IpAddr>) {
        let addresses: BTreeSet<IpAddr> = addresses.iter().copied().filter(|it| self.layout.family.has(*it)).collect();
        if addresses != self.node_addresses {
            let [old, new] = [&self.node_addresses, &addresses].map(node_address_rules);
            self.rules.replace(&RuleOwner::NodeAddresses, old, new);
            self.node_addresses = addresses;
        }
    }

    /// Leaves out the parts whose rules `check` rejects. Fails, and changes nothing, if the rules are rejected even
    /// without any part.
    pub fn leave_out_rejected(&mut self, check: impl Fn(&ComposedRuleset) -> io::Result<()>) -> io::Result<()> {
        let services = self.services.keys().cloned().map(DataPathPart::Service);
        let parts: Vec<DataPathPart> =
            services.chain(self.policies.keys().cloned().map(DataPathPart::Policy)).collect();
        let check_only = |accepted: &[DataPathPart]| {
            let accepted: BTreeSet<&DataPathPart> = accepted.iter().collect();
            let others = parts.iter().filter(|part| !accepted.contains(part));
            check(&self.rebuilt(others.map(|part| (part.clone(), String::new())).collect_map()).rules)
        };
        check_only(&[])?;
        let candidates = parts.iter().filter(|part| !self.rejected.contains_key(part)).cloned();
        let (new, old): (Vec<_>, Vec<_>) = candidates.partition(|part| self.untried.contains(part));
        let mut rejected = refusals::sift([&old, &new], check_only);
        rejected.append(&mut self.rejected);
        *self = self.rebuilt(rejected);
        Ok(())
    }

    fn rebuilt(&self, rejected: BTreeMap<DataPathPart, String>) -> DataPath {
        let mut fresh = DataPath { rejected, ..self.without_objects_on(self.rules.with_members_only()) };
        self.services.iter().for_each(|(key, service)| fresh.set_service(key.clone(), Some(service.clone())));
        self.isolated.iter().for_each(|(pod, isolation)| fresh.isolate(*pod, Some(isolation.clone())));
        fresh
    }

    /// Returns whether that is a change.
    pub fn set_host_ports(&mut self, pod: &str, new: Option<(IpAddr, Vec<HostPortForward>)>) -> bool {
        let new = new.filter(|(_, ports)| !ports.is_empty());
        let old = put(&mut self.host_ports, pod.into(), new.clone());
        if old == new {
            return false;
        }
        let rules = |(address, ports): (IpAddr, Vec<_>)| host_port_rules(&self.layout, address, &ports);
        let [old, new] = [old, new].map(|ports| ports.map(rules).unwrap_or_default());
        self.rules.replace(&RuleOwner::HostPorts(pod.into()), old, new);
        true
    }
}

/// Returns the former value.
fn put<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}

#[cfg(test)]
mod tests;
