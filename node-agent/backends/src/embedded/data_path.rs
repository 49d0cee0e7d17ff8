//! Derives the changes of a node's data path from the changes of the cluster. The cost is that of the change.

#[cfg(test)]
mod guard_tests;
#[cfg(test)]
mod tests;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use copepod_api::{
    CollectMap,
    compose::port_scopes::{PortScope, PortScopes},
    network_limits::{SERVICE_ENTRIES, service_cost},
    port_claims::{PortSet, ProtocolPort, format_ports},
};
use copepod_base::addresses;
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
    machine_ports::{
        MachineListener, loopback,
        requests::{ServicePortRequest, ServicePortRequests, with_offer},
    },
    namespace_costs::NamespaceCosts,
    network_policies::PolicyCompiler,
    port_scopes,
    proxy_health::ServiceHealthCheck,
    services::{convert_service, health_check, restrict, serve_behind_nat},
};

pub struct DataPathCompiler {
    node: String,
    layout: NetworkLayout,
    /// The port of the kubelet API.
    api_port: Option<u16>,
    /// The public address of a node behind 1:1 NAT.
    external_address: Option<IpAddr>,
    /// The state that everything below follows from.
    cluster: ClusterNetworkState,
    /// `update` has been called. Until then, the kernel keeps the rules of the previous agent.
    has_cluster: bool,
    /// The keys of slices, by the key of their service.
    slices: BTreeSet<(String, String)>,
    services: BTreeMap<Arc<str>, Arc<Service>>,
    health_checks: BTreeMap<Arc<str>, (u16, ServiceHealthCheck)>,
    announced: BTreeMap<Arc<str>, BTreeSet<IpAddr>>,
    own_addresses: BTreeSet<IpAddr>,
    /// The private addresses of the machine, such as those of VPNs, which the cluster does not know.
    private_addresses: BTreeSet<IpAddr>,
    /// The ports that programs of the machine use at those.
    taken_at_private_addresses: BTreeSet<(IpAddr, ProtocolPort)>,
    port_requests: ServicePortRequests,
    /// `port_requests` have changed since `take_request_change`.
    has_new_requests: bool,
    /// The ports of Services that programs of the machine keep.
    yielded: BTreeMap<Arc<str>, PortSet>,
    /// The ports that programs of the machine use at 127.0.0.1.
    taken_on_loopback: PortSet,
    costs: NamespaceCosts,
    frontends: Frontends,
    policies: PolicyCompiler,
    gateway: GatewayCompiler,
}

impl DataPathCompiler {
    pub fn new(node: String, layout: NetworkLayout, api_port: Option<u16>) -> DataPathCompiler {
        let (cluster, slices, services, health_checks, announced, gateway) = Default::default();
        let policies = PolicyCompiler::new(node.clone(), layout.clone());
        let costs = NamespaceCosts::new(SERVICE_ENTRIES);
        let mut frontends = Frontends::default();
        frontends.set_machines(Machines::of(&cluster, api_port));
        DataPathCompiler {
            node,
            layout,
            api_port,
            external_address: None,
            cluster,
            has_cluster: false,
            slices,
            services,
            health_checks,
            announced,
            own_addresses: BTreeSet::new(),
            private_addresses: BTreeSet::new(),
            taken_at_private_addresses: BTreeSet::new(),
            port_requests: BTreeMap::new(),
            has_new_requests: true,
            yielded: BTreeMap::new(),
            taken_on_loopback: PortSet::new(),
            costs,
            frontends,
            policies,
            gateway,
        }
    }

    pub fn with_external_address(self, external_address: Option<IpAddr>) -> DataPathCompiler {
        DataPathCompiler { external_address, ..self }
    }

    /// The same state, made from scratch, and all of it as one change.
    pub fn rebuilt(&self) -> (DataPathCompiler, DataPathChanges) {
        let mut fresh = DataPathCompiler::new(self.node.clone(), self.layout.clone(), self.api_port);
        fresh.external_address = self.external_address;
        fresh.policies = self.policies.fresh();
        fresh.private_addresses.clone_from(&self.private_addresses);
        fresh.taken_at_private_addresses.clone_from(&self.taken_at_private_addresses);
        fresh.yielded.clone_from(&self.yielded);
        fresh.taken_on_loopback.clone_from(&self.taken_on_loopback);
        let whole = fresh.update(&self.cluster);
        (fresh, whole)
    }

    /// Whether both have the same for the gateway, for health checks and to announce.
    pub fn agrees_with(&self, other: &DataPathCompiler) -> bool {
        (self.gateway(), &self.health_checks, &self.announced)
            == (other.gateway(), &other.health_checks, &other.announced)
    }

    /// Follows a pod that was attached here, or detached.
    pub fn set_attached(&mut self, addresses: &[IpAddr], pod: Option<PolicyPod>) -> DataPathChanges {
        let mut changes = DataPathChanges::default();
        for address in addresses {
            self.policies
                .set_attached(*address, pod.clone().map(|pod| PolicyPod { addresses: addresses.to_vec(), ..pod }));
        }
        if self.has_cluster {
            self.policies.update(&self.cluster, &self.cluster, &mut changes);
        }
        changes
    }

