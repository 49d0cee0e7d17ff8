//! Applies the scopes of Compose ports to Services and host ports.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_api::{
    compose::port_scopes::{PortScope, PortScopes},
    port_claims::{PortSet, ProtocolPort},
};
use copepod_network::{ExternalIp, HostPortForward, Service, Withheld};

use super::machine_ports::requests::named;

/// Makes these ports of the Service, and no others, answer at those of `addresses` that it does not have yet. What is
/// `taken` stays with the programs of the machine.
pub fn serve_at(
    service: &mut Service,
    addresses: &BTreeSet<IpAddr>,
    ports: &PortSet,
    taken: &BTreeSet<(IpAddr, ProtocolPort)>,
) {
    for &address in addresses {
        if service.outer.iter().any(|outer| outer.address == address) {
            continue;
        }
        service.outer.push(ExternalIp { address, sources: Vec::new() });
        let is_served = |port: ProtocolPort| ports.contains(&port) && !taken.contains(&(address, port));
        for port in service.ports.iter().filter(|port| !is_served(named(port.protocol, port.port))) {
            service.withheld.insert((address, port.protocol, port.port), Withheld::Always);
        }
    }
}

/// Whether a host port is private. Without a declaration it stays as it is, because the declaration is removed while the
/// pod is still stopping.
pub fn is_private(port: &HostPortForward, scopes: &PortScopes) -> bool {
    scopes.declared(named(port.protocol, port.host_port)).map_or(port.is_private, |scope| scope == PortScope::Private)
}

#[cfg(test)]
mod tests {
    use copepod_network::Protocol;

    use super::*;

    #[test]
    fn a_program_keeps_its_port_only_at_its_own_address() {
        let [vpn, bridge]: [IpAddr; 2] = [[100, 64, 0, 1].into(), [192, 168, 122, 1].into()];
        let port = copepod_network::ServicePort { port: 53, ..Default::default() };
        let mut service = Service { ports: vec![port], ..Service::default() };

        serve_at(&mut service, &[vpn, bridge].into(), &[("TCP", 53)].into(), &[(bridge, ("TCP", 53))].into());
        assert_eq!(Vec::from_iter(service.outer.iter().map(|outer| outer.address)), [vpn, bridge]);
        assert_eq!(Vec::from_iter(service.withheld.into_keys()), [(bridge, Protocol::Tcp, 53)]);
    }

    #[test]
    fn only_a_declaration_opens_a_private_host_port() {
        let after = |was_private, annotation| {
            let port = HostPortForward {
                protocol: Protocol::Tcp,
                host_ip: None,
                host_port: 5432,
                container_port: 80,
                is_private: was_private,
            };
            is_private(&port, &PortScopes::from_annotation(annotation))
        };
        let annotations = ["private: 5432/TCP", "public: 5432/TCP", "public: 5432/UDP", ""];

        assert_eq!(annotations.map(|annotation| after(true, annotation)), [true, false, true, true]);
        assert_eq!(annotations.map(|annotation| after(false, annotation)), [true, false, false, false]);
    }
}
