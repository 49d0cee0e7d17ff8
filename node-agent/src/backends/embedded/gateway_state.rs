//! What the node's gateway serves: what servers have said of routes, with the pods and certificates that this node knows.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use copepod_network::{Protocol, Service, ServicePort};
use copepod_routes::{Backend, BackendTarget, GatewayState, RouteEntry};

use crate::backends::interfaces::ClusterNetworkState;

/// `services` are those of the cluster with their endpoints. `None` until a server has said what there is.
pub fn gateway_state(cluster: &ClusterNetworkState, services: &[Service]) -> Option<GatewayState> {
    let routes = cluster.routes.as_ref()?;
    let mut state = GatewayState::default();
    if routes.is_empty() {
        return Some(state);
    }
    let services: BTreeMap<(&str, &str), &Service> =
        services.iter().map(|service| ((service.namespace.as_str(), service.name.as_str()), service)).collect();
    for (key, entry) in routes.iter() {
        let key = key.split_once(' ').map_or("", |(_, key)| key).to_owned();
        match &**entry {
            RouteEntry::Address(gateway) => {
                if let Ok(address) = key.parse() {
                    state.addresses.insert(address, gateway.clone());
                }
            }
            RouteEntry::Port(port) => drop(state.ports.insert(key, port.clone())),
            RouteEntry::Host(host) => drop(state.hosts.insert(key, host.clone())),
            RouteEntry::Stream(stream) => drop(state.streams.insert(key, stream.clone())),
            RouteEntry::Datagrams(listener) => {
                if let Ok(port) = key.parse() {
                    state.datagrams.insert(port, listener.clone());
                }
            }
            RouteEntry::Challenge(answer) => drop(state.challenges.insert(key, answer.clone())),
            RouteEntry::Backend(target) => {
                let service = services.get(&(target.namespace.as_str(), target.service.as_str()));
                let backend = Backend {
                    endpoints: service.map(|service| endpoints(service, target)).unwrap_or_default(),
                    is_autoscaled: target.is_autoscaled,
                    protocol: target.protocol,
                    tls: target.tls.clone(),
                };
                state.backends.insert(key, Arc::new(backend));
            }
        }
    }
    state.certificates = (*cluster.certificates).clone();
    Some(state)
}

/// Pods that take requests; if there are none, those that are about to end and still do.
fn endpoints(service: &Service, target: &BackendTarget) -> Vec<SocketAddr> {
    let protocol = if target.is_udp { Protocol::Udp } else { Protocol::Tcp };
    let is_meant = |port: &&ServicePort| port.port == target.port && port.protocol == protocol;
    let Some(port) = service.ports.iter().find(is_meant) else { return Vec::new() };
    let ready = port.endpoints.iter().filter(|endpoint| endpoint.is_ready);
    // Where a request gets a new pod, it waits for that.
    let ending = port.endpoints.iter().filter(|endpoint| endpoint.is_terminating && !target.is_autoscaled);
    let chosen = if ready.clone().next().is_some() { ready.collect::<Vec<_>>() } else { ending.collect() };
    let mut addresses: Vec<SocketAddr> =
        chosen.iter().map(|endpoint| SocketAddr::from((endpoint.address, endpoint.port))).collect();
    addresses.sort();
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use copepod_network::ServiceEndpoint;
    use copepod_routes::{TlsCertificate, VirtualHost};

    use super::*;

    fn service(ready: &[u8], ending: &[u8]) -> Service {
        let endpoint = |last: &u8, is_ready| ServiceEndpoint {
            address: Ipv4Addr::new(10, 244, 0, *last),
            port: 8080,
            is_local: false,
            is_ready,
            is_terminating: !is_ready,
        };
        let ready = ready.iter().map(|last| endpoint(last, true));
        let port = ServicePort {
            port: 80,
            endpoints: ready.chain(ending.iter().map(|last| endpoint(last, false))).collect(),
            ..ServicePort::default()
        };
        Service { namespace: "d".into(), name: "web".into(), ports: vec![port], ..Service::default() }
    }

    #[test]
    fn routes_meet_the_pods_and_certificates_of_the_node() {
        let target =
            BackendTarget { namespace: "d".into(), service: "web".into(), port: 80, ..BackendTarget::default() };
        let entries = [
            ("host ingress a.test", RouteEntry::Host(VirtualHost::default().into())),
            ("backend d/web:80", RouteEntry::Backend(target.into())),
            ("address 192.0.2.7", RouteEntry::Address("d/front".to_owned().into())),
        ];
        let certificate = TlsCertificate { chain: "chain".into(), key: "key".into() };
        let mut cluster = ClusterNetworkState {
            certificates: Arc::new([("d/cert".to_owned(), Arc::new(certificate))].into()),
            ..ClusterNetworkState::default()
        };
        assert_eq!(gateway_state(&cluster, &[]), None, "nobody has said yet that there is nothing");
        cluster.routes = Some(Arc::new(entries.map(|(key, entry)| (key.to_owned(), Arc::new(entry))).into()));
        let endpoints = |services: &[Service]| {
            let state = gateway_state(&cluster, services).unwrap();
            assert!(state.hosts.contains_key("ingress a.test") && state.certificates.contains_key("d/cert"));
            assert_eq!(state.addresses.len(), 1);
            state.backends["d/web:80"].endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(endpoints(&[service(&[2, 1], &[3])]), "10.244.0.1:8080 10.244.0.2:8080");
        assert_eq!(endpoints(&[service(&[], &[3])]), "10.244.0.3:8080");
        assert_eq!(endpoints(&[]), "");
    }
}
