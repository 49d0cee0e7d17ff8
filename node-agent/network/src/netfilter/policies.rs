//! Network policies: which traffic the pods of this node may receive and send.
//!
//! A pod that no policy selects is not isolated. A selected pod has a chain that accepts the allowed traffic and drops
//! the rest; a map refers from the pod's address to that chain. Chains are named by a hash of their content. So pods with
//! the same rules share a chain, and when the rules of a pod change, a new chain is created beside the old one and
//! replaces it, in one transaction. Peers are sets that are named by what selects them, so a pod that comes or goes
//! elsewhere is one element.

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc};

use crate::{
    netfilter::{
        elements::{DynamicRuleset, ElementValue, KeyPart, name_by_content},
        expressions::{
            NftCompare::{Equal, NotEqual},
            NftRule, NftVerdict,
            PacketField::{self, Destination, Source},
        },
    },
    pod_state::ipam::Subnet,
    services::Protocol,
};

/// The allowed traffic of a pod; `None` for a direction in which it is not isolated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodIsolation {
    pub ingress: Option<BTreeSet<AllowedTraffic>>,
    pub egress: Option<BTreeSet<AllowedTraffic>>,
}

/// Allowed traffic with some peers, at some ports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AllowedTraffic {
    pub peers: PolicyPeers,
    /// `None` for all ports, and for protocols without ports.
    pub ports: Option<BTreeSet<PolicyPorts>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyPeers {
    Everybody,
    Pods(PeerSetName),
    Block { range: Subnet, except: Vec<Subnet> },
}

/// Any text that stands for one set of pods' addresses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerSetName(pub Arc<str>);

impl PeerSetName {
    pub(crate) fn in_kernel(&self) -> String {
        name_by_content("peers", [self.0.as_bytes()].into_iter())
    }
}

/// A range of ports of a protocol, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyPorts {
    pub protocol: Protocol,
    pub first: u16,
    pub last: u16,
}

/// The chains and elements for one pod. Its sets are named, without their members.
pub fn isolation_rules(pod: Ipv4Addr, isolation: &PodIsolation) -> DynamicRuleset {
    let mut ruleset = DynamicRuleset::default();
    let directions =
        [("isolated_in", "in", Source, &isolation.ingress), ("isolated_out", "out", Destination, &isolation.egress)];
    for (map, prefix, other, allowances) in directions {
        let Some(allowances) = allowances else { continue };
        let rules = rules(&mut ruleset, other, allowances);
        let name = ruleset.add_chain(prefix, rules);
        ruleset.elements.entry(map).or_default().insert(vec![KeyPart::Address(pod)], ElementValue::Goto(name));
    }
    ruleset
}

/// `other`: the field that has the address of the peer.
fn rules(ruleset: &mut DynamicRuleset, other: PacketField, allowances: &BTreeSet<AllowedTraffic>) -> Vec<NftRule> {
    let mut rules = Vec::new();
    for allowance in allowances {
        let with_peers = match &allowance.peers {
            PolicyPeers::Everybody => NftRule::new(),
            PolicyPeers::Pods(pods) => {
                let name = pods.in_kernel();
                ruleset.sets.insert(name.clone(), BTreeSet::new());
                NftRule::new().in_set(&[other], &name)
            }
            PolicyPeers::Block { range, except } => except
                .iter()
                .fold(NftRule::new().within(other, Equal, *range), |rule, range| rule.within(other, NotEqual, *range)),
        };
        match &allowance.ports {
            None => rules.push(with_peers.verdict(&NftVerdict::Accept)),
            Some(ports) => rules.extend(ports.iter().map(|ports| {
                let rule = with_peers.clone().protocol(ports.protocol).ports(ports.first, ports.last);
                rule.verdict(&NftVerdict::Accept)
            })),
        }
    }
    rules.push(NftRule::new().drop());
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_of_whom_the_same_is_said_share_a_chain() {
        let chains = |last, peers: &str| {
            let allowance = AllowedTraffic { peers: PolicyPeers::Pods(PeerSetName(peers.into())), ports: None };
            let isolation = PodIsolation { ingress: Some([allowance].into()), egress: None };
            let ruleset = isolation_rules(Ipv4Addr::new(10, 244, 1, last), &isolation);
            assert_eq!((ruleset.elements["isolated_in"].len(), ruleset.elements.len(), ruleset.sets.len()), (1, 1, 1));
            ruleset.chains
        };
        assert_eq!(chains(2, "web"), chains(3, "web"));
        assert_ne!(chains(2, "web"), chains(2, "db"));
    }
}
