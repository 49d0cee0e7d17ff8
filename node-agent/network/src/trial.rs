//! What a check of the machine needs of the network: to try the kernel's features, and to list the machine's routes.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
};

use copepod_primitives::cidr::{IpFamily, IpNet, Ipv4Net};
use rtnetlink::{
    LinkUnspec, LinkVeth,
    packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType},
};

pub use crate::routing::probe::PORT as PROBE_PORT;
use crate::{
    DataPathChanges, DnsPlacement, NetworkError, NetworkLayout, NodeNetwork, NodeNetworkConfig, TunnelMode,
    routing::{WIREGUARD_NAME, links, routes, vxlan},
    wireguard,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkFeature {
    Veth,
    Nftables,
    Vxlan,
    /// That of the kernel, or else a TUN device.
    Wireguard,
}

/// The pod range and the address of the node in a trial.
const OWN: (Ipv4Net, Ipv4Addr) = (Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 24), Ipv4Addr::new(192, 0, 2, 1));

/// Uses a feature as a node does, and removes nothing: the thread must be in a network namespace of its own.
pub async fn run(feature: NetworkFeature, state_dir: PathBuf) -> Result<(), NetworkError> {
    let handle = links::connect()?;
    let layout = NetworkLayout::default();
    let loopback = LinkUnspec::new_with_index(links::expect(&handle, "lo").await?).up().build();
    handle.link().set(loopback).execute().await.map_err(|error| NetworkError::netlink("bringing lo up", error))?;
    match feature {
        NetworkFeature::Veth => {
            let added = handle.link().add(LinkVeth::new("cpdtrial", "eth0").build()).execute().await;
            added.map_err(|error| NetworkError::netlink("netlink", error))
        }
        NetworkFeature::Nftables => {
            let config = NodeNetworkConfig {
                state_dir,
                dns: DnsPlacement::InProcess { resolv_conf: "/dev/null".into() },
                layout,
                tunnel: TunnelMode::Auto,
                connects_pods: true,
            };
            NodeNetwork::open(config).await?.change(DataPathChanges::default()).await
        }
        NetworkFeature::Vxlan => vxlan::open(&handle, OWN, None).await.map(drop),
        NetworkFeature::Wireguard => wireguard::open(&handle, (OWN.0, false), &layout, 1420).await.map(drop),
    }
}

/// A network that the machine reaches, or an address of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineNetwork {
    pub range: IpNet,
    pub interface: String,
    pub is_on_link: bool,
}

/// The routes of all tables, except those that a node has made.
pub async fn machine_routes() -> Result<Vec<MachineNetwork>, NetworkError> {
    let handle = links::connect()?;
    let mut all = routes::all(&handle, IpFamily::V4).await?;
    // A kernel may have no IPv6.
    all.extend(routes::all(&handle, IpFamily::V6).await.unwrap_or_default());
    Ok(all.iter().filter_map(machine_route).collect())
}

fn machine_route(route: &RouteMessage) -> Option<MachineNetwork> {
    let header = &route.header;
    if header.protocol == routes::ROUTE_PROTOCOL || ![RouteType::Unicast, RouteType::Local].contains(&header.kind) {
        return None;
    }
    let mut base = None;
    let mut index = None;
    let mut is_on_link = true;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => base = Some(IpAddr::V4(*address)),
            RouteAttribute::Destination(RouteAddress::Inet6(address)) => base = Some(IpAddr::V6(*address)),
            RouteAttribute::Oif(found) => index = Some(*found),
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => is_on_link = false,
            _ => {}
        }
    }
    let interface = nix::net::if_::if_indextoname(index?).ok()?.into_string().ok()?;
    // The address of the DNS service is on the loopback interface.
    let is_ours = interface.starts_with("cpd") || ["lo", vxlan::NAME, WIREGUARD_NAME].contains(&interface.as_str());
    let range = IpNet::new(base?, header.destination_prefix_length).ok()?;
    (!is_ours).then_some(MachineNetwork { range, interface, is_on_link })
}
