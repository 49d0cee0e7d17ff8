//! Keeps pods away from link-local addresses, where providers serve the machine's cloud-init data and credentials.

use copepod_primitives::cidr::{self, IpNet};

use crate::{
    netfilter::{
        base_chains::{BaseChainParams, DNS_PORT, MANGLE, NetfilterHook, NftChain, hooked, inner, refused},
        expressions::{
            NftCompare::Equal,
            NftRule,
            NftVerdict::{Accept, Goto},
            PacketField::{Destination, Source},
        },
    },
    services::Protocol,
};

/// IPv6 forwards nothing to `fe80::/10`, so providers use unique local addresses instead.
const RANGES: [&str; 6] = [
    "169.254.0.0/16",
    // AWS
    "fd00:ec2::/64",
    // Google Cloud
    "fd20:ce::254/128",
    // Akamai (Linode)
    "fd00:a9fe:a9fe::1/128",
    // Oracle Cloud
    "fd00:c1::a9fe:a9fe/128",
    // Scaleway
    "fd00:42::42/128",
];

pub fn chains(params: &BaseChainParams) -> Vec<NftChain> {
    if params.allows_link_local {
        return Vec::new();
    }
    let layout = &params.layout;
    let rule = || NftRule::new(layout.family);

    let mut guard = vec![rule().ct_reply().verdict(&Accept)];
    // Some providers run the machine's name server there, which pods with `dnsPolicy: Default` ask directly.
    guard.extend([Protocol::Udp, Protocol::Tcp].map(|it| rule().protocol(it).port(DNS_PORT).verdict(&Accept)));
    guard.extend(layout.pods.iter().flat_map(|pods| refused(&rule().within(Source, Equal, *pods))));

    let is_outside = |range: &IpNet| layout.pods.iter().chain(&layout.services).all(|own| !cidr::overlap(*own, *range));
    let ranges = RANGES.map(|range| cidr::parse_range(range).expect("the ranges are valid"));
    let ranges = ranges.into_iter().filter(|range| layout.family.has(range.addr()) && is_outside(range));
    let entries = ranges.map(|range| rule().within(Destination, Equal, range).verdict(&Goto("link_local".to_owned())));
    vec![
        inner("link_local", guard),
        hooked("link_local_in", "filter", NetfilterHook::Prerouting, MANGLE + 2, entries.collect()),
    ]
}
