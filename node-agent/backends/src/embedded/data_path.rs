//! Derives the changes of a node's data path from the changes of the cluster. The cost is that of the change.

#[cfg(test)]
mod guard_tests;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use copepod_api::network_limits::{SERVICE_ENTRIES, service_cost};
use copepod_interfaces::{
    ClusterNetworkState, EndpointSliceData, InvolvedObjectRef, ObjectWarning, PolicyPod, changed,
};
use copepod_network::{DataPathChanges, DataPathPart, NetworkLayout, Service};
use copepod_routes::GatewayState;
use k8s_openapi::api::core::v1;

use super::{
    announcements::announced,
    frontends::{Frontends, Machines},
    gateway_state::GatewayCompiler,
    ipv6_node_ports,
    namespace_costs::NamespaceCosts,
    network_policies::PolicyCompiler,
    proxy_health::ServiceHealthCheck,
    services::{convert_service, health_check, restrict},
};

pub struct DataPathCompiler {
    node: String,
    layout: NetworkLayout,
    /// The port of the kubelet API.
    api_port: Option<u16>,
    /// The state that everything below follows from.
    cluster: ClusterNetworkState,
    /// The keys of slices, by the key of their service.
    slices: BTreeSet<(String, String)>,
    services: BTreeMap<Arc<str>, Arc<Service>>,
    health_checks: BTreeMap<Arc<str>, (u16, ServiceHealthCheck)>,
    announced: BTreeMap<Arc<str>, BTreeSet<IpAddr>>,
    costs: NamespaceCosts,
    frontends: Frontends,
    policies: PolicyCompiler,
    gateway: GatewayCompiler,
}

impl DataPathCompiler {
    pub fn new(node: String, layout: NetworkLayout, api_port: Option<u16>) -> DataPathCompiler {
        let (cluster, slices, services, health_checks, announced, gateway) = Default::default();
        let (policies, costs) = (PolicyCompiler::new(node.clone()), NamespaceCosts::new(SERVICE_ENTRIES));
        let mut frontends = Frontends::default();
        frontends.set_machines(Machines::of(&cluster, api_port));
        DataPathCompiler {
            node,
            layout,
            api_port,
            cluster,
            slices,
            services,
            health_checks,
            announced,
            costs,
            frontends,
            policies,
            gateway,
        }
    }

    /// The same state, made from scratch, and all of it as one change.
    pub fn rebuilt(&self) -> (DataPathCompiler, DataPathChanges) {
        let mut fresh = DataPathCompiler::new(self.node.clone(), self.layout.clone(), self.api_port);
        fresh.policies = self.policies.fresh();
        let whole = fresh.update(&self.cluster);
        (fresh, whole)
    }

    /// Whether both have the same for the gateway, for health checks and to announce.
    pub fn agrees_with(&self, other: &DataPathCompiler) -> bool {
        (self.gateway(), &self.health_checks, &self.announced)
            == (other.gateway(), &other.health_checks, &other.announced)
    }

    /// Follows a pod that was attached here, or detached.
    pub fn set_attached(&mut self, address: Ipv4Addr, pod: Option<PolicyPod>) -> DataPathChanges {
        let mut changes = DataPathChanges::default();
        let addresses = self.layout.pod_addresses(address);
        for address in &addresses {
            self.policies
                .set_attached(*address, pod.clone().map(|pod| PolicyPod { addresses: addresses.clone(), ..pod }));
        }
        self.policies.update(&self.cluster, &self.cluster, &mut changes);
        changes
    }

    pub fn update(&mut self, now: &ClusterNetworkState) -> DataPathChanges {
        let before = std::mem::replace(&mut self.cluster, now.clone());
        let mut due: BTreeSet<Arc<str>> =
            changed(&before.services, &now.services).map(|(key, ..)| key.into()).collect();
        if before.zone != now.zone {
            due.extend(now.services.keys().map(|key| key.as_str().into()));
        }
        for (key, old, new) in changed(&before.slices, &now.slices) {
            let [old, new] =
                [old, new].map(|slice| slice.map(|slice| format!("{}/{}", slice.namespace, slice.service)));
            if old != new {
                old.iter().for_each(|service| drop(self.slices.take(&(service.clone(), key.to_owned()))));
                self.slices.extend(new.iter().map(|service| (service.clone(), key.to_owned())));
            }
            due.extend(old.into_iter().chain(new).map(Arc::from));
        }
        if Machines::may_differ(&before, now) {
            self.frontends.set_machines(Machines::of(now, self.api_port));
            due.extend(self.announced.keys().cloned());
        }
        for key in &due {
            let n_endpoints = self.slices_of(key, now).iter().map(|slice| slice.endpoints.len()).sum();
            self.costs.set(key, now.services.get(&**key).map_or(0, |service| service_cost(service, n_endpoints)));
        }
        due.extend(self.costs.settle());
        for key in &due {
            self.frontends.set_service(key, self.within_limits(key, now));
        }
        due.extend(self.frontends.settle());
        let mut changes = DataPathChanges::default();
        due.into_iter().for_each(|key| self.update_service(key, now, &mut changes));
        self.policies.update(&before, now, &mut changes);
        self.gateway.update((&before, now), changes.services.keys().map(|key| &**key), &self.services);
        self.gateway.follow(&self.frontends);
        let is_serving = |state: &GatewayState| state.ports.contains_key(":80") && !state.hosts.is_empty();
        self.frontends.set_has_ingresses(self.gateway().is_some_and(is_serving));
        self.frontends.settle().into_iter().for_each(|key| self.update_service(key, now, &mut changes));
        changes
    }

