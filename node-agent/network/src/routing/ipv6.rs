//! The IPv6 addresses and routes of a dual-stack cluster.
//!
//! They follow from those of IPv4 (`Ipv6PodRange`). Between nodes, IPv6 always goes through the tunnel or WireGuard, so
//! it needs nothing of the machines' own network.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use copepod_primitives::cidr::{IpFamily, IpNet, Ipv4Net, Ipv6PodRange};
use rtnetlink::{
    Handle,
    packet_route::{
        address::AddressHeaderFlags,
        neighbour::{NeighbourFlags, NeighbourState},
    },
};

use crate::{
    error::NetworkError,
    routing::{links, routes, vxlan},
};

/// The kernel turns IPv6 off on a link with a smaller MTU.
pub const MTU_MIN: u32 = 1280;

const SETTINGS: &str = "/proc/sys/net/ipv6/conf";

fn failed(what: &'static str) -> impl Fn(rtnetlink::Error) -> NetworkError {
    move |error| NetworkError::netlink(what, error)
}

/// False if the kernel was built or booted without it.
pub fn kernel_has_ipv6() -> bool {
    fs::exists(SETTINGS).unwrap_or(false)
}

/// A router ignores router advertisements unless `accept_ra` is 2, and the machine would lose its default route.
pub fn enable_forwarding() -> Result<(), NetworkError> {
    let interfaces = fs::read_dir(SETTINGS).map_err(|error| NetworkError::io(SETTINGS, error))?;
    for interface in interfaces.flatten() {
        let (name, path) = (interface.file_name().to_string_lossy().into_owned(), interface.path());
        let is_on = |setting: &str| fs::read_to_string(path.join(setting)).is_ok_and(|value| value.trim() == "1");
        let is_uplink = !name.starts_with("cp") && !["all", "default", "lo"].contains(&name.as_str());
        if is_uplink && is_on("accept_ra") && !is_on("forwarding") {
            links::set(&format!("{SETTINGS}/{name}/accept_ra"), "2")?;
        }
    }
    links::set(&format!("{SETTINGS}/all/forwarding"), "1")
}

/// Turns IPv6 on at one of our links, without a second's wait for duplicate addresses.
pub fn enable_at(link: &str) -> Result<(), NetworkError> {
    let mut settings = ["accept_ra", "accept_dad", "disable_ipv6"].into_iter();
    settings.try_for_each(|name| links::set(&format!("{SETTINGS}/{link}/{name}"), "0"))
}

/// Without IPv6 rules, a pod could bypass its boundary through the link-local address of its node.
pub fn disable_at(link: &str) -> Result<(), NetworkError> {
    let setting = format!("{SETTINGS}/{link}/disable_ipv6");
    // The setting is missing if the kernel has no IPv6, or the link's MTU is too small for it.
    if fs::exists(&setting).unwrap_or(true) { links::set(&setting, "1") } else { Ok(()) }
}

pub async fn add_address(handle: &Handle, link: u32, address: Ipv6Addr) -> Result<(), NetworkError> {
    let mut adding = handle.address().add(link, IpAddr::V6(address), 128).replace();
    adding.message_mut().header.flags = AddressHeaderFlags::Nodad;
    adding.execute().await.map_err(failed("adding an IPv6 address"))
}

/// Routes a range to the next hop with this hardware address. The hop needs no IP address: `name` makes one up.
pub async fn add_route(handle: &Handle, link: u32, to: IpNet, name: Ipv4Addr, mac: &[u8]) -> Result<(), NetworkError> {
    let hop = Ipv6PodRange(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)).address(name);
    let neighbour = handle.neighbours().add(link, IpAddr::V6(hop)).link_layer_address(mac);
    let neighbour = neighbour.state(NeighbourState::Permanent).flags(NeighbourFlags::empty()).replace();
    neighbour.execute().await.map_err(failed("adding an IPv6 neighbour"))?;
    let route = routes::via(routes::to(to).output_interface(link).build(), hop.into());
    handle.route().add(route).replace().execute().await.map_err(failed("adding an IPv6 route"))
}

/// The routes through the tunnel to the pods of other nodes.
#[derive(Default)]
pub struct Ipv6Peers {
    /// The tunnel's interface, and the nodes that were added to it.
    added: (u32, BTreeMap<Ipv4Net, Ipv4Addr>),
}

impl Ipv6Peers {
    /// A failure does not keep other nodes from being reached.
    pub async fn set(
        &mut self,
        handle: &Handle,
        tunnel: u32,
        pods: Ipv6PodRange,
        wanted: &BTreeMap<Ipv4Net, Ipv4Addr>,
    ) -> Result<(), NetworkError> {
        let (former_tunnel, mut added) = std::mem::take(&mut self.added);
        let ranges: BTreeSet<IpNet> = wanted.keys().map(|range| pods.range(*range).into()).collect();
        let routed = routes::retain_with_hop(handle, IpFamily::V6, |range| ranges.contains(range)).await?;
        added.retain(|range, node| {
            former_tunnel == tunnel && wanted.get(range) == Some(&*node) && routed.contains(&pods.range(*range).into())
        });
        let mut outcome = Ok(());
        for (&range, &node) in wanted {
            if added.contains_key(&range) {
                continue;
            }
            let add = async {
                vxlan::add_peer(handle, tunnel, range, node).await?;
                add_route(handle, tunnel, pods.range(range).into(), range.network(), &vxlan::vtep_mac(node)).await
            };
            match add.await {
                Ok(()) => drop(added.insert(range, node)),
                failure => outcome = outcome.and(failure),
            }
        }
        self.added = (tunnel, added);
        outcome
    }
}
