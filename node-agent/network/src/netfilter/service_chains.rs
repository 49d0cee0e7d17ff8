//! Chains that elements refer to, shared by all services.

use std::time::Duration;

use copepod_primitives::cidr::IpFamily;

use crate::netfilter::{
    base_chains::NODE_PORT_MARK,
    expressions::{
        NftRule,
        PacketField::{self, Destination, OriginalDestination, OriginalPort, OriginalSource, Port, Random, Source},
    },
    maps::{AFFINITY, ALL_PORTS_ENDPOINTS, NODE_KEY},
};

/// Services share a chain if their numbers of endpoints round up to the same multiple of this. When an element gets another
/// chain, the kernel walks all maps of chains to look for loops, at a cost that grows with the number of services. So most
/// changes of endpoints should not cause that; and each further rule of a chain may cost a new connection a look-up.
const SLOTS_STEP: u32 = 4;

/// The number of slots for this many endpoints, which take the first ones.
pub fn slots_for(n_endpoints: usize) -> u32 {
    (n_endpoints as u32).next_multiple_of(SLOTS_STEP)
}

/// A shared chain. Its name determines its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceChain {
    /// Draws one of `slots` slots, and one of fewer each time that it is empty. The draw among as many as there are
    /// endpoints always hits, so all are equally likely. If `sticky`, a client that is in the affinity map keeps its
    /// endpoint.
    Pick { family: FrontendKind, slots: u32, sticky: bool },
    /// Draws in the same way for a cluster IP with all ports, and keeps the packet's port.
    PickForAllPorts { slots: u32 },
    /// Records the endpoint of a client in the affinity map, with this timeout.
    Record(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FrontendKind {
    Service,
    /// A node port, with the endpoints on all nodes.
    Port,
    /// A node port, with the endpoints on this node.
    Kept,
    /// An external address, with the endpoints on all nodes.
    Outer,
    /// An external address, with the endpoints on this node.
    OuterKept,
}

impl FrontendKind {
    /// The map whose elements refer to these chains.
    pub fn fronts(self) -> &'static str {
        match self {
            FrontendKind::Service => "services",
            FrontendKind::Port => "node_ports",
            FrontendKind::Kept => "kept_ports",
            FrontendKind::Outer => "outer_services",
            FrontendKind::OuterKept => "outer_kept",
        }
    }

    /// The map in which these chains look up endpoints. External addresses are never addresses of the cluster, so both
    /// may share a map.
    pub fn endpoints(self) -> &'static str {
        match self {
            FrontendKind::Service | FrontendKind::Outer => "endpoints",
            FrontendKind::Port => "node_endpoints",
            FrontendKind::Kept => "kept_endpoints",
            FrontendKind::OuterKept => "outer_kept_endpoints",
        }
    }
}

impl ServiceChain {
    pub fn name(self) -> String {
        match self {
            ServiceChain::Pick { family, slots, sticky } => {
                let family = match family {
                    FrontendKind::Service => "pick",
                    FrontendKind::Port => "port",
                    FrontendKind::Kept => "keep",
                    FrontendKind::Outer => "outer",
                    FrontendKind::OuterKept => "outer-keep",
                };
                format!("{family}-{slots}{}", if sticky { "-sticky" } else { "" })
            }
            ServiceChain::PickForAllPorts { slots } => format!("all-ports-{slots}"),
            ServiceChain::Record(time) => format!("record-{}", time.as_secs()),
        }
    }

    pub fn rules(self, ip_family: IpFamily) -> Vec<NftRule> {
        match self {
            ServiceChain::Record(time) => {
                let fields = [OriginalSource, OriginalDestination, PacketField::Protocol, OriginalPort];
                vec![NftRule::new(ip_family).update_map(&fields, AFFINITY, time)]
            }
            ServiceChain::PickForAllPorts { slots } => {
                let draw =
                    |below| NftRule::new(ip_family).dnat_address(&[Destination, Random(below)], ALL_PORTS_ENDPOINTS);
                (0..SLOTS_STEP).map(|fewer| draw(slots - fewer)).collect()
            }
            ServiceChain::Pick { family, slots, sticky } => {
                let address: &[PacketField] = match family {
                    FrontendKind::Service | FrontendKind::Outer | FrontendKind::OuterKept => &[Destination],
                    FrontendKind::Port | FrontendKind::Kept => &[],
                };
                let marked = matches!(family, FrontendKind::Port | FrontendKind::Outer)
                    .then(|| NftRule::new(ip_family).mark(NODE_PORT_MARK));
                let before = [Source, Destination, PacketField::Protocol, Port];
                let again = sticky.then(|| NftRule::new(ip_family).dnat(&before, AFFINITY));
                let draw = |below| {
                    NftRule::new(ip_family).dnat(&[address, NODE_KEY, &[Random(below)]].concat(), family.endpoints())
                };
                marked.into_iter().chain(again).chain((0..SLOTS_STEP).map(|fewer| draw(slots - fewer))).collect()
            }
        }
    }
}