    pub fn update(&mut self, now: &ClusterNetworkState) -> DataPathChanges {
        self.has_cluster = true;
        let before = std::mem::replace(&mut self.cluster, now.clone());
        let mut due: BTreeSet<Arc<str>> =
            changed(&before.services, &now.services).map(|(key, ..)| key.into()).collect();
        if before.zone != now.zone {
            due.extend(now.services.keys().map(|key| key.as_str().into()));
        }
        for (name, old, new) in changed(&before.namespaces, &now.namespaces) {
            if loopback::limit_in(old) != loopback::limit_in(new) {
                let prefix: Arc<str> = format!("{name}/").into();
                let keys = self.services.range(prefix.clone()..).map(|(key, _)| key);
                due.extend(keys.take_while(|key| key.starts_with(&*prefix)).cloned());
            }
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
            if std::mem::replace(&mut self.own_addresses, now.peers.own_addresses()) != self.own_addresses {
                due.extend(now.services.keys().map(|key| key.as_str().into()));
            }
        }
        for key in &due {
            let n_endpoints = self.slices_of(key, now).iter().map(|slice| slice.endpoints.len()).sum();
            self.costs.set(key, now.services.get(&**key).map_or(0, |service| service_cost(service, n_endpoints)));
        }
        due.extend(self.costs.settle());
        for key in &due {
            self.frontends.set_service(key, self.within_limits(key, now).as_deref());
        }
        due.extend(self.frontends.settle());
        let mut changes = DataPathChanges::default();
        due.iter().for_each(|key| self.update_service(key.clone(), now, &mut changes));
        self.policies.update(&before, now, &mut changes);
        self.gateway.update((&before, now), due.iter().map(|key| &**key), &self.services, &self.slices);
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

    fn within_limits<'a>(&self, key: &str, cluster: &'a ClusterNetworkState) -> Option<Cow<'a, v1::Service>> {
        let service = cluster.services.get(key).filter(|_| !self.costs.excess().contains_key(key))?;
        Some(with_offer(service, &self.node, self.own_addresses.iter().chain(&self.external_address)))
    }

    fn update_service(&mut self, key: Arc<str>, cluster: &ClusterNetworkState, changes: &mut DataPathChanges) {
        let (object, slices) = (self.within_limits(&key, cluster), self.slices_of(&key, cluster));
        let object = object.as_deref();
        let machines = &self.frontends.machines;
        let check = object.and_then(|object| health_check(object, &slices));
        put(&mut self.health_checks, &key, check.filter(|(port, _)| !machines.reserves("TCP", *port)));
        let is_inside = |address| self.layout.has(address) || machines.addresses.contains(&address);
        let addresses = object.map(|object| announced(object, &self.node, is_inside));
        put(&mut self.announced, &key, addresses.filter(|addresses| !addresses.is_empty()));
        let service = object.and_then(|object| convert_service(object, &slices, cluster.zone.as_deref()));
        let mut request = None;
        let service = service.zip(object).map(|(mut service, object)| {
            restrict(&mut service, self.frontends.restrictions().get(&key), &self.layout);
            let mut own = self.own_addresses.clone();
            if let Some(public) = self.external_address {
                // NAT delivers to the interface of the default route, which need not have the node's address.
                let private = || addresses::outbound().or(cluster.peers.own.map(|(_, address)| address.into()));
                let n_listed = service.outer.len();
                serve_behind_nat(&mut service, public, private);
                own.extend(service.outer[n_listed..].iter().map(|added| added.address));
            }
            request = ServicePortRequest::of(object, &service, &self.node, &own);
            if let Some((request, yielded)) = request.as_ref().zip(self.yielded.get(&key)) {
                request.withhold(&mut service, yielded);
            }

            let is_listed = service.outer.iter().any(|outer| own.contains(&outer.address));
            let ports = self.ports_at_private_addresses(object, is_listed);
            if !ports.is_empty() {
                port_scopes::serve_at(&mut service, &self.private_addresses, &ports, &self.taken_at_private_addresses);
                request.get_or_insert_default().at_private_addresses = ports;
            }

            let on_loopback = self.loopback_ports(object, cluster);
            if !on_loopback.is_empty() {
                loopback::serve(&mut service, &(&on_loopback - &self.taken_on_loopback));
                request.get_or_insert_default().loopback = on_loopback;
            }
            Arc::new(service)
        });
        self.has_new_requests |= self.port_requests.get(&key) != request.as_ref();
        put(&mut self.port_requests, &key, request);
        if self.services.get(&key) != service.as_ref() {
            put(&mut self.services, &key, service.clone());
            changes.services.insert(key, service);
        }
    }

    /// Returns the ports that a Service gets at 127.0.0.1 unless a program uses them.
    fn loopback_ports(&self, service: &v1::Service, cluster: &ClusterNetworkState) -> PortSet {
        let namespace = service.metadata.namespace.as_ref().and_then(|name| cluster.namespaces.get(name));
        let limit = loopback::limit_in(namespace.map(|namespace| &**namespace));

        let mut ports = loopback::wanted_ports(service);
        ports.retain(|port| limit.as_ref().is_none_or(|limit| limit.contains(port)));
        ports.retain(|(protocol, number)| !self.reserves(protocol, *number));
        ports
    }

    /// Returns the ports that a Service gets at the private addresses of the machine: the private ones on every node, and
    /// the public ones on a node whose address `is_listed`. Ports without a scope stay at the listed addresses.
    fn ports_at_private_addresses(&self, service: &v1::Service, is_listed: bool) -> PortSet {
        let scopes = PortScopes::of(service);
        let mut ports = loopback::wanted_ports(service);
        ports.retain(|port| scopes.declared(*port).is_some_and(|scope| is_listed || scope == PortScope::Private));
        ports.retain(|(protocol, number)| !self.reserves(protocol, *number));
        ports
    }

    /// Sets the private addresses of the machine, and adds what follows to `changes`.
    pub fn set_private_addresses(&mut self, addresses: &BTreeSet<IpAddr>, changes: &mut DataPathChanges) {
        if self.private_addresses != *addresses {
            self.private_addresses.clone_from(addresses);
            self.update_private_addresses(changes);
        }
    }

    /// Leaves each of these programs its port at the private addresses where it answers, even if a Service came first.
    pub fn set_private_listeners(&mut self, listeners: &[MachineListener], changes: &mut DataPathChanges) {
        let mut taken = BTreeSet::new();
        for address in &self.private_addresses {
            taken.extend(listeners.iter().filter(|it| it.answers_at(*address)).map(|it| (*address, it.port)));
        }
        if self.taken_at_private_addresses != taken {
            self.taken_at_private_addresses = taken;
            self.update_private_addresses(changes);
        }
    }

    fn update_private_addresses(&mut self, changes: &mut DataPathChanges) {
        let affected = self.port_requests.iter().filter(|(_, request)| !request.at_private_addresses.is_empty());
        let due: Vec<Arc<str>> = affected.map(|(key, _)| key.clone()).collect();
        let cluster = self.cluster.clone();
        for key in due {
            self.update_service(key, &cluster, changes);
        }
    }

    /// The state of the last `update`.
    pub fn cluster(&self) -> &ClusterNetworkState {
        &self.cluster
    }

    /// The ports of this machine that Services ask for.
    pub fn port_requests(&self) -> &ServicePortRequests {
        &self.port_requests
    }

    /// Whether those have changed since the last call.
    pub fn take_request_change(&mut self) -> bool {
        std::mem::take(&mut self.has_new_requests)
    }

    /// Sets the ports of Services that programs of the machine keep, and adds what follows to `changes`.
    pub fn set_yielded(&mut self, yielded: BTreeMap<Arc<str>, PortSet>, changes: &mut DataPathChanges) {
        let before = std::mem::replace(&mut self.yielded, yielded);
        let keys = before.keys().chain(self.yielded.keys());
        let due: BTreeSet<Arc<str>> = keys.filter(|key| before.get(*key) != self.yielded.get(*key)).cloned().collect();
        let cluster = self.cluster.clone();
        due.into_iter().for_each(|key| self.update_service(key, &cluster, changes));
    }

    /// Sets the ports that programs of the machine use at 127.0.0.1, and adds what follows to `changes`.
    pub fn set_taken_on_loopback(&mut self, taken: PortSet, changes: &mut DataPathChanges) {
        let differing = &taken ^ &self.taken_on_loopback;
        self.taken_on_loopback = taken;

        let affected = self.port_requests.iter().filter(|(_, request)| !request.loopback.is_disjoint(&differing));
        let due: Vec<Arc<str>> = affected.map(|(key, _)| key.clone()).collect();
        let cluster = self.cluster.clone();
        for key in due {
            self.update_service(key, &cluster, changes);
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
        let on_loopback = self.port_requests.iter().map(|(key, request)| {
            let taken = &request.loopback & &self.taken_on_loopback;
            if taken.is_empty() {
                return None;
            }

            let message = format!(
                "a program on node {} uses port {} at 127.0.0.1, so the Service does not answer there",
                self.node,
                format_ports(&taken)
            );
            of_service(key, "LoopbackPortInUse", message)
        });
        services.chain(policies).chain(restricted).chain(rejected).chain(on_loopback).flatten().collect()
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
        self.health_checks.values().cloned().collect_map()
    }

    /// The addresses of services that the leader has this node announce.
    pub fn announced(&self) -> BTreeSet<IpAddr> {
        // The addresses of a rehearsal's Services are production's.
        if self.cluster.is_rehearsal() {
            return BTreeSet::new();
        }
        self.announced.values().flatten().copied().collect()
    }
}

fn put<T>(map: &mut BTreeMap<Arc<str>, T>, key: &Arc<str>, value: Option<T>) {
    match value {
        Some(value) => drop(map.insert(key.clone(), value)),
        None => drop(map.remove(key)),
    }
}
