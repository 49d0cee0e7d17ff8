//! Translates NetworkPolicies to the allowed connections of each pod of this node, change by change.
//!
//! The rules of a pod follow from the pod and the policies of its namespace. They name sets of peers, whose members
//! `peer_sets` keeps. So a pod that changes elsewhere touches no rule, and a pod that starts here no other pod.
//! A policy is compiled once for all pods that give its named ports the same numbers.
//!
//! The pods of isolated Compose projects also get the rules of `projects`, and those of previews a boundary.

mod peer_sets;
mod previews;
mod projects;
mod rehearsal;
mod rules;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Weak},
};

use copepod_api::{
    compose::isolation::{is_isolated, networks_of, project_of},
    network_limits::{POLICY_LIMITS, policy_cost},
};
use copepod_interfaces::{ClusterNetworkState, PolicyPod, changed};
use copepod_network::{DataPathChanges, NetworkLayout, PodBoundary, PodIsolation, PolicyPeers, PolicyRules};

use self::{
    peer_sets::{PeerQuery, PeerSets},
    previews::{BoundaryPart, PreviewScope},
    projects::DefaultRule,
    rehearsal::RehearsalBoundary,
    rules::PolicyScope,
};
use super::namespace_costs::NamespaceCosts;

pub struct PolicyCompiler {
    node: String,
    /// Pods that were attached here, by address. A pod is attached before the cluster knows its address, and its
    /// policies must apply from then on.
    attached: BTreeMap<IpAddr, Arc<PolicyPod>>,
    /// Those of them that the cluster does not list yet. They count as peers, so that they reach this node's pods at once.
    unlisted: BTreeMap<IpAddr, Arc<PolicyPod>>,
    /// Addresses whose pods were attached or detached since the last update.
    touched: BTreeSet<IpAddr>,
    isolated: BTreeMap<IpAddr, (PodIsolation, Vec<Arc<Compiled>>)>,
    /// By `NAMESPACE/NAME`.
    policies: BTreeMap<Arc<str>, Policy>,
    costs: [NamespaceCosts; 2],
    peers: PeerSets,
    defaults: BTreeMap<DefaultRule, Weak<Compiled>>,
    previews: BTreeMap<(PreviewScope, BoundaryPart), Weak<Compiled>>,
    layout: NetworkLayout,
    /// The limit of all egress, if the cluster is a rehearsal.
    boundary: Option<RehearsalBoundary>,
}

struct Policy {
    scope: PolicyScope,
    /// By whether they are for ingress, whether they are narrowed, and the named ports of the pods that use them.
    compiled: BTreeMap<(bool, bool, NamedPorts), Weak<Compiled>>,
}

/// Names, protocols and numbers.
type NamedPorts = Vec<(String, String, u16)>;

/// Holds its sets of peers for as long as a pod uses it.
struct Compiled {
    rules: Arc<PolicyRules>,
    queries: Vec<PeerQuery>,
}

impl PolicyCompiler {
    pub fn new(node: String, layout: NetworkLayout) -> PolicyCompiler {
        let (attached, unlisted, touched, isolated, policies, peers, defaults) = Default::default();
        let costs = POLICY_LIMITS.map(NamespaceCosts::new);
        PolicyCompiler {
            node,
            attached,
            unlisted,
            touched,
            isolated,
            policies,
            costs,
            peers,
            defaults,
            previews: BTreeMap::new(),
            layout,
            boundary: None,
        }
    }

    /// The policies beyond a limit that select pods of this node, and why.
    pub fn excess(&self) -> impl Iterator<Item = (&Arc<str>, &String)> {
        let is_used = |policy: &Policy| policy.compiled.values().any(|compiled| compiled.strong_count() > 0);
        self.costs
            .iter()
            .flat_map(NamespaceCosts::excess)
            .filter(move |(key, _)| self.policies.get(*key).is_some_and(is_used))
    }

