//! What may come in and go out through the machine's other links: its uplinks.
//!
//! An address is trusted only on the link where it belongs. Pods of other nodes come through the tunnel, WireGuard, or
//! the link that leads to their node. Everybody else reaches pods only at published ports, whose packets are addressed
//! to this machine or to an external IP until NAT translates them. So the filter runs before NAT.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_primitives::CollectMap;

use crate::{
    layout::FamilyLayout,
    netfilter::{
        base_chains::{
            BaseChainParams, DESTINATION_NAT, FILTER, LINK_PREFIX, MANGLE, NetfilterHook, NftChain, POD_LINK_PREFIX,
            SOURCE_NAT, UplinkParams, hooked, inner, jump, not_a_pod,
        },
        elements::{DynamicRuleset, ElementValue, KeyPart},
        expressions::{
            NftCompare::Equal,
            NftRule,
            NftVerdict::{Accept, Return},
            PacketField::{Destination, Source},
        },
    },
    routing::{WIREGUARD_NAME, rules::WIREGUARD_MARK, vxlan},
    services::Protocol,
};

/// SSH, the API and the kubelet API encrypt their traffic, and must work while WireGuard does not.
const ENCRYPTED_PORTS: [u16; 3] = [22, 6443, 10250];

/// The gateway runs as `nobody`.
const GATEWAY_USER: u32 = 65534;

const HOSTS: &str = "tunnelled_hosts";

pub fn chains(params: &BaseChainParams) -> Vec<NftChain> {
    let BaseChainParams { layout, uplinks, .. } = params;
    let mut chains = Vec::new();
    if uplinks.is_filtered {
        chains.extend([peer_pods(layout, uplinks), incoming(layout, uplinks), transit(layout, uplinks)]);
    }
    if uplinks.has_tunnelled_hosts {
        chains.extend(host_chains(layout));
    }
    if uplinks.encrypts_all || uplinks.has_tunnelled_hosts {
        chains.push(outgoing(layout, uplinks));
    }
    chains
}

pub fn host_rules(hosts: &BTreeSet<IpAddr>) -> DynamicRuleset {
    let members = hosts.iter().map(|host| (vec![KeyPart::Address(*host)], ElementValue::Member));
    DynamicRuleset { elements: [(HOSTS, members.collect_map())].into(), ..DynamicRuleset::default() }
}

/// For packets from an uplink with the source address of a pod. Addresses that no node has are routed nowhere.
fn peer_pods(layout: &FamilyLayout, uplinks: &UplinkParams) -> NftChain {
    let rule = || NftRule::new(layout.family);
    // Each node decides for itself whether it needs the tunnel, and probes go around it.
    let direct = uplinks.peer_links.iter().map(|link| rule().iif(*link).route_back(vxlan::NAME).verdict(&Return));
    inner("peer_pods", direct.chain([rule().has_forged_source().drop()]).collect())
}

fn incoming(layout: &FamilyLayout, uplinks: &UplinkParams) -> NftChain {
    let rule = || NftRule::new(layout.family);
    let from_pods = || layout.pods.iter().map(|pods| rule().within(Source, Equal, *pods));
    let mut rules = [LINK_PREFIX, "lo\0"].map(|own| rule().iifname(Equal, own).verdict(&Accept)).to_vec();
    rules.extend(from_pods().map(|rule| rule.verdict(&jump("peer_pods"))));
    rules.push(rule().ct_established().verdict(&Accept));
    rules.extend(layout.dns.map(|dns| rule().address(Destination, Equal, dns).drop()));
    // The machine stays reachable even if its own network overlaps that of the cluster.
    rules.push(rule().fib_local(Destination, Equal).verdict(&Accept));
    // Other nodes translate cluster IPs themselves.
    rules.extend(layout.services.iter().map(|range| rule().within(Destination, Equal, *range).drop()));
    rules.extend(from_pods().map(|rule| rule.verdict(&Accept)));
    rules.extend(uplinks.peer_links.iter().map(|link| rule().iif(*link).in_set(&[Source], "nodes").verdict(&Accept)));
    rules.extend(layout.pods.iter().map(|pods| rule().within(Destination, Equal, *pods).drop()));
    hooked("uplink_in", "filter", NetfilterHook::Prerouting, MANGLE, rules)
}

