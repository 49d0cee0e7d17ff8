//! Routes to the pods of other nodes.
//!
//! They are marked with a protocol number of our own, so that a restarted agent finds the routes of its predecessor and
//! removes those to nodes that have left the cluster meanwhile.

use std::{collections::BTreeSet, net::Ipv4Addr};

use copepod_primitives::cidr::Ipv4Net;
use futures::TryStreamExt;
use rtnetlink::{
    Handle, RouteMessageBuilder,
    packet_route::{
        AddressFamily,
        route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteType},
    },
};

use crate::error::NetworkError;

/// The protocol number of our routes, which no other known program uses (iproute2's rt_protos).
const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(122);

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

fn message(route: PodRoute) -> RouteMessageBuilder<Ipv4Addr> {
    to(route.range).gateway(route.hop)
}

/// A route of ours to this range.
pub fn to(range: Ipv4Net) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(range.network(), range.prefix_len())
        .protocol(ROUTE_PROTOCOL)
}

/// Removes our routes that refuse packets.
pub async fn remove_unreachable(handle: &Handle) -> Result<(), NetworkError> {
    for route in all(handle).await? {
        if route.header.protocol == ROUTE_PROTOCOL && route.header.kind == RouteType::Unreachable {
            let removed = handle.route().del(route).execute().await;
            removed.map_err(|error| NetworkError::netlink("removing an unreachable route", error))?;
        }
    }
    Ok(())
}

/// `tunnel`: the tunnel's interface, for a route through it.
pub async fn add(handle: &Handle, route: PodRoute, tunnel: Option<u32>) -> Result<(), NetworkError> {
    let message = match tunnel {
        Some(index) => message(route).output_interface(index).onlink(),
        None => message(route),
    };
    let added = handle.route().add(message.build()).replace().execute().await;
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

fn output(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })
}

/// Removes a route. It is no error if it does not exist.
pub async fn remove(handle: &Handle, route: PodRoute) {
    if let Err(error) = handle.route().del(message(route).build()).execute().await {
        tracing::debug!(range = %route.range, %error, "cannot remove a route to another node");
    }
}

/// Our routes that exist in the kernel.
pub async fn installed(handle: &Handle) -> Result<BTreeSet<PodRoute>, NetworkError> {
    let all = all(handle).await?;
    let ours = all.iter().filter(|route| route.header.protocol == ROUTE_PROTOCOL);
    Ok(ours
        .filter_map(|route| {
            let mut base = None;
            let mut hop = None;
            for attribute in &route.attributes {
                match attribute {
                    RouteAttribute::Destination(RouteAddress::Inet(address)) => base = Some(*address),
                    RouteAttribute::Gateway(RouteAddress::Inet(address)) => hop = Some(*address),
                    _ => {}
                }
            }
            Some(PodRoute { range: Ipv4Net::new_assert(base?, route.header.destination_prefix_length), hop: hop? })
        })
        .collect())
}

/// The interface of the default route.
pub async fn uplink(handle: &Handle) -> Option<u32> {
    let all = all(handle).await.ok()?;
    output(all.iter().find(|route| route.header.destination_prefix_length == 0)?)
}

async fn all(handle: &Handle) -> Result<Vec<RouteMessage>, NetworkError> {
    let asked = handle.route().get(RouteMessageBuilder::<Ipv4Addr>::new().build()).execute();
    let mut all: Vec<RouteMessage> =
        asked.try_collect().await.map_err(|error| NetworkError::netlink("listing routes", error))?;
    all.retain(|route| route.header.address_family == AddressFamily::Inet);
    Ok(all)
}