    /// A compiler that knows the same attached pods, and nothing of the cluster.
    pub fn fresh(&self) -> PolicyCompiler {
        let touched = self.attached.keys().copied().collect();
        PolicyCompiler {
            attached: self.attached.clone(),
            touched,
            ..PolicyCompiler::new(self.node.clone(), self.layout.clone())
        }
    }

    pub fn set_attached(&mut self, address: IpAddr, pod: Option<PolicyPod>) {
        match pod {
            Some(pod) => self.attached.insert(address, Arc::new(pod)),
            None => self.attached.remove(&address),
        };
        self.touched.insert(address);
    }

    pub fn update(&mut self, before: &ClusterNetworkState, now: &ClusterNetworkState, changes: &mut DataPathChanges) {
        let has_other_ports = self.peers.update(before, now, &self.layout, changes);
        let mut due = std::mem::take(&mut self.touched);
        let none = BTreeSet::new();
        let [old, listed] =
            [before, now].map(|cluster| cluster.pods_by_node.get(&self.node).map_or(&none, |pods| pods));
        if !std::ptr::eq(old, listed) {
            due.extend(old.symmetric_difference(listed).flat_map(|pod| &pod.addresses));
        }

        let boundary = RehearsalBoundary::of(now, self.layout.added.ipv6_pods);
        if boundary != self.boundary {
            self.boundary = boundary;
            self.policies.values_mut().for_each(|policy| policy.compiled.clear());
            due.extend(self.attached.values().chain(listed).flat_map(|pod| &pod.addresses));
        }

        let stale = self.update_policies(before, now, has_other_ports);
        let namespaces: BTreeSet<&str> = stale.iter().filter_map(|key| key.split('/').next()).collect();
        if !namespaces.is_empty() {
            let concerned = self.attached.values().chain(listed).filter(|pod| namespaces.contains(&*pod.namespace));
            due.extend(concerned.flat_map(|pod| &pod.addresses));
        }

        self.previews.retain(|(scope, _), _| !stale.iter().any(|key| **key == *scope.policy()));
        let has_other_servers = changed(&before.slices, &now.slices).flat_map(|it| it.2).any(rules::has_api_servers);
        if !stale.is_empty() || has_other_servers || changed(&before.namespaces, &now.namespaces).next().is_some() {
            let is_bounded = |pod: &&Arc<PolicyPod>| [before, now].iter().any(|it| it.preview_parent(pod).is_some());
            due.extend(self.attached.values().chain(listed).filter(is_bounded).flat_map(|pod| &pod.addresses));
        }

        for address in due {
            self.isolate(address, listed, now, changes);
        }
    }

    /// Returns the policies that have to be compiled again.
    fn update_policies(
        &mut self,
        before: &ClusterNetworkState,
        now: &ClusterNetworkState,
        has_other_ports: bool,
    ) -> Vec<Arc<str>> {
        let mut stale: Vec<Arc<str>> = Vec::new();
        for (key, _, new) in changed(&before.policies, &now.policies) {
            let key: Arc<str> = key.into();
            for (costs, cost) in self.costs.iter_mut().zip(new.map(policy_cost).unwrap_or_default()) {
                costs.set(&key, cost);
            }
            match new.and_then(PolicyScope::of) {
                Some(scope) => self.policies.insert(key.clone(), Policy { scope, compiled: BTreeMap::new() }),
                None => self.policies.remove(&key),
            };
            stale.push(key);
        }
        stale.extend(self.costs.iter_mut().flat_map(NamespaceCosts::settle));
        if has_other_ports {
            stale.extend(
                self.policies.iter().filter(|(_, own)| own.scope.names_egress_ports).map(|(key, _)| key.clone()),
            );
        }
        for key in &stale {
            self.policies.get_mut(key).into_iter().for_each(|policy| policy.compiled.clear());
        }
        stale
    }

