//! The Service that each Gateway has, and the addresses that it gives the Gateway.

use std::{collections::BTreeMap, net::IpAddr};

use copepod_api::{
    CollectMap, Key,
    k8s_openapi::api::core::v1::Service,
    port_claims::{ClaimScope, PORTS_HELD, PORTS_REQUESTED, PortClaim},
};
use copepod_store::View;

/// The label by which Gateway API has the objects found that are made for a Gateway.
pub const GATEWAY_NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";

/// The longest name of a Service.
const SERVICE_NAME_MAX: usize = 63;

/// The name of a Gateway's Service.
pub fn service_name(gateway: &str) -> String {
    let suffix = format!("-{}", copepod_api::ingress::GATEWAY_CLASS);
    let is_label = |name: &str| !name.contains('.') && name.starts_with(|first: char| first.is_ascii_lowercase());
    if gateway.len() + suffix.len() <= SERVICE_NAME_MAX && is_label(gateway) {
        return format!("{gateway}{suffix}");
    }
    // Names of Gateways may be longer, have dots, and begin with a digit.
    let digest = gateway
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    let readable: String = gateway.chars().map(|letter| if letter == '.' { '-' } else { letter }).take(30).collect();
    format!("gw-{}-{digest:016x}{suffix}", readable.trim_end_matches('-'))
}

/// The addresses of a Gateway's Service.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct GatewayAddresses {
    pub cluster: Option<IpAddr>,
    /// Those that lead to this Gateway only.
    pub external: Vec<IpAddr>,
    /// It is reached at the nodes' own addresses, like others.
    pub shares_nodes: bool,
    /// The port of nodes to which datagrams for a port of the Gateway are led: its Service's node port, which nobody else has.
    pub datagram_ports: BTreeMap<u16, u16>,
}

pub fn own_addresses(view: &View, gateway: &Key) -> GatewayAddresses {
    let Some(service) = view.get::<Service>(gateway.namespace(), &service_name(gateway.name())) else {
        return GatewayAddresses::default();
    };
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let datagrams = ports.filter(|port| port.protocol.as_deref() == Some("UDP"));
    let datagram_ports = datagrams
        .filter_map(|port| Some((u16::try_from(port.port).ok()?, u16::try_from(port.node_port?).ok()?)))
        .collect_map();
    let address = |text: Option<&String>| text.and_then(|text| text.parse().ok());
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let given = balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default();
    // With `Proxy` an address is somebody else's, who leads connections on: here the nodes'.
    let (shared, own): (Vec<_>, Vec<_>) = given.iter().partition(|given| given.ip_mode.as_deref() == Some("Proxy"));
    // Nodes serve the ports before their addresses are listed.
    let holds_ports = PortClaim::of(&service, PORTS_HELD).is_some_and(|held| held.scope == ClaimScope::Gateways)
        && PortClaim::of(&service, PORTS_REQUESTED).is_none();
    GatewayAddresses {
        cluster: address(service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_ref())),
        external: own.iter().filter_map(|given| address(given.ip.as_ref())).collect(),
        shares_nodes: holds_ports || !shared.is_empty(),
        datagram_ports,
    }
}
