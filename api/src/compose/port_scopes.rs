//! Who may connect to a published port of a Compose service.
//!
//! The scope of each port is stored in an annotation of a Service, so changing it replaces no pod. A LoadBalancer or
//! NodePort Service lists its own ports by `spec.ports[].port`. The Service with the name of the Compose service lists
//! the host ports of its pods. A port that is not listed is public, as in Kubernetes.

use std::{collections::BTreeMap, net::IpAddr};

use k8s_openapi::api::core::v1::Service;
use serde_json::Value;

use crate::{
    cidr,
    port_claims::{PortSet, ProtocolPort, format_ports, parse_ports},
};

/// The annotation of a Service, as in `private: 5432/TCP, 6000-6010/UDP; public: 80/TCP`.
pub const PORT_SCOPES_ANNOTATION: &str = "compose.copepod.io/port-scopes";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortScope {
    /// Admits nodes, pods, and private addresses that arrive on a link without a public address.
    Private,
    /// Admits everybody.
    Public,
}

impl PortScope {
    pub const ALL: [PortScope; 2] = [PortScope::Private, PortScope::Public];

    pub fn word(self) -> &'static str {
        match self {
            PortScope::Private => "private",
            PortScope::Public => "public",
        }
    }
}

/// The scopes that one Service declares.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortScopes(pub BTreeMap<ProtocolPort, PortScope>);

impl PortScopes {
    pub fn of(service: &Service) -> PortScopes {
        let annotation = service.metadata.annotations.as_ref().and_then(|all| all.get(PORT_SCOPES_ANNOTATION));
        PortScopes::from_annotation(annotation.map_or("", String::as_str))
    }

    pub fn of_json(service: &Value) -> PortScopes {
        PortScopes::from_annotation(service["metadata"]["annotations"][PORT_SCOPES_ANNOTATION].as_str().unwrap_or(""))
    }

    /// Reads what `to_annotation` writes. Any label other than `public` counts as private, and so does a port with both.
    pub fn from_annotation(text: &str) -> PortScopes {
        let mut scopes = BTreeMap::new();
        for (label, ports) in text.split(';').filter_map(|part| part.split_once(':')) {
            let scope = if label.trim() == PortScope::Public.word() { PortScope::Public } else { PortScope::Private };
            for port in ports.split(',').flat_map(|range| parse_ports(range.trim())) {
                scopes.entry(port).and_modify(|known| *known = scope.min(*known)).or_insert(scope);
            }
        }
        PortScopes(scopes)
    }

    /// Returns `None` if no port is declared.
    pub fn to_annotation(&self) -> Option<String> {
        let groups = PortScope::ALL.into_iter().map(|scope| (scope, self.ports(scope)));
        let groups = groups.filter(|(_, ports)| !ports.is_empty());
        let parts: Vec<String> =
            groups.map(|(scope, ports)| format!("{}: {}", scope.word(), format_ports(&ports))).collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// Returns `None` for a port from a manifest or from before version 0.6.0. Such a port is public.
    pub fn declared(&self, port: ProtocolPort) -> Option<PortScope> {
        self.0.get(&port).copied()
    }

    pub fn is_private(&self, port: ProtocolPort) -> bool {
        self.declared(port) == Some(PortScope::Private)
    }

    /// Returns the ports that are declared with this scope.
    pub fn ports(&self, scope: PortScope) -> PortSet {
        self.0.iter().filter(|(_, declared)| **declared == scope).map(|(port, _)| *port).collect()
    }
}

/// Whether the Internet routes an address.
pub fn is_public(address: &IpAddr) -> bool {
    !cidr::is_private(*address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_annotation_tells_private_public_and_undeclared_ports_apart() {
        let text = "private: 5432/TCP, 6000-6002/UDP; public: 9/SCTP, 80/TCP";
        let scopes = PortScopes::from_annotation(text);

        assert_eq!(scopes.declared(("UDP", 6001)), Some(PortScope::Private));
        assert_eq!(scopes.declared(("SCTP", 9)), Some(PortScope::Public));
        assert_eq!(scopes.declared(("UDP", 5432)), None);
        assert_eq!(scopes.to_annotation().as_deref(), Some(text));
        assert_eq!(PortScopes::default().to_annotation(), None);
    }

    #[test]
    fn a_doubtful_declaration_is_private() {
        let scopes = PortScopes::from_annotation("privat:1/TCP,2/TCP;public: 2-3/TCP");
        assert_eq!([1, 2, 3].map(|number| scopes.is_private(("TCP", number))), [true, true, false]);
    }

    #[test]
    fn vpn_and_test_networks_are_not_public() {
        let public = |list: &str| list.split(' ').filter(|it| is_public(&it.parse().unwrap())).count();
        assert_eq!(public("10.0.0.1 172.31.0.1 192.168.0.1 100.127.0.1 198.19.0.1 127.0.0.1 169.254.1.1"), 0);
        assert_eq!(public("::1 fd00::1 fe80::1"), 0);
        assert_eq!(public("172.32.0.1 100.128.0.1 198.20.0.1 203.0.113.1 2001:db8::1"), 5);
    }
}