    /// The policies of a pod, each with whether it is for ingress.
    fn policies_of(
        &mut self,
        pod: &PolicyPod,
        cluster: &ClusterNetworkState,
        changes: &mut DataPathChanges,
    ) -> Vec<(bool, Arc<Compiled>)> {
        let prefix: Arc<str> = format!("{}/", pod.namespace).into();
        let policies = self.policies.range_mut(prefix.clone()..).take_while(|(key, _)| key.starts_with(&*prefix));
        let project = project_of(&pod.labels).filter(|_| is_isolated(&pod.labels));
        let mut all = Vec::new();
        let mut has_user_policy = false;
        for (key, Policy { scope, compiled }) in policies.filter(|(_, own)| own.scope.pods.matches(&pod.labels)) {
            for &is_ingress in &scope.directions {
                let named = pod.ports.iter().filter(|(name, ..)| is_ingress && scope.ingress_port_names.contains(name));
                // A generated policy opens sites and published ports to everybody, also if a rollback has restored it.
                let is_narrowed = is_ingress && scope.is_generated && project.is_some();
                has_user_policy |= is_ingress && !scope.is_generated;

                let variant = (is_ingress, is_narrowed, named.cloned().collect());
                let own = compiled.get(&variant).and_then(Weak::upgrade).unwrap_or_else(|| {
                    let fits = self.costs.iter().all(|costs| !costs.excess().contains_key(key));
                    let spec = cluster.policies.get(&**key).and_then(|policy| policy.spec.as_ref()).filter(|_| fits);
                    let mut queries = Vec::new();
                    let mut sets = |query: &PeerQuery| {
                        queries.push(query.clone());
                        self.peers.acquire(query, cluster, changes)
                    };
                    let mut allowed =
                        spec.map(|spec| rules::allowed(spec, is_ingress, pod, &mut sets)).unwrap_or_default();
                    for open in allowed.iter_mut().filter(|it| is_narrowed && it.peers == [PolicyPeers::Everybody]) {
                        open.peers = projects::namespace_peers(&pod.namespace, &self.layout, &mut sets);
                    }
                    if !is_ingress && let Some(boundary) = &self.boundary {
                        allowed = boundary.confine(&allowed);
                    }
                    let mut rules = PolicyRules::new(key.clone(), is_ingress, allowed);
                    rules.allows_dns = !is_ingress && self.boundary.is_none() && spec.is_some_and(rules::allows_dns);
                    let own = Arc::new(Compiled { rules: Arc::new(rules), queries });
                    compiled.retain(|_, other| other.strong_count() > 0);
                    compiled.insert(variant, Arc::downgrade(&own));
                    own
                });
                all.push((is_ingress, own));
            }
        }

        let Some(project) = project else { return all };
        let has_policy = all.iter().any(|(is_ingress, _)| *is_ingress);
        let mut defaults = Vec::from_iter((!has_policy).then(|| DefaultRule::Namespace(pod.namespace.clone())));
        if !has_user_policy {
            let networks = networks_of(pod.labels.keys().map(String::as_str));
            defaults.extend(networks.map(|it| DefaultRule::Network { network: it.into(), project: project.into() }));
        }
        all.extend(defaults.into_iter().map(|rule| (true, self.compile_default(rule, cluster, changes))));
        all
    }

    fn compile_default(
        &mut self,
        rule: DefaultRule,
        cluster: &ClusterNetworkState,
        changes: &mut DataPathChanges,
    ) -> Arc<Compiled> {
        if let Some(compiled) = self.defaults.get(&rule).and_then(Weak::upgrade) {
            return compiled;
        }

        let mut queries = Vec::new();
        let allowed = rule.allowed(&self.layout, &mut |query: &PeerQuery| {
            queries.push(query.clone());
            self.peers.acquire(query, cluster, changes)
        });
        let rules = Arc::new(PolicyRules::new("compose".into(), true, allowed));
        let compiled = Arc::new(Compiled { rules, queries });

        self.defaults.retain(|_, other| other.strong_count() > 0);
        self.defaults.insert(rule, Arc::downgrade(&compiled));
        compiled
    }

