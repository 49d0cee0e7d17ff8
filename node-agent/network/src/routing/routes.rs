//! Routes to the pods of other nodes.
//!
//! They are marked with a protocol number of our own, so that a restarted agent finds the routes of its predecessor and
//! removes those to nodes that have left the cluster meanwhile.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use copepod_primitives::cidr::{IpFamily, IpNet, Ipv4Net};
use futures::TryStreamExt;
use rtnetlink::{
    Handle, RouteMessageBuilder,
    packet_route::route::{
        RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteType,
    },
};

use crate::error::NetworkError;

/// The protocol number of our routes, which no other known program uses (iproute2's rt_protos).
pub const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(122);

/// A range of pod addresses and its next hop: the node that has the range, or the end of its tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodRoute {
    pub range: Ipv4Net,
    pub hop: Ipv4Addr,
}

impl PodRoute {
    /// The first address of a range belongs to the end of the node's tunnel.
    pub fn is_tunnel(self) -> bool {
        self.hop == self.range.network()
    }
}

/// Behind any route of the machine's own.
const SERVICES_METRIC: u32 = 2000;

/// A route of ours to this range.
pub fn to(range: IpNet) -> RouteMessageBuilder<IpAddr> {
    let mut route = RouteMessageBuilder::<IpAddr>::new();
    *route.get_mut() = match range {
        IpNet::V4(it) => {
            RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(it.network(), it.prefix_len()).build()
        }
        IpNet::V6(it) => {
            RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(it.network(), it.prefix_len()).build()
        }
    };
    route.protocol(ROUTE_PROTOCOL)
}

pub fn via(mut route: RouteMessage, hop: IpAddr) -> RouteMessage {
    route.attributes.push(RouteAttribute::Gateway(hop.into()));
    route
}

/// Programs of the machine need some route to a cluster IP before the rules translate it.
pub async fn add_services(handle: &Handle, link: u32, ranges: &[IpNet]) -> Result<(), NetworkError> {
    for range in ranges {
        let route = to(*range).output_interface(link).priority(SERVICES_METRIC).build();
        let added = handle.route().add(route).replace().execute().await;
        added.map_err(|error| NetworkError::netlink("adding the route to Services", error))?;
    }
    Ok(())
}

/// Behind the routes to pods, also those through WireGuard.
const REFUSAL_METRIC: u32 = 20;

/// Refuses packets for the addresses in these ranges that no other route leads to, which would take the default route.
pub async fn add_unreachable(handle: &Handle, ranges: &[IpNet]) -> Result<(), NetworkError> {
    for range in ranges {
        let refusal = to(*range).kind(RouteType::Unreachable).priority(REFUSAL_METRIC).build();
        let added = handle.route().add(refusal).replace().execute().await;
        added.map_err(|error| NetworkError::netlink("adding an unreachable route", error))?;
    }
    Ok(())
}

/// Removes our routes that refuse packets.
pub async fn remove_unreachable(handle: &Handle) -> Result<(), NetworkError> {
    let ipv6 = all(handle, IpFamily::V6).await.unwrap_or_default();
    for route in all(handle, IpFamily::V4).await?.into_iter().chain(ipv6) {
        if route.header.protocol == ROUTE_PROTOCOL && route.header.kind == RouteType::Unreachable {
            let removed = handle.route().del(route).execute().await;
            removed.map_err(|error| NetworkError::netlink("removing an unreachable route", error))?;
        }
    }
    Ok(())
}

/// Removes our routes to other nodes whose ranges are not wanted, and returns the ranges of the rest.
pub async fn retain_with_hop(
    handle: &Handle,
    family: IpFamily,
    is_wanted: impl Fn(&IpNet) -> bool,
) -> Result<BTreeSet<IpNet>, NetworkError> {
    let mut kept = BTreeSet::new();
    for (range, hop) in all(handle, family).await?.iter().filter_map(range_and_hop) {
        if is_wanted(&range) {
            kept.insert(range);
        } else if let Err(error) = handle.route().del(via(to(range).build(), hop)).execute().await {
            tracing::debug!(%range, %error, "cannot remove a route to another node");
        }
    }
    Ok(kept)
}

/// Of one of our routes to another node.
fn range_and_hop(route: &RouteMessage) -> Option<(IpNet, IpAddr)> {
    let address = |address: &RouteAddress| match address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
        _ => None,
    };
    let (mut base, mut hop) = (None, None);
    for attribute in route.attributes.iter().filter(|_| route.header.protocol == ROUTE_PROTOCOL) {
        match attribute {
            RouteAttribute::Destination(found) => base = address(found),
            RouteAttribute::Gateway(found) => hop = address(found),
            _ => {}
        }
    }
    Some((IpNet::new(base?, route.header.destination_prefix_length).ok()?, hop?))
}

/// `tunnel`: the tunnel's interface, for a route through it.
pub async fn add(handle: &Handle, route: PodRoute, tunnel: Option<u32>) -> Result<(), NetworkError> {
    let message = match tunnel {
        Some(index) => to(route.range.into()).output_interface(index).onlink(),
        None => to(route.range.into()),
    };
    let added = handle.route().add(via(message.build(), route.hop.into())).replace().execute().await;
    added.map_err(|error| NetworkError::netlink("adding a route to another node", error))
}

