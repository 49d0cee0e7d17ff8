//! Translates NetworkPolicies to the allowed connections of each pod of this node, change by change.
//!
//! The rules of a pod follow from the pod and the policies of its namespace. They name sets of peers, whose members
//! `peer_sets` keeps. So a pod that changes elsewhere touches no rule, and a pod that starts here no other pod.

mod peer_sets;
mod rules;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Arc,
};

use copepod_network::{DataPathChanges, PodIsolation};

use self::peer_sets::{PeerQuery, PeerSets};
use crate::backends::network_state::{ClusterNetworkState, PolicyPod, changed};

pub struct PolicyCompiler {
    node: String,
    /// Pods that were attached here, by address. A pod is attached before the cluster knows its address, and its
    /// policies must apply from then on.
    attached: BTreeMap<Ipv4Addr, Arc<PolicyPod>>,
    /// Addresses whose pods were attached or detached since the last update.
    touched: BTreeSet<Ipv4Addr>,
    isolated: BTreeMap<Ipv4Addr, (PodIsolation, Vec<PeerQuery>)>,
    peers: PeerSets,
}

impl PolicyCompiler {
    pub fn new(node: String) -> PolicyCompiler {
        let (attached, touched, isolated, peers) = Default::default();
        PolicyCompiler { node, attached, touched, isolated, peers }
    }

    /// A compiler that knows the same attached pods, and nothing of the cluster.
    pub fn fresh(&self) -> PolicyCompiler {
        let touched = self.attached.keys().copied().collect();
        PolicyCompiler { attached: self.attached.clone(), touched, ..PolicyCompiler::new(self.node.clone()) }
    }

    pub fn set_attached(&mut self, address: Ipv4Addr, pod: Option<PolicyPod>) {
        match pod {
            Some(pod) => self.attached.insert(address, Arc::new(pod)),
            None => self.attached.remove(&address),
        };
        self.touched.insert(address);
    }

    pub fn update(&mut self, before: &ClusterNetworkState, now: &ClusterNetworkState, changes: &mut DataPathChanges) {
        let has_other_ports = self.peers.update(before, now, changes);
        let mut due = std::mem::take(&mut self.touched);
        let none = BTreeSet::new();
        let [old, listed] =
            [before, now].map(|cluster| cluster.pods_by_node.get(&self.node).map_or(&none, |pods| pods));
        if !std::ptr::eq(old, listed) {
            due.extend(old.symmetric_difference(listed).flat_map(|pod| &pod.addresses));
        }
        let policies = changed(&before.policies, &now.policies);
        let namespaces: BTreeSet<&str> = policies.filter_map(|(key, ..)| Some(key.split_once('/')?.0)).collect();
        if has_other_ports || !namespaces.is_empty() {
            let here = self.attached.values().chain(listed);
            let concerned = here.filter(|pod| has_other_ports || namespaces.contains(pod.namespace.as_str()));
            due.extend(concerned.flat_map(|pod| &pod.addresses));
        }
        for address in due {
            self.isolate(address, listed, now, changes);
        }
    }

    fn isolate(
        &mut self,
        address: Ipv4Addr,
        listed: &BTreeSet<Arc<PolicyPod>>,
        cluster: &ClusterNetworkState,
        changes: &mut DataPathChanges,
    ) {
        let mut pods: Vec<&Arc<PolicyPod>> = listed.iter().filter(|pod| pod.addresses.contains(&address)).collect();
        // The cluster has the newer labels of a pod, but may still list the one that had its address before.
        if let Some(attached) = self.attached.get(&address) {
            pods.retain(|pod| (&pod.namespace, &pod.name) == (&attached.namespace, &attached.name));
            pods.extend(pods.is_empty().then_some(attached));
        }
        let (mut isolation, mut queries) = (PodIsolation::default(), Vec::new());
        for pod in pods {
            rules::add_policies(&mut isolation, pod, cluster, &mut |query| {
                queries.push(query.clone());
                self.peers.acquire(query, cluster, changes)
            });
        }
        let isolation = Some(isolation).filter(|isolation| *isolation != PodIsolation::default());
        let (old, old_queries) = match isolation.clone() {
            Some(isolation) => self.isolated.insert(address, (isolation, queries)).unzip(),
            None => self.isolated.remove(&address).unzip(),
        };
        old_queries.into_iter().flatten().for_each(|query| self.peers.release(&query, changes));
        if old != isolation {
            changes.isolated.insert(address, isolation);
        }
    }
}
