//! Sockets for ARP and NDP, one for each link and family in which addresses are announced.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv6Addr},
    os::fd::AsRawFd,
};

use copepod_primitives::cidr::{IpFamily, IpNet};
use nix::{
    ifaddrs::{InterfaceAddress, getifaddrs},
    net::if_::InterfaceFlags,
    sys::socket::{LinkAddr, MsgFlags, SockaddrStorage, bind, recvfrom, send},
};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::{Interest, unix::AsyncFd};

use super::{
    arp, ndp,
    request::{MacAddress, NeighborRequest},
};
use crate::{
    error::NetworkError,
    netfilter::base_chains::POD_LINK_PREFIX,
    routing::{links, routes},
};

/// linux/if_ether.h and linux/if_arp.h.
const ETH_P_ARP: u16 = 0x0806;
const ETH_P_IPV6: u16 = 0x86dd;
const ARPHRD_ETHER: u16 = 1;

/// More than a request with its usual options takes.
const FRAME_BYTES_MAX: usize = 256;

/// Older kernels limit the memory of a socket's options to about 300 multicast groups.
const GROUPS_PER_SOCKET: usize = 128;

/// Lets requests and advertisements pass and nothing else, so that other traffic does not wake this process (linux/filter.h).
fn requests_only(family: IpFamily) -> Vec<SockFilter> {
    const LOAD_HALF: u16 = 0x28;
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    let mut filter = match family {
        IpFamily::V4 => vec![SockFilter::new(LOAD_HALF, 0, 0, 20), SockFilter::new(JUMP_IF_EQUAL, 0, 1, 1)],
        IpFamily::V6 => vec![
            SockFilter::new(LOAD_BYTE, 0, 0, ndp::NEXT_HEADER_AT as u32),
            SockFilter::new(JUMP_IF_EQUAL, 0, 4, ndp::ICMPV6.into()),
            SockFilter::new(LOAD_BYTE, 0, 0, ndp::MESSAGE_AT as u32),
            SockFilter::new(JUMP_IF_EQUAL, 1, 0, ndp::SOLICITATION.into()),
            SockFilter::new(JUMP_IF_EQUAL, 0, 1, ndp::ADVERTISEMENT.into()),
        ],
    };
    filter.extend([SockFilter::new(RETURN, 0, 0, FRAME_BYTES_MAX as u32), SockFilter::new(RETURN, 0, 0, 0)]);
    filter
}

/// A link, and the addresses of one family that are asked for there.
#[derive(Clone, Debug, PartialEq)]
pub struct LinkPlace {
    pub name: String,
    pub mac: MacAddress,
    address: LinkAddr,
    family: IpFamily,
}

/// The links on which somebody may ask for these addresses: those with a subnet that contains one. Addresses of other
/// subnets are asked for by routers, on the link of the default route.
pub async fn reachable_links(addresses: &BTreeSet<IpAddr>) -> Result<Vec<(LinkPlace, BTreeSet<IpAddr>)>, NetworkError> {
    let found = getifaddrs().map_err(|error| NetworkError::io("listing links", error.into()))?;
    let mut ethernets: BTreeMap<String, LinkAddr> = BTreeMap::new();
    let mut subnets: BTreeMap<String, Vec<IpNet>> = BTreeMap::new();
    for InterfaceAddress { interface_name: name, flags, address, netmask, .. } in found {
        let Some(address) = address else { continue };
        let is_ours = name.starts_with(POD_LINK_PREFIX) || flags.contains(InterfaceFlags::IFF_LOOPBACK);
        if is_ours || !flags.contains(InterfaceFlags::IFF_UP) {
            continue;
        }
        if let Some(link) = address.as_link_addr().filter(|link| link.hatype() == ARPHRD_ETHER) {
            ethernets.insert(name, *link);
        } else if let Some(subnet) = subnet(&address, netmask.as_ref()) {
            subnets.entry(name).or_default().push(subnet);
        }
    }
    let has = |name: &str, address: &IpAddr| subnets.get(name).into_iter().flatten().any(|it| it.contains(address));
    let is_far = |address: &IpAddr| !ethernets.keys().any(|name| has(name, address));
    let mut places = Vec::new();
    for family in IpFamily::ALL {
        let of_family = || addresses.iter().copied().filter(|address| family.has(*address));
        let uplink = match of_family().any(|address| is_far(&address)) {
            true => routes::uplink_for(&links::connect()?, family).await.map(|index| index as usize),
            false => None,
        };
        for (name, link) in &ethernets {
            let is_asked = |address: &IpAddr| has(name, address) || Some(link.ifindex()) == uplink && is_far(address);
            let place = LinkPlace { name: name.clone(), mac: link.addr().unwrap_or_default(), address: *link, family };
            places.push((place, of_family().filter(is_asked).collect::<BTreeSet<_>>()));
        }
    }
    places.retain(|(_, addresses)| !addresses.is_empty());
    Ok(places)
}

