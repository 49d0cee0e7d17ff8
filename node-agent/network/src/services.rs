//! Services and endpoints, as this crate needs them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use copepod_primitives::cidr::IpNet;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    pub namespace: String,
    pub name: String,
    /// `None` for headless services.
    pub address: Option<IpAddr>,
    /// In the other IP family.
    pub second_address: Option<IpAddr>,
    pub ports: Vec<ServicePort>,
    /// Where `address` leads on every other port, and with every protocol. Their ports are 0.
    pub all_ports: Vec<ServiceEndpoint>,
    /// The hosts that the name of a headless service resolves to; with or without ports.
    pub hosts: Vec<ServiceHost>,
    /// Further names in its namespace, which may have dots and underscores.
    pub aliases: Vec<String>,
    /// The Compose networks in which its names resolve for other namespaces.
    pub networks: Vec<ServiceNetwork>,
    /// The name that the service is an alias for (type ExternalName).
    pub external_name: Option<String>,
    /// Traffic from outside the cluster stays on the node that it arrived at, and the client's address is preserved
    /// (externalTrafficPolicy Local).
    pub external_traffic_local: bool,
    /// Traffic from inside the cluster stays on its node (internalTrafficPolicy Local).
    pub internal_traffic_local: bool,
    /// Pods of this node are preferred while some of them are ready (trafficDistribution PreferSameNode).
    pub prefers_same_node: bool,
    /// The endpoints that are meant for this node's zone. They are preferred next, while some of them are ready.
    pub same_zone: BTreeSet<IpAddr>,
    /// A client keeps its endpoint if its last connection is no longer ago than this (sessionAffinity ClientIP).
    pub affinity: Option<Duration>,
    /// External addresses of the service.
    pub outer: Vec<ExternalIp>,
    /// Ports at those addresses that belong to somebody else.
    pub withheld: BTreeMap<(IpAddr, Protocol, u16), Withheld>,
    /// The ports that admit only private sources, at its external addresses and at their node ports.
    pub private_ports: BTreeSet<(Protocol, u16)>,
    /// Another program forwards its traffic; only its DNS names are served here.
    pub has_other_proxy: bool,
}

/// A service's membership in a Compose network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceNetwork {
    pub name: String,
    /// Whether the Compose file spells out the network's name, instead of deriving it from the project's.
    pub is_explicit: bool,
    /// When the service was created, in seconds since 1970. The oldest member keeps a contested name.
    pub created: i64,
    /// The Compose project of the service.
    pub project: String,
    /// Whether that project is isolated.
    pub is_isolated: bool,
}

impl Service {
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + Clone + use<> {
        self.address.into_iter().chain(self.second_address)
    }
}

/// When a port at an external address does not route to the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Withheld {
    Always,
    /// While the address is one of this machine, which may have more than the cluster knows of.
    IfLocal,
}

/// An external IP or load balancer address of a service, whose packets arrive at nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalIp {
    pub address: IpAddr,
    /// The allowed source ranges; if empty, all sources are allowed.
    pub sources: Vec<IpNet>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePort {
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    pub node_port: Option<u16>,
    pub endpoints: Vec<ServiceEndpoint>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    pub const ALL: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

    /// The protocol number in the IP header.
    pub fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
            Protocol::Sctp => 132,
        }
    }

    pub fn word(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceEndpoint {
    pub address: IpAddr,
    pub port: u16,
    /// Its pod runs on this node.
    pub is_local: bool,
    /// The endpoint is ready.
    pub is_ready: bool,
    /// The pod is terminating and still serves: it gets traffic only if no endpoint is ready.
    pub is_terminating: bool,
}

/// A pod or a machine that the name of a headless service resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceHost {
    pub address: IpAddr,
    pub hostname: Option<String>,
}

/// A port of the node that is forwarded to one container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPortForward {
    pub protocol: Protocol,
    /// The address of the node at which the port is open; `None` for all of them, in both IP families.
    pub host_ip: Option<IpAddr>,
    pub host_port: u16,
    pub container_port: u16,
    /// Whether it admits only private sources.
    #[serde(default)]
    pub is_private: bool,
}
