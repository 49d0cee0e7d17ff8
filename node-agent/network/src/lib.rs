//! The pod network of one node: links, routes, services, network policies and DNS.
//!
//! A pod has one link, with an address from its node's range. The node routes between its pods and to the ranges of
//! other nodes. Services are elements of nftables maps: the rules are created once, and a change to a service's
//! endpoints changes elements, all in one transaction. DNS queries for names of the cluster are answered from memory.
//!
//! In a dual-stack cluster there is a second table for IPv6, with the same rules (`routing/ipv6.rs` has the rest).

mod announcer;
mod data_path;
mod dns;
mod error;
pub mod firewall;
mod layout;
mod netfilter;
mod node_network;
mod pod_state;
mod refusals;
mod routing;
mod services;
pub mod wireguard;

pub use announcer::AddressAnnouncer;
pub use data_path::DataPathChanges;
pub use dns::DnsSearchPath;
pub use dns::resolv_conf::{DnsConfig, DnsPolicy, RESOLV_CONF, host_resolv_conf, resolv_conf};
pub use error::NetworkError;
pub use layout::NetworkLayout;
pub use netfilter::policies::{AllowedTraffic, PeerSetName, PodIsolation, PolicyPeers, PolicyPorts, PolicyRules};
pub use node_network::{
    NodeNetwork, NodeNetworkConfig, PodLink, monitor::NetworkCondition, reachability::is_ipv6_only,
};
pub use pod_state::settings::PodNetworkSettings;
pub use refusals::DataPathPart;
pub use routing::ipv6::kernel_has_ipv6;
pub use routing::vxlan::{PORT as TUNNEL_PORT, TunnelMode};
pub use services::{
    ExternalIp, HostPortForward, Protocol, Service, ServiceEndpoint, ServiceHost, ServicePort, Withheld,
};

/// The default range of service addresses.
pub const SERVICE_RANGE: &str = "10.96.0.0/16";
/// The default ranges of pod addresses: the first one for the first 256 nodes, the second one for all others.
pub const POD_RANGES: [&str; 2] = ["10.244.0.0/16", "240.0.0.0/8"];
pub const DNS_ADDRESS: std::net::Ipv4Addr = std::net::Ipv4Addr::new(10, 96, 0, 10);
pub const CLUSTER_DOMAIN: &str = "cluster.local";
