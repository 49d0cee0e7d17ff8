//! The ports of this machine that Services and the gateway ask for, and how they do without some.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use copepod_api::port_claims::{ClaimScope, NodeOffer, PORTS_HELD, PortClaim, PortSet, ProtocolPort};
use copepod_network::{Protocol, Service, ServicePort, Withheld};
use copepod_routes::GatewayState;
use k8s_openapi::api::core::v1;

/// By `NAMESPACE/NAME`.
pub type ServicePortRequests = BTreeMap<Arc<str>, ServicePortRequest>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePortRequest {
    /// The addresses of this node among its external ones, and the ports that it wants there.
    pub addresses: BTreeSet<IpAddr>,
    pub ports: PortSet,
    pub node_ports: PortSet,
    /// The ports that it wants at 127.0.0.1.
    pub loopback: PortSet,
    /// The ports that it wants at the other private addresses of the machine.
    pub at_private_addresses: PortSet,
    /// The ports that this node is asked to confirm.
    pub offered: PortSet,
}

pub fn named(protocol: Protocol, number: u16) -> ProtocolPort {
    match protocol {
        Protocol::Tcp => ("TCP", number),
        Protocol::Udp => ("UDP", number),
        Protocol::Sctp => ("SCTP", number),
    }
}

/// The ports of a Service that this node is asked to forward at its addresses.
fn offered_ports(service: &v1::Service, node: &str) -> Option<PortSet> {
    NodeOffer::of(service).filter(|offer| offer.nodes.iter().any(|name| name == node))?;
    PortClaim::of(service, PORTS_HELD).filter(|held| held.scope == ClaimScope::Nodes).map(|held| held.ports)
}

/// A Service that is offered to this node is served at its addresses before its status lists them, and after they have
/// been withdrawn.
pub fn with_offer<'a, 'b>(
    service: &'a v1::Service,
    node: &str,
    own: impl Iterator<Item = &'b IpAddr>,
) -> Cow<'a, v1::Service> {
    if offered_ports(service, node).is_none() {
        return Cow::Borrowed(service);
    }
    let mut service = service.clone();
    let balancer = service.status.get_or_insert_default().load_balancer.get_or_insert_default();
    let listed = balancer.ingress.get_or_insert_default();
    for ip in own.map(|address| Some(address.to_string())) {
        if listed.iter().all(|entry| entry.ip != ip) {
            listed.push(v1::LoadBalancerIngress { ip, ..Default::default() });
        }
    }
    Cow::Owned(service)
}

impl ServicePortRequest {
    /// `None` for a Service that wants nothing of this machine. `own` are the addresses of this node.
    pub fn of(object: &v1::Service, service: &Service, node: &str, own: &BTreeSet<IpAddr>) -> Option<Self> {
        let offered = offered_ports(object, node).unwrap_or_default();
        let mut request = ServicePortRequest { offered, ..ServicePortRequest::default() };
        let external = service.outer.iter().map(|outer| outer.address);
        let has_family = |address: &IpAddr| service.addresses().any(|it| it.is_ipv4() == address.is_ipv4());
        request.addresses = external.filter(|address| own.contains(address) && has_family(address)).collect();
        // A pod with `hostNetwork` may be the very program that listens.
        let is_its_own = |port: &ServicePort, number: u16| {
            port.endpoints.iter().any(|endpoint| endpoint.port == number && own.contains(&endpoint.address))
        };
        for port in service.ports.iter().filter(|_| !service.has_other_proxy) {
            let is_free = |address: &IpAddr| !service.withheld.contains_key(&(*address, port.protocol, port.port));
            if request.addresses.iter().any(is_free) && !is_its_own(port, port.port) {
                request.ports.insert(named(port.protocol, port.port));
            }
            let node_port = port.node_port.filter(|number| !is_its_own(port, *number));
            request.node_ports.extend(node_port.map(|number| named(port.protocol, number)));
        }
        (request != ServicePortRequest::default()).then_some(request)
    }

    /// Takes the ports that programs of the machine keep away from the Service.
    pub fn withhold(&self, service: &mut Service, yielded: &PortSet) {
        for port in &mut service.ports {
            if yielded.contains(&named(port.protocol, port.port)) {
                let at = |address: &IpAddr| ((*address, port.protocol, port.port), Withheld::Always);
                service.withheld.extend(self.addresses.iter().map(at));
            }
            port.node_port = port.node_port.filter(|number| !yielded.contains(&named(port.protocol, *number)));
        }
    }
}

fn tcp_port(key: &str) -> Option<ProtocolPort> {
    Some(("TCP", key.rsplit_once(':')?.1.parse().ok()?))
}

pub fn gateway_ports(state: &GatewayState) -> PortSet {
    let datagrams = state.datagrams.keys().map(|number| ("UDP", *number));
    state.ports.keys().filter_map(|key| tcp_port(key)).chain(datagrams).collect()
}

/// Takes the ports that programs of the machine keep away from the gateway.
pub fn withhold_from_gateway(state: &mut GatewayState, yielded: &PortSet) {
    let is_yielded = |key: &&String| tcp_port(key).is_some_and(|port| yielded.contains(&port));
    for key in state.ports.keys().filter(is_yielded).cloned().collect::<Vec<_>>() {
        state.ports.remove(&key);
    }
    for (_, number) in yielded.iter().filter(|(protocol, _)| *protocol == "UDP") {
        state.datagrams.remove(number);
    }
}