    fn slices_of<'a>(&self, key: &str, cluster: &'a ClusterNetworkState) -> Vec<&'a EndpointSliceData> {
        let own = self.slices.range((key.to_owned(), String::new())..).take_while(|(service, _)| service == key);
        own.filter_map(|(_, key)| Some(&**cluster.slices.get(key)?)).collect()
    }

    fn within_limits<'a>(&self, key: &str, cluster: &'a ClusterNetworkState) -> Option<&'a v1::Service> {
        cluster.services.get(key).filter(|_| !self.costs.excess().contains_key(key)).map(|service| &**service)
    }

    fn update_service(&mut self, key: Arc<str>, cluster: &ClusterNetworkState, changes: &mut DataPathChanges) {
        let (object, slices) = (self.within_limits(&key, cluster), self.slices_of(&key, cluster));
        let machines = &self.frontends.machines;
        let check = object.and_then(|object| health_check(object, &slices));
        put(&mut self.health_checks, &key, check.filter(|(port, _)| !machines.reserves("TCP", *port)));
        let is_inside = |address| self.layout.has(address) || machines.addresses.contains(&address);
        let addresses = object.map(|object| announced(object, &self.node, is_inside));
        put(&mut self.announced, &key, addresses.filter(|addresses| !addresses.is_empty()));
        let service = object.and_then(|object| convert_service(object, &slices, cluster.zone.as_deref()));
        let service = service.map(|mut service| {
            restrict(&mut service, self.frontends.restrictions().get(&key), &self.layout);
            Arc::new(service)
        });
        if self.services.get(&key) != service.as_ref() {
            put(&mut self.services, &key, service.clone());
            changes.services.insert(key, service);
        }
    }

    pub fn reserves(&self, protocol: &str, port: u16) -> bool {
        self.frontends.machines.reserves(protocol, port)
    }

    /// Why a new pod of this namespace cannot have a host port.
    pub fn host_port_owner(&self, namespace: &str, protocol: &str, port: u16) -> Option<String> {
        self.frontends.host_port_owner(namespace, (copepod_api::port_claims::protocol(Some(protocol)), port))
    }

    /// What is left out and why, with the parts that the kernel has `rejected`.
    pub fn warnings(&self, rejected: &[(DataPathPart, String)]) -> Vec<ObjectWarning> {
        let of_service = |key: &str, reason, message| {
            Some(ObjectWarning { object: InvolvedObjectRef::of(&**self.cluster.services.get(key)?), reason, message })
        };
        let unserved = |key: &str, reason, why| of_service(key, reason, format!("the Service gets no traffic: {why}"));
        let closed = |key: &str, reason, why: String| {
            let message = format!("the NetworkPolicy isolates its pods and allows no traffic: {why}");
            Some(ObjectWarning { object: InvolvedObjectRef::of(&**self.cluster.policies.get(key)?), reason, message })
        };
        let services = self.costs.excess().iter().map(|(key, why)| unserved(key, "LimitExceeded", format!("it {why}")));
        let policies = self.policies.excess().map(|(key, why)| closed(key, "LimitExceeded", format!("it {why}")));
        let restricted = self.frontends.restrictions().iter();
        let restricted = restricted.map(|(key, own)| of_service(key, "PortConflict", own.warning.clone()?));
        let rejected = rejected.iter().map(|(part, error)| {
            let why = format!("the kernel of node {} rejected its rules: {error}", self.node);
            match part {
                DataPathPart::Service(key) => unserved(key, "RulesRejected", why),
                DataPathPart::Policy(rules) => closed(&rules.policy, "RulesRejected", why),
            }
        });
        services.chain(policies).chain(restricted).chain(rejected).flatten().collect()
    }

    /// `None` until a server has said what there is to serve.
    pub fn gateway(&self) -> Option<&GatewayState> {
        self.gateway.state()
    }

    /// The same, with the node ports that the gateway serves over IPv6.
    pub fn gateway_with_node_ports(&self) -> Option<GatewayState> {
        let mut state = self.gateway()?.clone();
        let has_policies = |namespace: &str| {
            let prefix = format!("{namespace}/");
            self.cluster.policies.get_next(&prefix).is_some_and(|(key, _)| key.starts_with(&prefix))
        };
        self.services
            .values()
            .for_each(|service| ipv6_node_ports::add(&mut state, service, &self.layout, has_policies));
        Some(state)
    }

    pub fn health_checks(&self) -> BTreeMap<u16, ServiceHealthCheck> {
        self.health_checks.values().cloned().collect()
    }

    /// The addresses of services that the leader has this node announce.
    pub fn announced(&self) -> BTreeSet<IpAddr> {
        self.announced.values().flatten().copied().collect()
    }
}

fn put<T>(map: &mut BTreeMap<Arc<str>, T>, key: &Arc<str>, value: Option<T>) {
    match value {
        Some(value) => drop(map.insert(key.clone(), value)),
        None => drop(map.remove(key)),
    }
}