    fn compile_boundary(
        &mut self,
        key: (PreviewScope, BoundaryPart),
        cluster: &ClusterNetworkState,
        changes: &mut DataPathChanges,
    ) -> Arc<Compiled> {
        if let Some(compiled) = self.previews.get(&key).and_then(Weak::upgrade) {
            return compiled;
        }

        let (scope, part) = &key;
        let name = scope.policy();
        let fits = self.costs.iter().all(|costs| !costs.excess().contains_key(name.as_str()));
        let policy = cluster.policies.get(&name).and_then(|policy| policy.spec.as_ref()).filter(|_| fits);

        let mut queries = Vec::new();
        let rules = scope.rules(*part, policy, &self.layout, &mut |query: &PeerQuery| {
            queries.push(query.clone());
            self.peers.acquire(query, cluster, changes)
        });
        let compiled = Arc::new(Compiled { rules: Arc::new(rules), queries });

        self.previews.retain(|_, other| other.strong_count() > 0);
        self.previews.insert(key, Arc::downgrade(&compiled));
        compiled
    }

    fn isolate(
        &mut self,
        address: IpAddr,
        listed: &BTreeSet<Arc<PolicyPod>>,
        cluster: &ClusterNetworkState,
        changes: &mut DataPathChanges,
    ) {
        let mut pods: Vec<Arc<PolicyPod>> =
            listed.iter().filter(|pod| pod.addresses.contains(&address)).cloned().collect();
        // The cluster has the newer labels of a pod, but may still list the one that had its address before.
        let attached = self.attached.get(&address).cloned();
        if let Some(attached) = &attached {
            pods.retain(|pod| (&pod.namespace, &pod.name) == (&attached.namespace, &attached.name));
        }
        let unlisted = attached.filter(|_| pods.is_empty());
        pods.extend(unlisted.clone());

        let previous = self.unlisted.remove(&address);
        if let Some(pod) = unlisted {
            // A new number of a named port would change the rules of other pods, so that waits for the list.
            let pod = Arc::new(PolicyPod { ports: Vec::new(), ..PolicyPod::clone(&pod) });
            self.peers.count(&pod, true, cluster, changes);
            self.unlisted.insert(address, pod);
        }
        if let Some(pod) = previous {
            self.peers.count(&pod, false, cluster, changes);
        }

        let (mut isolation, mut used) = (PodIsolation::default(), Vec::new());
        for (is_ingress, compiled) in pods.iter().flat_map(|pod| self.policies_of(pod, cluster, changes)) {
            let direction = if is_ingress { &mut isolation.ingress } else { &mut isolation.egress };
            direction.get_or_insert_default().insert(compiled.rules.clone());
            used.push(compiled);
        }
        if !pods.is_empty()
            && let Some(boundary) = &self.boundary
        {
            isolation.egress.get_or_insert_with(|| [Arc::new(boundary.default_rules())].into());
        }
        if let Some((pod, parent)) = pods.iter().find_map(|pod| Some((pod, cluster.preview_parent(pod)?))) {
            let slices = cluster.slices.values().filter(|slice| rules::has_api_servers(slice));
            let servers = slices.flat_map(|slice| slice.endpoints.keys()).map(|address| (*address).into()).collect();
            let scope = PreviewScope { namespace: pod.namespace.clone(), parent: parent.to_owned(), servers };
            let parts = [BoundaryPart::Ingress, BoundaryPart::Egress, BoundaryPart::Outside]
                .map(|part| self.compile_boundary((scope.clone(), part), cluster, changes));
            let [ingress, egress, outside] = parts.each_ref().map(|compiled| compiled.rules.clone());
            isolation.boundary = Some(PodBoundary { ingress, egress, outside });
            used.extend(parts);
        }
        let isolation = Some(isolation).filter(|isolation| *isolation != PodIsolation::default());
        let (old, old_used) = match isolation.clone() {
            Some(isolation) => self.isolated.insert(address, (isolation, used)).unzip(),
            None => self.isolated.remove(&address).unzip(),
        };
        let unused = old_used.into_iter().flatten().filter_map(Arc::into_inner);
        unused.flat_map(|compiled| compiled.queries).for_each(|query| self.peers.release(&query, changes));
        if old != isolation {
            changes.isolated.insert(address, isolation);
        }
    }
}
