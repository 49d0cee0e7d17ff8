//! Keeps everybody but nodes out of the tunnel and its probe.
//!
//! A packet in the tunnel may carry any source address, so whoever can send one gets past NetworkPolicies. The receiver
//! checks that the sender is a node. That alone is not enough: a node masquerades what it forwards for pods and
//! Services. So it forwards no such packets either. Other VXLAN networks at the same port are left alone.

use std::net::Ipv4Addr;

use copepod_primitives::cidr::{IpFamily, Ipv4Net};

use crate::{
    layout::FamilyLayout,
    netfilter::{
        base_chains::{POD_LINK_PREFIX, not_a_pod},
        elements::{DynamicRuleset, ElementValue, KeyPart},
        expressions::{
            NftCompare::Equal,
            NftRule, NftVerdict,
            PacketField::{Destination, Source},
        },
    },
    routing::{WIREGUARD_NAME, probe, vxlan},
    services::Protocol,
};

/// The addresses from which another node sends: its own for the tunnel, and two of its pod range for probes.
pub fn node_rules(pods: Ipv4Net, address: Ipv4Addr) -> DynamicRuleset {
    let member = |address: Ipv4Addr| (vec![KeyPart::Address(address.into())], ElementValue::Member);
    let probes = [member(pods.network()), member(probe::address(pods))];
    let elements = [("nodes", [member(address)].into()), ("node_probes", probes.into())].into();
    DynamicRuleset { elements, ..DynamicRuleset::default() }
}

fn tunnelled() -> NftRule {
    NftRule::new(IpFamily::V4).protocol(Protocol::Udp).port(vxlan::PORT).vxlan_id(vxlan::VNI)
}

fn probing() -> NftRule {
    NftRule::new(IpFamily::V4).protocol(Protocol::Udp).port(probe::PORT)
}

/// The rules for UDP packets at both ports that this node receives.
pub fn input(layout: &FamilyLayout) -> Vec<NftRule> {
    let mut rules = vec![
        tunnelled().iifname(Equal, POD_LINK_PREFIX).drop(),
        not_a_pod(tunnelled(), Destination, layout).in_set(&[Source], "nodes").verdict(&NftVerdict::Accept),
        tunnelled().drop(),
        probing().iifname(Equal, POD_LINK_PREFIX).drop(),
        // A probe of a plain path must not succeed through WireGuard, as it would while its route is missing.
        probing().iifname(Equal, WIREGUARD_NAME).in_set(&[Source], "node_probes").drop(),
        probing().in_set(&[Source], "node_probes").verdict(&NftVerdict::Accept),
        probing().iifname(Equal, WIREGUARD_NAME).verdict(&NftVerdict::Accept),
    ];
    rules.extend(layout.pods.iter().map(|pods| probing().within(Destination, Equal, *pods).drop()));
    rules
}

/// The rules for those that it forwards. It may be the router between other nodes.
pub fn forward(layout: &FamilyLayout) -> Vec<NftRule> {
    let leaving = || not_a_pod(tunnelled(), Destination, layout);
    let mut rules = vec![
        probing().in_set(&[Destination], "node_probes").drop(),
        leaving().iifname(Equal, POD_LINK_PREFIX).drop(),
        leaving().iifname(Equal, vxlan::NAME).drop(),
        leaving().ct_dnat().drop(),
    ];
    rules.extend(layout.pods.iter().map(|pods| leaving().within(Source, Equal, *pods).drop()));
    rules
}
