//! Network policies: which traffic the pods of this node may receive and send.
//!
//! A pod that no policy selects is not isolated. A selected pod has a chain that jumps to the chain of each of its
//! policies and drops the rest; a map refers from the pod's address to that chain. Chains are named by a hash of their
//! content. So pods share the chain of a policy, and when a policy changes, a new chain is created beside the old one and
//! replaces it, in one transaction. CIDRs and ports are sets of intervals, so their numbers add up and do not multiply.
//! Peers are sets that are named by what selects them, so a pod that comes or goes elsewhere is one element.

use std::{cmp::Ordering, collections::BTreeSet, net::IpAddr, sync::Arc};

use copepod_primitives::cidr::{IpFamily, IpNet};

use crate::{
    netfilter::{
        base_chains::refused,
        elements::{DynamicRuleset, ElementValue, KeyPart, name_by_content},
        expressions::{
            NftCompare::{Equal, NotEqual},
            NftRule, NftVerdict,
            PacketField::{self, Destination, OriginalDestination, Port, Source},
        },
        intervals::without,
        maps::{BOUNDED_IN, BOUNDED_OUT, NODE_ADDRESSES},
    },
    services::Protocol,
};

/// The policies of a pod; `None` for a direction in which it is not isolated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodIsolation {
    pub ingress: Option<BTreeSet<Arc<PolicyRules>>>,
    pub egress: Option<BTreeSet<Arc<PolicyRules>>>,
    pub boundary: Option<PodBoundary>,
}

/// The most that a pod may do, whatever its policies allow (`boundaries.rs`). Nodes can always connect to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodBoundary {
    pub ingress: Arc<PolicyRules>,
    pub egress: Arc<PolicyRules>,
    /// Further destinations, which never include a node.
    pub outside: Arc<PolicyRules>,
}

impl PodIsolation {
    pub fn policies(&self) -> impl Iterator<Item = &Arc<PolicyRules>> {
        let of_boundary = self.boundary.iter().flat_map(|it| [&it.ingress, &it.egress, &it.outside]);
        self.ingress.iter().chain(&self.egress).flatten().chain(of_boundary)
    }

    /// Whether the pod's queries for names outside the cluster are passed on. Data can leave in such names.
    pub fn resolves_outside_names(&self) -> bool {
        self.egress.as_ref().is_none_or(|policies| policies.iter().any(|policy| policy.allows_dns))
            && self.boundary.as_ref().is_none_or(|boundary| boundary.outside.allows_dns)
    }
}

/// What one policy allows in one direction. Comparing two costs the same whatever their size.
#[derive(Debug)]
pub struct PolicyRules {
    /// `NAMESPACE/NAME`.
    pub policy: Arc<str>,
    pub allowed: Vec<AllowedTraffic>,
    /// It would let its pods reach a name server.
    pub allows_dns: bool,
    /// The field that has the address of the peer.
    peer: PacketField,
    /// Its chain in the table of each family.
    chains: [String; 2],
}

impl PolicyRules {
    pub fn new(policy: Arc<str>, is_ingress: bool, allowed: Vec<AllowedTraffic>) -> PolicyRules {
        let peer = if is_ingress { Source } else { Destination };
        let chains = IpFamily::ALL.map(|family| compile(family, peer, &allowed).0);
        PolicyRules { policy, allowed, allows_dns: false, peer, chains }
    }

    /// Its chain and sets. Sets of pods are named, without their members.
    pub(crate) fn ruleset(&self, family: IpFamily) -> DynamicRuleset {
        compile(family, self.peer, &self.allowed).1
    }
}

impl Ord for PolicyRules {
    fn cmp(&self, other: &PolicyRules) -> Ordering {
        (&self.chains, &self.policy, self.allows_dns).cmp(&(&other.chains, &other.policy, other.allows_dns))
    }
}

