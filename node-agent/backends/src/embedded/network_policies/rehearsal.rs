//! Keeps the pods of a rehearsal from connecting to anything outside their cluster.
//!
//! One more NetworkPolicy could not do that, because policies add up: any restored policy that allows egress would still
//! apply. So every egress rule is cut down to the inside of the cluster, and a pod without one may reach all of that.

use std::collections::BTreeSet;

use copepod_api::cidr::{IpNet, Ipv6PodRange};
use copepod_interfaces::ClusterNetworkState;
use copepod_network::{AllowedTraffic, PolicyPeers, PolicyPorts, PolicyRules};

use super::rules::{blocks_within, has_api_servers};
use crate::embedded::services::protocol;

/// The destinations that the pods of a rehearsal may reach.
#[derive(PartialEq, Eq)]
pub struct RehearsalBoundary {
    /// The pod ranges of this cluster's nodes. The rest of the pod network may be routed to production.
    pods: Vec<IpNet>,
    /// The addresses and ports of the API servers.
    servers: Vec<(IpNet, PolicyPorts)>,
}

impl RehearsalBoundary {
    /// Returns `None` unless the cluster is a rehearsal.
    pub fn of(cluster: &ClusterNetworkState, ipv6_pods: Option<Ipv6PodRange>) -> Option<RehearsalBoundary> {
        if !cluster.is_rehearsal() {
            return None;
        }

        let mut pods = Vec::new();
        for range in cluster.peers.own.iter().map(|(range, _)| range).chain(cluster.peers.others.keys()) {
            pods.push(IpNet::from(*range));
            pods.extend(ipv6_pods.map(|ipv6| IpNet::from(ipv6.range(*range))));
        }

        let mut servers = Vec::new();
        for slice in cluster.slices.values().filter(|slice| has_api_servers(slice)) {
            for port in slice.ports.iter().filter_map(|port| u16::try_from(port.port).ok()) {
                let ports = PolicyPorts { protocol: protocol("TCP"), first: port, last: port };
                servers.extend(slice.endpoints.keys().map(|address| (IpNet::from(*address), ports)));
            }
        }
        Some(RehearsalBoundary { pods, servers })
    }

    /// Returns the egress rules of a pod that no policy restricts.
    pub fn default_rules(&self) -> PolicyRules {
        let everything = AllowedTraffic { peers: vec![PolicyPeers::Everybody], ports: None };
        PolicyRules::new("rehearsal".into(), false, self.confine(&[everything]))
    }

    /// Returns the part of this traffic that stays inside the cluster.
    pub fn confine(&self, allowed: &[AllowedTraffic]) -> Vec<AllowedTraffic> {
        let mut confined = Vec::new();
        for AllowedTraffic { peers, ports } in allowed {
            let selected = peers.iter().filter(|peers| matches!(peers, PolicyPeers::Pods(_))).cloned();
            let blocks = self.pods.iter().flat_map(|range| blocks_within(peers, *range));
            confined.push(AllowedTraffic { peers: selected.chain(blocks).collect(), ports: ports.clone() });

            for (address, port) in &self.servers {
                if ports.as_ref().is_none_or(|ports| ports.iter().any(|range| includes(range, port))) {
                    let ports = Some(BTreeSet::from([*port]));
                    confined.push(AllowedTraffic { peers: blocks_within(peers, *address), ports });
                }
            }
        }

        confined.retain(|traffic| !traffic.peers.is_empty());
        confined
    }
}

fn includes(range: &PolicyPorts, port: &PolicyPorts) -> bool {
    range.protocol == port.protocol && (range.first..=range.last).contains(&port.first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(port: u16) -> PolicyPorts {
        PolicyPorts { protocol: protocol("TCP"), first: port, last: port }
    }

    fn block(range: &str, except: &[&str], port: Option<u16>) -> AllowedTraffic {
        let except = except.iter().map(|range| range.parse().unwrap()).collect();
        let peers = vec![PolicyPeers::Block { range: range.parse().unwrap(), except }];
        AllowedTraffic { peers, ports: port.map(|port| [tcp(port)].into()) }
    }

    #[test]
    fn a_rehearsal_allows_only_what_both_the_policy_and_the_boundary_allow() {
        let boundary = RehearsalBoundary {
            pods: vec!["10.244.1.0/24".parse().unwrap()],
            servers: vec![("192.0.2.1/32".parse().unwrap(), tcp(6443))],
        };
        let server = block("192.0.2.1/32", &[], Some(6443));
        assert_eq!(boundary.default_rules().allowed, [block("10.244.1.0/24", &[], None), server.clone()]);

        for (policy, expected) in [
            (block("0.0.0.0/0", &[], Some(443)), vec![block("10.244.1.0/24", &[], Some(443))]),
            (block("0.0.0.0/0", &["10.0.0.0/8"], None), vec![server]),
            (block("10.0.0.0/8", &["10.244.1.7/32"], None), vec![block("10.244.1.0/24", &["10.244.1.7/32"], None)]),
            (block("10.244.1.8/30", &[], None), vec![block("10.244.1.8/30", &[], None)]),
            (block("10.244.2.0/24", &[], None), vec![]),
            (block("::/0", &[], None), vec![]),
        ] {
            assert_eq!(boundary.confine(&[policy]), expected);
        }
    }
}
