//! Node ports over IPv6 of Services that have only IPv4: the gateway accepts these connections and opens others to the
//! cluster IP.
//!
//! Pods then see the node's address in place of the client's. So a Service is left out if anything depends on that
//! address: NetworkPolicies in its namespace, a local traffic policy, session affinity, or endpoints that are not pods.
//! So is a private port, which would admit strangers as if they were the node.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use copepod_network::{NetworkLayout, Protocol, Service};
use copepod_routes::{Backend, GatewayState, Listener, ListenerProtocol, PortListeners, StreamRoute, WeightedBackend};

/// Adds the node ports of a Service to what the gateway serves. `has_policies` tells that of a namespace.
pub fn add(state: &mut GatewayState, service: &Service, layout: &NetworkLayout, has_policies: impl Fn(&str) -> bool) {
    let needs_client = service.external_traffic_local || service.internal_traffic_local || service.affinity.is_some();
    let is_ipv4_only = service.addresses().all(|address| address.is_ipv4());
    let Some(address) = service.address.filter(|_| is_ipv4_only && !needs_client && !service.has_other_proxy) else {
        return;
    };
    for port in service.ports.iter().filter(|port| !service.private_ports.contains(&(port.protocol, port.port))) {
        let Some(number) = port.node_port else { continue };
        // Without a ready endpoint no rule takes the port over IPv4, and the gateway would accept those connections.
        let is_served = port.endpoints.iter().any(|endpoint| endpoint.is_ready);
        if !is_served || port.endpoints.iter().any(|it| !layout.has(it.address)) || has_policies(&service.namespace) {
            continue;
        }
        let (name, key) = (format!("nodeport/{:?}/{number}", port.protocol), format!(":{number}"));
        match port.protocol {
            Protocol::Tcp if !state.ports.contains_key(&key) => {
                let listener = Listener { name: name.clone(), protocol: ListenerProtocol::Tcp, ..Listener::default() };
                let listeners = BTreeMap::from([(String::new(), vec![listener])]);
                state.ports.insert(key, Arc::new(PortListeners { listeners, ..PortListeners::default() }));
            }
            Protocol::Udp if !state.datagrams.contains_key(&number) => {
                state.datagrams.insert(number, Arc::new(name.clone()));
            }
            _ => continue,
        }
        let backends = vec![WeightedBackend { backend: name.clone(), weight: 1, ..WeightedBackend::default() }];
        let route = format!("service/{}/{}", service.namespace, service.name);
        state.streams.insert(format!("{name} "), Arc::new(StreamRoute { route, backends, is_taken: false }));
        let endpoints = vec![SocketAddr::from((address, port.port))];
        state.backends.insert(name, Arc::new(Backend { endpoints, ..Backend::default() }));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use copepod_network::{ServiceEndpoint, ServicePort};

    use super::*;

    #[test]
    fn a_service_that_depends_on_the_clients_address_is_left_out() {
        let served = |change: fn(&mut Service)| {
            let endpoint = ServiceEndpoint {
                address: [10, 244, 0, 2].into(),
                port: 80,
                is_ready: true,
                is_terminating: false,
                is_local: false,
            };
            let port =
                ServicePort { port: 80, node_port: Some(30080), endpoints: vec![endpoint], ..ServicePort::default() };
            let mut service = Service { address: Some([10, 96, 0, 5].into()), ports: vec![port], ..Service::default() };
            change(&mut service);
            let mut state = GatewayState::default();
            add(&mut state, &service, &NetworkLayout::default(), |namespace| namespace == "isolated");
            (state.ports.len(), state.datagrams.len())
        };
        assert_eq!([served(|_| ()), served(|it| it.ports[0].protocol = Protocol::Udp)], [(1, 0), (0, 1)]);
        let changes: [fn(&mut Service); 6] = [
            |it| it.private_ports = [(Protocol::Tcp, 80)].into(),
            |it| it.namespace = "isolated".into(),
            |it| it.external_traffic_local = true,
            |it| it.affinity = Some(Duration::from_secs(1)),
            |it| it.ports[0].endpoints[0].address = [192, 0, 2, 1].into(),
            |it| it.ports[0].endpoints[0].is_ready = false,
        ];
        assert_eq!(changes.map(served), [(0, 0); 6]);
    }
}
