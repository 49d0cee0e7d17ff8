//! The table's maps and sets, which rules look up.

use crate::netfilter::expressions::PacketField::{self, Destination, Port, Random, Source};

/// The endpoint of each client of services with session affinity. Rules add its elements, and they are kept when the
/// rules are replaced. When the map is full, new clients get a random endpoint each time.
pub const AFFINITY: &str = "affinity";
const CLIENTS_MAX: u32 = 262_144;

/// The values of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapData {
    /// No values: it is a set.
    Membership,
    Verdict,
    AddressAndPort,
}

pub struct NftMap<'a> {
    pub name: &'a str,
    /// The parts of a key.
    pub key: &'a [PacketField],
    pub data: MapData,
    /// The maximum number of elements, for a map to which rules add elements with a timeout.
    pub dynamic_size: Option<u32>,
}

/// Keys of node ports have no address. The keys of endpoints end with an index, which is chosen at random.
pub const NODE_KEY: &[PacketField] = &[PacketField::Protocol, Port];
const NODE_ENDPOINT_KEY: &[PacketField] = &[PacketField::Protocol, Port, Random(0)];
pub const SERVICE_KEY: &[PacketField] = &[Destination, PacketField::Protocol, Port];
const SERVICE_ENDPOINT_KEY: &[PacketField] = &[Destination, PacketField::Protocol, Port, Random(0)];

/// Cluster IPs that lead to their pods on all ports, and their endpoints, whose ports are unused.
pub const ALL_PORTS: &str = "all_ports";
pub const ALL_PORTS_ENDPOINTS: &str = "all_ports_endpoints";

/// The private ports at single addresses, those at all addresses of this machine, and the numbers of both.
pub const PRIVATE_FRONTS: &str = "private_fronts";
pub const PRIVATE_NODE_PORTS: &str = "private_node_ports";
pub const PRIVATE_NUMBERS: &str = "private_numbers";

/// The addresses of all nodes, however their pods are reached.
pub const NODE_ADDRESSES: &str = "node_addresses";

/// The pods that have a boundary, and their chains.
pub const BOUNDED_IN: &str = "bounded_in";
pub const BOUNDED_OUT: &str = "bounded_out";

pub const MAPS: [NftMap<'static>; 31] = [
    map(ALL_PORTS, &[Destination], MapData::Verdict),
    map(ALL_PORTS_ENDPOINTS, &[Destination, Random(0)], MapData::AddressAndPort),
    map("services", SERVICE_KEY, MapData::Verdict),
    map("endpoints", SERVICE_ENDPOINT_KEY, MapData::AddressAndPort),
    map("node_ports", NODE_KEY, MapData::Verdict),
    map("node_endpoints", NODE_ENDPOINT_KEY, MapData::AddressAndPort),
    map("kept_ports", NODE_KEY, MapData::Verdict),
    map("kept_endpoints", NODE_ENDPOINT_KEY, MapData::AddressAndPort),
    // External addresses of services, their allowed sources, and their endpoints.
    map("outer", &[Destination], MapData::Verdict),
    map("outer_sources", SERVICE_KEY, MapData::Verdict),
    map("outer_services", SERVICE_KEY, MapData::Verdict),
    map("outer_kept", SERVICE_KEY, MapData::Verdict),
    map("outer_kept_endpoints", SERVICE_ENDPOINT_KEY, MapData::AddressAndPort),
    // Ports at external addresses whose service has no endpoints.
    map("unserved", SERVICE_KEY, MapData::Membership),
    map("sticky_services", SERVICE_KEY, MapData::Verdict),
    map("sticky_ports", NODE_KEY, MapData::Verdict),
    map("host_ports", NODE_KEY, MapData::AddressAndPort),
    map("host_address_ports", SERVICE_KEY, MapData::AddressAndPort),
    map(PRIVATE_FRONTS, SERVICE_KEY, MapData::Membership),
    map(PRIVATE_NODE_PORTS, NODE_KEY, MapData::Membership),
    map(PRIVATE_NUMBERS, NODE_KEY, MapData::Membership),
    map(NODE_ADDRESSES, &[Source], MapData::Membership),
    map("isolated_in", &[Destination], MapData::Verdict),
    map("isolated_out", &[Source], MapData::Verdict),
    map(BOUNDED_IN, &[Destination], MapData::Verdict),
    map(BOUNDED_OUT, &[Source], MapData::Verdict),
    map("hairpins", &[Source, Destination], MapData::Membership),
    // The addresses from which other nodes send through the tunnel, and send probes.
    map("nodes", &[Source], MapData::Membership),
    map("node_probes", &[Source], MapData::Membership),
    // The addresses of other nodes that are reached through WireGuard, like their pods.
    map("tunnelled_hosts", &[Destination], MapData::Membership),
    NftMap {
        dynamic_size: Some(CLIENTS_MAX),
        ..map(AFFINITY, &[Source, Destination, PacketField::Protocol, Port], MapData::AddressAndPort)
    },
];

const fn map(name: &'static str, key: &'static [PacketField], data: MapData) -> NftMap<'static> {
    NftMap { name, key, data, dynamic_size: None }
}
