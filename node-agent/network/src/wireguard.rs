//! The WireGuard interface of a node: the kernel's, or a persistent TUN device for the userspace implementation.
//!
//! All pod ranges are routed to it, and only nodes that are reached in plain text have a more specific route. A second
//! route without an interface lies behind that one, so packets are refused, not sent in plain text, if it disappears.
//! It stays when the last peer goes, since pods may still send to the former addresses.

mod kernel;

use std::{
    fs::File,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    os::fd::AsRawFd,
};

use copepod_primitives::cidr::{IpFamily, IpNet, Ipv4Net, Ipv6PodRange};
use futures::TryStreamExt;
use nix::{errno::Errno, libc};
use rtnetlink::{
    Handle, LinkUnspec, LinkWireguard,
    packet_route::{
        address::AddressAttribute,
        link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage},
        route::{RouteAttribute, RouteMetric, RouteScope},
    },
};
use socket2::{Domain, Socket, Type};

pub use self::kernel::{KernelWireguard, WireguardKey, WireguardPeerStats};
pub use crate::routing::WIREGUARD_PORT as PORT;
use crate::{
    NetworkLayout,
    error::NetworkError,
    routing::{WIREGUARD_NAME as NAME, ipv6, links, probe, routes, rules::WIREGUARD_TABLE},
};

/// The size of the outer headers over IPv6.
pub const OVERHEAD: u32 = 80;

/// Routes in plain text have the metric zero, and so come first.
const METRIC: u32 = 10;

/// The interface as it is set up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct WireguardInterface {
    pub index: u32,
    pub is_kernel: bool,
    pub mtu: u32,
    /// The first address of the `Ipv6PodRange` of a dual-stack cluster.
    #[serde(default)]
    pub ipv6_pods: Option<Ipv6Addr>,
}

impl WireguardInterface {
    /// The ranges of the node with this pod range.
    pub fn ranges(self, node: Ipv4Net) -> impl Iterator<Item = IpNet> {
        [node.into()].into_iter().chain(self.ipv6_pods.map(|pods| Ipv6PodRange(pods).range(node).into()))
    }
}

fn failed(what: &'static str) -> impl Fn(rtnetlink::Error) -> NetworkError {
    move |error| NetworkError::netlink(what, error)
}

/// Creates the interface with the first address of `own`, and routes all pods to it. Repeating it changes nothing.
pub(crate) async fn open(
    handle: &Handle,
    (own, is_ipv6_only): (Ipv4Net, bool),
    layout: &NetworkLayout,
    mtu: u32,
) -> Result<WireguardInterface, NetworkError> {
    let pods: Vec<IpNet> = layout.families().flat_map(|family| family.pods).collect();
    routes::add_unreachable(handle, &pods).await?;
    if links::find(handle, NAME).await?.is_none()
        && let Err(error) = handle.link().add(LinkWireguard::new(NAME).build()).execute().await
    {
        tracing::info!(%error, "the kernel has no WireGuard; using the userspace implementation");
        let what =
            "the kernel has no WireGuard, and /dev/net/tun is unusable (run `modprobe wireguard` or `modprobe tun`)";
        open_tun().map_err(|error| NetworkError::io(what, error))?;
    }
    let link = links::find(handle, NAME).await?.ok_or_else(|| NetworkError::Other(format!("{NAME} is missing")))?;
    let (index, address) = (link.header.index, IpAddr::V4(own.network()));
    let held = handle.address().get().set_link_index_filter(index).execute().try_collect::<Vec<_>>().await;
    for former in held.map_err(failed("listing addresses"))? {
        if !layout
            .pod_addresses(own.network())
            .into_iter()
            .any(|it| former.attributes.contains(&AddressAttribute::Address(it)))
        {
            let _ = handle.address().del(former).execute().await;
        }
    }
    let added = handle.address().add(index, address, 32).replace().execute().await;
    added.map_err(failed("adding the address of the WireGuard interface"))?;
    let up = LinkUnspec::new_with_index(index).mtu(mtu).up().build();
    handle.link().set(up).execute().await.map_err(failed("bringing the WireGuard interface up"))?;
    for (setting, value) in links::LINK_SETTINGS {
        links::sysctl(&format!("conf/{NAME}/{setting}"), value)?;
    }
    let ipv6_pods = layout.added.ipv6_pods;
    if let Some(pods) = ipv6_pods {
        ipv6::enable_at(NAME)?;
        ipv6::add_address(handle, index, pods.address(own.network())).await?;
    }
    for family in layout.families().filter(|_| is_ipv6_only) {
        routes::add_services(handle, index, &family.services).await?;
    }
    for range in &pods {
        let route = routes::to(*range).output_interface(index).scope(RouteScope::Link).priority(METRIC).build();
        handle.route().add(route).replace().execute().await.map_err(failed("adding a route through WireGuard"))?;
    }
    // In two halves, because `routes::uplink` takes the link of a default route in any table for the uplink.
    for half in layout.families().flat_map(|family| halves(family.family)) {
        let route = routes::to(half).output_interface(index).table_id(WIREGUARD_TABLE).build();
        handle.route().add(route).replace().execute().await.map_err(failed("adding a route through WireGuard"))?;
    }
    Ok(WireguardInterface { index, is_kernel: is_kernel(&link), mtu, ipv6_pods: ipv6_pods.map(|pods| pods.0) })
}