impl PartialOrd for PolicyRules {
    fn partial_cmp(&self, other: &PolicyRules) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PolicyRules {
    fn eq(&self, other: &PolicyRules) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for PolicyRules {}

/// Allowed traffic with some peers, at some ports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AllowedTraffic {
    pub peers: Vec<PolicyPeers>,
    /// `None` for all ports, and for protocols without ports.
    pub ports: Option<BTreeSet<PolicyPorts>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyPeers {
    Everybody,
    Pods(PeerSetName),
    /// Whoever has connected to an address that NAT translates, other than a cluster IP. Only for ingress.
    ViaPublishedPort {
        cluster_ips: Vec<IpNet>,
    },
    /// `except` is of the same family.
    Block {
        range: IpNet,
        except: Vec<IpNet>,
    },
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

/// The chains and elements for one pod, with those of its policies that are `usable`.
pub fn isolation_rules(
    pod: IpAddr,
    isolation: &PodIsolation,
    usable: impl Fn(&Arc<PolicyRules>) -> bool,
) -> DynamicRuleset {
    let (mut ruleset, family) = (DynamicRuleset::default(), IpFamily::of(pod));
    let rule = || NftRule::new(family);
    let jump = |rules: &Arc<PolicyRules>| {
        let chain = rules.chains[family as usize].clone();
        (!rules.allowed.is_empty() && usable(rules)).then(|| rule().verdict(&NftVerdict::Jump(chain)))
    };
    let mut add = |map, prefix, rules| {
        let name = ruleset.add_chain(prefix, rules);
        ruleset.elements.entry(map).or_default().insert(vec![KeyPart::Address(pod)], ElementValue::Goto(name));
    };

    for (map, prefix, policies) in
        [("isolated_in", "in", &isolation.ingress), ("isolated_out", "out", &isolation.egress)]
    {
        let Some(policies) = policies else { continue };
        add(map, prefix, policies.iter().filter_map(jump).chain([rule().drop()]).collect());
    }

    if let Some(boundary) = &isolation.boundary {
        let from_node = rule().in_set(&[Source], NODE_ADDRESSES).verdict(&NftVerdict::Accept);
        add(BOUNDED_IN, "in", jump(&boundary.ingress).into_iter().chain([from_node, rule().drop()]).collect());

        // Connections are refused instead of dropped, so that an application does not hang while it sends mail.
        let mut egress = Vec::from_iter(jump(&boundary.egress));
        egress.extend(refused(&rule().fib_local(Destination, Equal)));
        egress.extend(refused(&rule().in_set(&[Destination], NODE_ADDRESSES)));
        egress.extend(jump(&boundary.outside));
        egress.extend(refused(&rule()));
        add(BOUNDED_OUT, "out", egress);
    }
    ruleset
}

/// A chain that accepts this traffic, and its name. Each set of peers takes one rule for each protocol.
fn compile(family: IpFamily, peer: PacketField, allowed: &[AllowedTraffic]) -> (String, DynamicRuleset) {
    let (mut ruleset, mut rules) = (DynamicRuleset::default(), Vec::new());
    for AllowedTraffic { peers, ports } in allowed {
        let (mut with_peers, mut blocks) = (Vec::new(), Vec::new());
        for peers in peers {
            match peers {
                PolicyPeers::Everybody => with_peers.push(NftRule::new(family)),
                PolicyPeers::Pods(pods) => {
                    let name = pods.in_kernel();
                    with_peers.push(NftRule::new(family).in_set(&[peer], &name));
                    ruleset.sets.insert(name, BTreeSet::new());
                }
                PolicyPeers::ViaPublishedPort { cluster_ips } => {
                    let own = cluster_ips.iter().filter(|range| family.has(range.addr()));
                    let outside = |rule: NftRule, range: &IpNet| rule.within(OriginalDestination, NotEqual, *range);
                    with_peers.push(own.fold(NftRule::new(family).ct_dnat(), outside));
                }
                PolicyPeers::Block { range, except } if family.has(range.addr()) => {
                    blocks.extend(without(*range, except))
                }
                PolicyPeers::Block { .. } => (),
            }
        }
        with_peers.extend(ruleset.match_intervals(family, peer, blocks));
        let at_ports =
            ports.as_ref().map_or_else(|| vec![NftRule::new(family)], |ports| match_ports(family, &mut ruleset, ports));
        for peers in with_peers {
            rules.extend(at_ports.iter().map(|ports| peers.clone().and(ports).verdict(&NftVerdict::Accept)));
        }
    }
    (ruleset.add_chain("policy", rules), ruleset)
}

fn match_ports(family: IpFamily, ruleset: &mut DynamicRuleset, ports: &BTreeSet<PolicyPorts>) -> Vec<NftRule> {
    let of = |protocol| {
        let own = ports.iter().filter(|ports| ports.protocol == protocol);
        let numbers = ruleset.match_intervals(
            family,
            Port,
            own.map(|ports| (ports.first.into(), ports.last.into())).collect(),
        )?;
        Some(NftRule::new(family).protocol(protocol).and(&numbers))
    };
    Protocol::ALL.into_iter().filter_map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_peers_at_many_ports_are_one_rule_and_two_sets() {
        let block = |number: u32| IpNet::new_assert((number << 9).to_be_bytes().into(), 24);
        let peers = (0..2000).map(|number| PolicyPeers::Block { range: block(number), except: Vec::new() }).collect();
        let ports = (0..2000).map(|half| PolicyPorts { protocol: Protocol::Tcp, first: 2 * half, last: 2 * half });
        let ruleset = compile(IpFamily::V4, Source, &[AllowedTraffic { peers, ports: Some(ports.collect()) }]).1;
        assert_eq!(ruleset.chains.values().map(|chain| chain.rules(IpFamily::V4).len()).collect::<Vec<_>>(), [1]);
        assert_eq!(ruleset.intervals.values().map(|set| set.intervals.len()).collect::<Vec<_>>(), [2000, 2000]);
    }
}
