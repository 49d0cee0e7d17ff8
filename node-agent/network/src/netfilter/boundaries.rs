//! The base chains of boundaries: limits on a pod's connections that no NetworkPolicy can widen.
//!
//! Policies add up, so a boundary has chains of its own, and a packet must pass both. Unlike policies, a boundary also
//! separates a pod from its own node, where the gateway and the API server listen. Its egress is therefore checked
//! before routing, once NAT has revealed the real destination. `policies.rs` has the chains of single pods.

use std::net::Ipv6Addr;

use copepod_primitives::cidr::{IpFamily, IpNet};

use crate::{
    netfilter::{
        base_chains::{BaseChainParams, FILTER, NetfilterHook, NftChain, POD_LINK_PREFIX, hooked},
        expressions::{
            NftCompare::Equal,
            NftRule,
            NftVerdict::Accept,
            PacketField::{Destination, Source},
        },
        maps::{BOUNDED_IN, BOUNDED_OUT},
    },
    services::Protocol,
};

const IPV6_LINK_LOCAL: IpNet = IpNet::new_assert(std::net::IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);

pub fn chains(params: &BaseChainParams) -> [NftChain; 2] {
    let layout = &params.layout;
    let rule = || NftRule::new(layout.family);
    let established = || rule().ct_established().verdict(&Accept);

    let mut egress = vec![established()];
    if let Some(dns) = layout.dns {
        let to_dns = |protocol| rule().address(Destination, Equal, dns).protocol(protocol).port(params.names_port);
        egress.extend([Protocol::Udp, Protocol::Tcp].map(|protocol| to_dns(protocol).verdict(&Accept)));
    }
    if layout.family == IpFamily::V6 {
        // A link-local address does not identify its pod, so such addresses serve only neighbour discovery.
        for field in [Source, Destination] {
            let on_link = rule().iifname(Equal, POD_LINK_PREFIX).within(field, Equal, IPV6_LINK_LOCAL);
            egress.extend(Protocol::ALL.map(|protocol| on_link.clone().protocol(protocol).drop()));
        }
        egress.push(rule().within(Destination, Equal, IPV6_LINK_LOCAL).verdict(&Accept));
    }
    egress.push(rule().vmap(&[Source], BOUNDED_OUT));

    let ingress = vec![established(), rule().vmap(&[Destination], BOUNDED_IN)];
    [
        hooked("boundary_out", "filter", NetfilterHook::Prerouting, FILTER, egress),
        hooked("boundary_in", "filter", NetfilterHook::Forward, FILTER - 1, ingress),
    ]
}