/// All addresses of a family.
fn halves(family: IpFamily) -> [IpNet; 2] {
    [0_u8, 0x80].map(|first| match family {
        IpFamily::V4 => IpNet::new_assert([first, 0, 0, 0].into(), 1),
        IpFamily::V6 => IpNet::new_assert(Ipv6Addr::from_bits(u128::from(first) << 120).into(), 1),
    })
}

fn is_kernel(link: &LinkMessage) -> bool {
    let kind = LinkInfo::Kind(InfoKind::Wireguard);
    link.attributes.iter().any(|attribute| matches!(attribute, LinkAttribute::LinkInfo(infos) if infos.contains(&kind)))
}

pub(crate) async fn remove(handle: &Handle) -> Result<(), NetworkError> {
    match links::index_of(handle, NAME).await? {
        Some(index) => handle.link().del(index).execute().await.map_err(failed("removing the WireGuard interface")),
        None => Ok(()),
    }
}

/// Attaches to the TUN device, which is created if it is missing and stays when the file is closed. Each packet has a
/// `virtio_net_hdr` before it, and may be a TCP segment of up to 64 KiB without a checksum.
pub fn open_tun() -> io::Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun")?;
    // SAFETY: `ifreq` is plain data, for which zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name.iter_mut().zip(NAME.bytes()).for_each(|(place, byte)| *place = byte as libc::c_char);
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4);
    // SAFETY: the first call reads and writes an `ifreq` that outlives it, and the others take a number.
    unsafe {
        Errno::result(libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request))?;
        Errno::result(libc::ioctl(file.as_raw_fd(), libc::TUNSETPERSIST, 1 as libc::c_ulong))?;
        Errno::result(libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, offloads))?;
    }
    Ok(file)
}

/// Lowers the MTU towards one node's pods; `None` restores that of the interface.
pub async fn set_path_mtu(interface: WireguardInterface, range: Ipv4Net, mtu: Option<u32>) -> Result<(), NetworkError> {
    let handle = links::connect()?;
    for range in interface.ranges(range) {
        let mut route =
            routes::to(range).output_interface(interface.index).scope(RouteScope::Link).priority(METRIC).build();
        let Some(mtu) = mtu.map(|mtu| if range.addr().is_ipv6() { mtu.max(ipv6::MTU_MIN) } else { mtu }) else {
            // Mostly there is no such route.
            let _ = handle.route().del(route).execute().await;
            continue;
        };
        route.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)]));
        handle.route().add(route).replace().execute().await.map_err(failed("setting the MTU of a route"))?;
    }
    Ok(())
}

/// Whether the node with the pod range `other` answers a probe of this size from the node with the range `own`.
pub async fn answers(own: Ipv4Net, other: Ipv4Net, size: u32) -> bool {
    probe::any_answers(probe::address(own), vec![probe::address(other)], size).await
}

/// Sends a packet through WireGuard to the node with this pod range, even if its pods have a plain route. The packet
/// starts a handshake, and gets no answer.
pub fn start_handshake(other: Ipv4Net) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM.nonblocking(), None)?;
    socket.bind_device(Some(NAME.as_bytes()))?;
    socket.send_to(&[0], &SocketAddr::from((probe::address(other), probe::PORT)).into()).map(drop)
}
