//! The addresses that the receivers of a namespace may reach.
//!
//! Servers make these requests, from inside every firewall. So whoever may write a Secret in one namespace gets only
//! the public internet, and what an administrator has allowed.

use std::net::{IpAddr, Ipv4Addr};

use copepod_api::{
    cidr::{self, IpNet},
    k8s_openapi::api::core::v1::{ConfigMap, NodeAddress},
    resource::NODES,
};
use copepod_problems::{ALERTS_NAMESPACE, AlertReceiver};
use copepod_store::View;
use serde::Deserialize;

/// From IANA's registries of special-purpose addresses, and the address at which Azure's machines reach their host.
const NOT_PUBLIC: [&str; 13] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "168.63.129.16/32",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "224.0.0.0/3",
    // Teredo and 6to4 lead to any IPv4 address.
    "2001::/32",
    "2002::/16",
];

pub struct ReceiverNetworks {
    allowed: Vec<IpNet>,
    /// Those of the cluster, which may be public.
    own: Vec<IpNet>,
}

impl ReceiverNetworks {
    /// `of_servers` has the addresses of all servers, and the subnets that this one is in.
    pub fn new(view: &View, namespace: &str, of_servers: Vec<IpNet>) -> ReceiverNetworks {
        let map = view.get::<ConfigMap>(ALERTS_NAMESPACE, AlertReceiver::NETWORKS_CONFIG_MAP);
        let data = map.as_ref().and_then(|map| map.data.as_ref());
        let lists = [namespace, AlertReceiver::ALL_NAMESPACES].into_iter().filter_map(|key| data?.get(key));
        let allowed = lists.flat_map(|list| list.split_whitespace()).filter_map(cidr::parse_range).collect();
        let (network, added) = (view.network(), view.added_ranges());
        let mut own = of_servers;
        own.extend(network.pods.into_iter().chain([network.services]).map(IpNet::V4));
        own.extend(added.services.into_iter().chain(added.ipv6_pods.map(|pods| pods.whole())));
        own.extend(node_addresses(view).map(IpNet::from));
        ReceiverNetworks { allowed, own }
    }

    /// Why a receiver may not connect to this address.
    pub fn refusal(&self, address: IpAddr) -> Option<&'static str> {
        let address = as_routed(address);
        let is_global = match address {
            IpAddr::V4(_) => true,
            IpAddr::V6(address) => address.segments()[0] >> 13 == 1,
        };
        if self.allowed.iter().any(|range| range.contains(&address)) {
            None
        } else if !is_global || NOT_PUBLIC.into_iter().filter_map(cidr::parse).any(|range| range.contains(&address)) {
            Some("is not a public address")
        } else {
            self.own.iter().any(|range| range.contains(&address)).then_some("is in the cluster's own network")
        }
    }
}

/// The IPv4 address that a mapped or a NAT64 address stands for.
pub fn as_routed(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(long) if long.segments()[..6] == [0x64, 0xff9b, 0, 0, 0, 0] => {
            let [.., a, b, c, d] = long.octets();
            Ipv4Addr::new(a, b, c, d).into()
        }
        _ => address.to_canonical(),
    }
}

fn node_addresses(view: &View) -> impl Iterator<Item = IpAddr> {
    #[derive(Deserialize)]
    struct Head {
        status: Status,
    }
    #[derive(Deserialize)]
    struct Status {
        addresses: Vec<NodeAddress>,
    }
    let nodes = view.objects(&NODES, None).filter_map(|node| node.part::<Head>().ok());
    nodes.flat_map(|node| node.status.addresses).filter_map(|it| it.address.parse().ok())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::{object, view};

    fn may_reach(namespace: &str, address: &str) -> bool {
        let node = json!({"status": {"addresses": [{"type": "ExternalIP", "address": "203.0.113.9"}]}});
        let data = json!({"data": {"shop": "10.9.0.0/24 nonsense", "_all": "fd00:1::/64"}});
        let view =
            view(vec![object("Node", "n2", node), object("ConfigMap", AlertReceiver::NETWORKS_CONFIG_MAP, data)]);
        let subnet = cidr::parse("198.51.100.0/24").unwrap();
        ReceiverNetworks::new(&view, namespace, vec![subnet]).refusal(address.parse().unwrap()).is_none()
    }

    #[test]
    fn a_namespace_reaches_public_addresses_and_those_that_are_allowed() {
        for address in ["203.0.113.10", "2001:db8::1", "64:ff9b::cb00:710a", "10.9.0.7", "::ffff:10.9.0.7", "fd00:1::5"]
        {
            assert!(may_reach("shop", address), "{address}");
        }
        assert!(may_reach("bank", "fd00:1::5") && !may_reach("bank", "10.9.0.7"));
    }

    #[test]
    fn it_reaches_no_other_in_any_spelling() {
        let ipv4 = "127.0.0.1 127.9.9.9 0.0.0.0 169.254.1.1 10.9.1.1 172.31.0.1 192.168.1.1 100.100.1.1 224.0.0.1 255.255.255.255";
        let ipv6 = "::1 :: fe80::1 fd00:2::1 ff02::1 ::ffff:127.0.0.1 ::127.0.0.1 64:ff9b::a9fe:101 2002:7f00:1::";
        let of_cluster = "203.0.113.9 ::ffff:203.0.113.9 198.51.100.77";
        for address in [ipv4, ipv6, of_cluster].join(" ").split(' ') {
            assert!(!may_reach("shop", address), "{address}");
        }
    }
}