/// Forwarding is on for the sake of pods, and must not open the machine's other networks to the outside. What starts in
/// those networks, such as that of Docker, is left alone, and so is what a bridge passes on.
fn transit(layout: &FamilyLayout, uplinks: &UplinkParams) -> NftChain {
    let rule = || NftRule::new(layout.family);
    let admitted = [
        rule().ct_established(),
        rule().oifname(Equal, LINK_PREFIX),
        rule().ct_dnat(),
        rule().in_set(&[Source], "nodes"),
    ];
    let mut rules = admitted.map(|rule| rule.verdict(&Accept)).to_vec();
    for link in &uplinks.default_links {
        rules.extend([rule().iif(*link).oif(*link).verdict(&Accept), rule().iif(*link).drop()]);
    }
    hooked("uplink_forward", "filter", NetfilterHook::Forward, FILTER - 4, rules)
}

/// A pod with `hostNetwork` has the address of its node. What pods, Services and the gateway send there is marked, and
/// a routing rule leads the mark to WireGuard. The destination stays as it is, for NetworkPolicies and for the receiver.
fn host_chains(layout: &FamilyLayout) -> [NftChain; 4] {
    let rule = || NftRule::new(layout.family);
    let mut marks = vec![rule().ct_reply().verdict(&Return)];
    marks.extend(ENCRYPTED_PORTS.map(|port| rule().protocol(Protocol::Tcp).port(port).verdict(&Return)));
    marks.push(rule().mark(WIREGUARD_MARK));
    let marked = |senders: [NftRule; 2]| {
        senders.map(|sender| rule().in_set(&[Destination], HOSTS).and(&sender).verdict(&jump("to_hosts"))).to_vec()
    };
    let forwarded = marked([rule().iifname(Equal, POD_LINK_PREFIX), rule().ct_dnat()]);
    let sent = marked([rule().socket_user(GATEWAY_USER), rule().ct_dnat()]);
    // WireGuard accepts a peer's own addresses for the sake of its answers only.
    let from_host = not_a_pod(rule().iifname(Equal, WIREGUARD_NAME), Source, layout);
    let answers = vec![from_host.clone().ct_established().verdict(&Accept), from_host.drop()];
    [
        inner("to_hosts", marks),
        hooked("to_hosts_in", "filter", NetfilterHook::Prerouting, DESTINATION_NAT + 10, forwarded),
        hooked("to_hosts_out", "route", NetfilterHook::Output, DESTINATION_NAT + 10, sent),
        hooked("from_hosts", "filter", NetfilterHook::Prerouting, MANGLE, answers),
    ]
}

/// Drops what must be encrypted and is about to leave in plain text, whatever has happened to the routes.
fn outgoing(layout: &FamilyLayout, uplinks: &UplinkParams) -> NftChain {
    let rule = || NftRule::new(layout.family);
    let mut rules = [LINK_PREFIX, "lo\0"].map(|own| rule().oifname(Equal, own).verdict(&Accept)).to_vec();
    rules.push(rule().has_mark(WIREGUARD_MARK).in_set(&[Destination], HOSTS).drop());
    for range in layout.pods.iter().chain(&layout.services).filter(|_| uplinks.encrypts_all) {
        let to_cluster = rule().within(Destination, Equal, *range);
        // The machine's own network may overlap that of the cluster.
        rules.extend([to_cluster.clone().ct_reply().fib_local(Source, Equal).verdict(&Accept), to_cluster.drop()]);
    }
    hooked("uplink_out", "filter", NetfilterHook::Postrouting, SOURCE_NAT + 1, rules)
}
