//! The cluster's address ranges and DNS domain: the same on all nodes, and never changed.

use std::net::Ipv4Addr;

use copepod_primitives::cidr::{self, Ipv4Net};

use crate::{CLUSTER_DOMAIN, DNS_ADDRESS, POD_RANGES, SERVICE_RANGE};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkLayout {
    /// The ranges of pod addresses. Each node has a part of one of them.
    pub pods: Vec<Ipv4Net>,
    pub services: Ipv4Net,
    /// The address of the DNS service, which every node answers itself; it is in the range of the services.
    pub dns: Ipv4Addr,
    /// The DNS domain, in lower case and without a trailing dot.
    pub domain: String,
}

impl NetworkLayout {
    /// Whether an address belongs to a pod or a service.
    pub fn has(&self, address: Ipv4Addr) -> bool {
        self.services.contains(&address) || self.pods.iter().any(|pods| pods.contains(&address))
    }
}

impl Default for NetworkLayout {
    fn default() -> NetworkLayout {
        let range = |text: &str| cidr::parse_ipv4(text).unwrap_or(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 32));
        NetworkLayout {
            pods: POD_RANGES.map(range).to_vec(),
            services: range(SERVICE_RANGE),
            dns: DNS_ADDRESS,
            domain: CLUSTER_DOMAIN.to_owned(),
        }
    }
}