/// How another node itself is reached.
pub struct NodeRoute {
    /// The node is on one of our links, without a router in between.
    pub is_on_link: bool,
    /// The interface through which it is reached.
    pub link: Option<u32>,
}

pub async fn route_to_node(handle: &Handle, node: Ipv4Addr) -> Result<NodeRoute, NetworkError> {
    let asked = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(node, 32).build();
    let found = handle.route().get(asked).execute().try_next().await;
    let found = found.map_err(|error| NetworkError::netlink("looking up the route to another node", error))?;
    let Some(route) = found else { return Ok(NodeRoute { is_on_link: false, link: None }) };
    let passes_others =
        |attribute: &RouteAttribute| matches!(attribute, RouteAttribute::Gateway(_) | RouteAttribute::Via(_));
    Ok(NodeRoute { is_on_link: !route.attributes.iter().any(passes_others), link: output(&route) })
}

pub fn output(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })
}

/// Removes a route. It is no error if it does not exist.
pub async fn remove(handle: &Handle, route: PodRoute) {
    if let Err(error) = handle.route().del(via(to(route.range.into()).build(), route.hop.into())).execute().await {
        tracing::debug!(range = %route.range, %error, "cannot remove a route to another node");
    }
}

/// Our routes that exist in the kernel.
pub async fn installed(handle: &Handle) -> Result<BTreeSet<PodRoute>, NetworkError> {
    let of_ipv4 = |found| match found {
        (IpNet::V4(range), IpAddr::V4(hop)) => Some(PodRoute { range, hop }),
        _ => None,
    };
    Ok(all(handle, IpFamily::V4).await?.iter().filter_map(range_and_hop).filter_map(of_ipv4).collect())
}

/// The interface of the default route.
pub async fn uplink(handle: &Handle) -> Option<u32> {
    uplink_for(handle, IpFamily::V4).await
}

/// The link of a family's default route, or else of the other's.
pub async fn uplink_for(handle: &Handle, family: IpFamily) -> Option<u32> {
    for family in [family].into_iter().chain(IpFamily::ALL.into_iter().filter(|other| *other != family)) {
        let is_default = |route: &&RouteMessage| {
            route.header.destination_prefix_length == 0 && route.header.kind == RouteType::Unicast
        };
        if let Some(route) = all(handle, family).await.ok()?.iter().find(is_default) {
            return output(route);
        }
    }
    None
}

/// A route of the main table that is not marked as ours. Those to the pods of this node are among them.
pub struct MachineRoute {
    /// `None` for a default route.
    pub range: Option<IpNet>,
    pub link: Option<u32>,
    /// It discards packets.
    pub is_refusal: bool,
}

pub async fn of_machine(handle: &Handle, family: IpFamily) -> Result<Vec<MachineRoute>, NetworkError> {
    let read = |route: &RouteMessage| {
        let base = route.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => Some(IpAddr::V4(*address)),
            RouteAttribute::Destination(RouteAddress::Inet6(address)) => Some(IpAddr::V6(*address)),
            _ => None,
        });
        let range = base.and_then(|base| IpNet::new(base, route.header.destination_prefix_length).ok());
        let is_refusal =
            [RouteType::BlackHole, RouteType::Unreachable, RouteType::Prohibit].contains(&route.header.kind);
        MachineRoute { range, link: output(route), is_refusal }
    };
    let is_meant = |route: &&RouteMessage| {
        route.header.table == RouteHeader::RT_TABLE_MAIN && route.header.protocol != ROUTE_PROTOCOL
    };
    Ok(all(handle, family).await?.iter().filter(is_meant).map(read).collect())
}

/// The table in which the kernel finds the route to an address; `None` if it finds none.
pub async fn table_for(handle: &Handle, address: IpAddr) -> Option<u32> {
    let mut asked = to(address.into()).protocol(RouteProtocol::Unspec).build();
    asked.header.table = RouteHeader::RT_TABLE_UNSPEC;
    asked.header.kind = RouteType::Unspec;
    // IPv6 always names the table, and rejects the flag.
    asked.header.flags.set(RouteFlags::LookupTable, address.is_ipv4());
    let route = handle.route().get(asked).execute().try_next().await.ok()??;
    let of = |attribute: &RouteAttribute| if let RouteAttribute::Table(it) = attribute { Some(*it) } else { None };
    route.attributes.iter().find_map(of)
}

pub async fn all(handle: &Handle, family: IpFamily) -> Result<Vec<RouteMessage>, NetworkError> {
    let any = match family {
        IpFamily::V4 => RouteMessageBuilder::<Ipv4Addr>::new().build(),
        IpFamily::V6 => RouteMessageBuilder::<Ipv6Addr>::new().build(),
    };
    let (wanted, asked) = (any.header.address_family, handle.route().get(any).execute());
    let mut all: Vec<RouteMessage> =
        asked.try_collect().await.map_err(|error| NetworkError::netlink("listing routes", error))?;
    all.retain(|route| route.header.address_family == wanted);
    Ok(all)
}