fn subnet(address: &SockaddrStorage, netmask: Option<&SockaddrStorage>) -> Option<IpNet> {
    let ip = |it: &SockaddrStorage| {
        let ipv4 = it.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        ipv4.or(it.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
    };
    IpNet::with_netmask(ip(address)?, ip(netmask?)?).ok().map(|subnet| subnet.trunc())
}

pub struct NeighborLink {
    pub place: LinkPlace,
    addresses: BTreeSet<IpAddr>,
    socket: AsyncFd<Socket>,
    /// Hold the multicast groups of IPv6 addresses. Without them switches and the network card drop solicitations.
    memberships: Vec<Socket>,
}

impl NeighborLink {
    pub fn open(place: LinkPlace) -> io::Result<NeighborLink> {
        let ethertype = if place.family == IpFamily::V4 { ETH_P_ARP } else { ETH_P_IPV6 };
        let protocol = Protocol::from(i32::from(ethertype.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), Some(protocol))?;
        socket.attach_filter(&requests_only(place.family))?;
        bind(socket.as_raw_fd(), &place.address)?;
        // SAFETY: the socket owns its descriptor, and nobody replaces or closes that while it is registered.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(NeighborLink { place, addresses: BTreeSet::new(), socket, memberships: Vec::new() })
    }

    /// Sets the addresses that are asked for on this link.
    pub fn serve(&mut self, addresses: BTreeSet<IpAddr>) -> io::Result<()> {
        if addresses == self.addresses {
            return Ok(());
        }
        let group =
            |address: &IpAddr| if let IpAddr::V6(it) = address { Some(ndp::solicited_node_group(*it)) } else { None };
        let groups = Vec::from_iter(addresses.iter().filter_map(group).collect::<BTreeSet<_>>());
        let join = |groups: &[Ipv6Addr]| {
            let socket = Socket::new(Domain::IPV6, Type::DGRAM.cloexec(), None)?;
            groups.iter().try_for_each(|group| socket.join_multicast_v6(group, self.place.address.ifindex() as u32))?;
            Ok(socket)
        };
        // The old sockets are closed last, so that no group is left in between.
        self.memberships = groups.chunks(GROUPS_PER_SOCKET).map(join).collect::<io::Result<_>>()?;
        self.addresses = addresses;
        Ok(())
    }

    pub fn reaches(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address)
    }

    /// The next frame; `None` if it is no request on this link.
    pub async fn receive(&self) -> io::Result<Option<NeighborRequest>> {
        let mut frame = [0; FRAME_BYTES_MAX];
        let read = |socket: &Socket| Ok(recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame)?);
        let (length, from) = self.socket.async_io(Interest::READABLE, read).await?;
        // Frames of all links arrive until the socket is bound.
        let is_here = from.is_some_and(|from| from.ifindex() == self.place.address.ifindex());
        let read = if self.place.family == IpFamily::V4 { arp::read } else { ndp::read };
        Ok(read(&frame[..length]).filter(|_| is_here))
    }

    pub fn answer(&self, request: &NeighborRequest) {
        let (mac, to) = (self.place.mac, request.sender_mac);
        match (request.target, request.sender) {
            (IpAddr::V4(target), IpAddr::V4(sender)) => self.send(&arp::answer(mac, target, (to, sender))),
            (IpAddr::V6(target), IpAddr::V6(sender)) => self.send(&ndp::answer(mac, target, (to, sender))),
            _ => (),
        }
    }

    pub fn announce(&self, address: IpAddr) {
        match address {
            IpAddr::V4(address) => self.send(&arp::announcement(self.place.mac, address)),
            IpAddr::V6(address) => self.send(&ndp::announcement(self.place.mac, address)),
        }
    }

    /// What does not fit into the queue is lost, as on the way: who asks will ask again, and announcements are repeated.
    fn send(&self, frame: &[u8]) {
        if let Err(error) = send(self.socket.as_raw_fd(), frame, MsgFlags::MSG_DONTWAIT) {
            tracing::debug!(link = self.place.name, %error, "an announcement was not sent");
        }
    }
}
