//! Keeps strangers away from private ports.
//!
//! The check runs before NAT, because afterwards the published port is gone, and a packet that is sent on to another node
//! gets this node's address. It runs for every packet instead of the first of a connection, so a port that becomes private
//! also ends the connections that strangers have open. A packet from another machine pays one lookup, by its port number.
//!
//! A private source address alone proves little. Providers put the private networks of all customers on the link with the
//! public address, and anybody can forge the source of a datagram. So it counts only on a link without a public address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use copepod_primitives::{
    CollectMap,
    cidr::{self, IpFamily},
};

use crate::netfilter::{
    base_chains::{BaseChainParams, LINK_PREFIX, MANGLE, NetfilterHook, NftChain, hooked, inner, jump, refused},
    elements::{DynamicRuleset, ElementValue, KeyPart},
    expressions::{
        NftCompare::{Equal, NotEqual},
        NftRule,
        NftVerdict::{Accept, Goto},
        PacketField::{Destination, Source},
    },
    maps::{NODE_ADDRESSES, NODE_KEY, PRIVATE_FRONTS, PRIVATE_NODE_PORTS, PRIVATE_NUMBERS, SERVICE_KEY},
};

pub fn chains(params: &BaseChainParams) -> [NftChain; 4] {
    let family = params.layout.family;
    let rule = || NftRule::new(family);
    let goto = |chain: &str| Goto(chain.to_owned());

    let ranges = cidr::PRIVATE_RANGES.into_iter().filter(|range| family.has(range.addr()));
    let ranges = ranges.map(|range| rule().within(Source, Equal, range).verdict(&Accept));

    let mut sources = vec![rule().in_set(&[Source], NODE_ADDRESSES).verdict(&Accept)];
    sources.extend(params.private_links.iter().map(|link| rule().iif(*link).verdict(&jump("private_ranges"))));
    sources.extend(refused(&rule()));

    let ports = vec![
        // An outgoing connection may have got the number of a private port.
        rule().ct_reply().verdict(&Accept),
        rule().iifname(Equal, "lo\0").verdict(&Accept),
        rule().in_set(SERVICE_KEY, PRIVATE_FRONTS).verdict(&goto("private_sources")),
        rule().in_set(NODE_KEY, PRIVATE_NODE_PORTS).fib_local(Destination, Equal).verdict(&goto("private_sources")),
    ];
    let entry = rule().iifname(NotEqual, LINK_PREFIX).in_set(NODE_KEY, PRIVATE_NUMBERS).verdict(&goto("private_ports"));
    [
        inner("private_ranges", ranges.collect()),
        inner("private_sources", sources),
        inner("private_ports", ports),
        hooked("private_in", "filter", NetfilterHook::Prerouting, MANGLE + 1, vec![entry]),
    ]
}

/// Admits the other nodes, whose addresses may be public.
pub fn node_address_rules(addresses: &BTreeSet<IpAddr>) -> DynamicRuleset {
    let members = addresses.iter().map(|address| (vec![KeyPart::Address(*address)], ElementValue::Member));
    DynamicRuleset { elements: [(NODE_ADDRESSES, members.collect_map())].into(), ..DynamicRuleset::default() }
}

/// Returns the links on which a private source is trusted: those whose addresses of this family are all private.
/// `addresses` are those of the machine, each with the index of its link.
pub fn private_links(addresses: &[(u32, IpAddr)], family: IpFamily) -> Vec<u32> {
    let mut is_private: BTreeMap<u32, bool> = BTreeMap::new();
    for (link, address) in addresses.iter().filter(|(_, address)| family.has(*address)) {
        *is_private.entry(*link).or_insert(true) &= cidr::is_private(*address);
    }
    is_private.into_iter().filter(|(_, is_private)| *is_private).map(|(link, _)| link).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_address_closes_its_link_for_its_own_family_only() {
        let addresses = [
            (2, "203.0.113.5"),
            (2, "192.168.130.5"),
            (2, "fd00::5"),
            (3, "192.168.1.5"),
            (3, "2001:db8::5"),
            (4, "100.64.0.5"),
        ];
        let addresses = addresses.map(|(link, address)| (link, address.parse().unwrap()));

        assert_eq!(private_links(&addresses, IpFamily::V4), [3, 4]);
        assert_eq!(private_links(&addresses, IpFamily::V6), [2]);
    }
}
