//! The services, host ports and isolated pods of a node, and the rules that follow from them, kept up to date change by
//! change.

use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc};

use crate::{
    HostPortForward, NetworkLayout, PeerSetName, PodIsolation, Service,
    dns::ClusterZone,
    netfilter::{
        composed_ruleset::{ComposedRuleset, RuleOwner},
        elements::{host_port_rules, service_rules},
        policies::isolation_rules,
    },
};

/// What has changed of services and network policies. `None` takes something away.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataPathChanges {
    /// By `NAMESPACE/NAME`.
    pub services: BTreeMap<Arc<str>, Option<Arc<Service>>>,
    /// The pods of this node that policies select, by their addresses.
    pub isolated: BTreeMap<Ipv4Addr, Option<PodIsolation>>,
    /// Whether an address is in a set of peers.
    pub peers: BTreeMap<PeerSetName, BTreeMap<Ipv4Addr, bool>>,
}

impl DataPathChanges {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.isolated.is_empty() && self.peers.is_empty()
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct DataPath {
    layout: NetworkLayout,
    services: BTreeMap<Arc<str>, Arc<Service>>,
    isolated: BTreeMap<Ipv4Addr, PodIsolation>,
    /// By the uid of the pod, with its address.
    host_ports: BTreeMap<Arc<str>, (Ipv4Addr, Vec<HostPortForward>)>,
    pub rules: ComposedRuleset,
}

impl DataPath {
    pub fn new(layout: NetworkLayout) -> DataPath {
        let (services, isolated, host_ports) = Default::default();
        DataPath { layout, services, isolated, host_ports, rules: ComposedRuleset::default() }
    }

    /// A data path with the same host ports, and nothing else.
    pub fn with_host_ports_only(&self) -> DataPath {
        let mut fresh = DataPath::new(self.layout.clone());
        for (pod, ports) in &self.host_ports {
            fresh.set_host_ports(pod, Some(ports.clone()));
        }
        fresh
    }

    /// Changes the rules, and the names in `zone`.
    pub fn change(&mut self, changes: DataPathChanges, zone: &mut ClusterZone) {
        for (key, new) in changes.services {
            let old = put(&mut self.services, key.clone(), new.clone());
            zone.replace(old.as_deref(), new.as_deref());
            let [old, new] = [old, new].map(|it| it.map(|it| service_rules(&self.layout, &it)).unwrap_or_default());
            self.rules.replace(&RuleOwner::Service(key), old, new);
        }
        for (pod, new) in changes.isolated {
            let old = put(&mut self.isolated, pod, new.clone());
            let [old, new] = [old, new].map(|it| it.map(|it| isolation_rules(pod, &it)).unwrap_or_default());
            self.rules.replace(&RuleOwner::Isolation(pod), old, new);
        }
        for (set, members) in changes.peers {
            let set = set.in_kernel();
            members.into_iter().for_each(|(address, is_member)| self.rules.set_member(set.clone(), address, is_member));
        }
    }

    /// Returns whether that is a change.
    pub fn set_host_ports(&mut self, pod: &str, new: Option<(Ipv4Addr, Vec<HostPortForward>)>) -> bool {
        let new = new.filter(|(_, ports)| !ports.is_empty());
        let old = put(&mut self.host_ports, pod.into(), new.clone());
        if old == new {
            return false;
        }
        let rules = |(address, ports): (Ipv4Addr, Vec<_>)| host_port_rules(&self.layout, address, &ports);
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
