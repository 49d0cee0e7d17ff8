//! Sockets for ARP, one for each link on which addresses are announced.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::Ipv4Addr,
    os::fd::AsRawFd,
};

use copepod_primitives::cidr::Ipv4Net;
use nix::{
    ifaddrs::{InterfaceAddress, getifaddrs},
    net::if_::InterfaceFlags,
    sys::socket::{LinkAddr, MsgFlags, SockaddrStorage, bind, recvfrom, send},
};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::{Interest, unix::AsyncFd};

use super::arp::{self, ArpRequest, FRAME_BYTES, MacAddress};
use crate::{
    error::NetworkError,
    netfilter::base_chains::POD_LINK_PREFIX,
    routing::{links, routes},
};

/// linux/if_ether.h and linux/if_arp.h.
const ETH_P_ARP: u16 = 0x0806;
const ARPHRD_ETHER: u16 = 1;

/// Lets requests pass and nothing else, so that answers to others do not wake this process (linux/filter.h): load the
/// operation, and keep the whole frame if it is a request.
fn requests_only() -> [SockFilter; 4] {
    const LOAD_HALF: u16 = 0x28;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    [
        SockFilter::new(LOAD_HALF, 0, 0, 20),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, 1),
        SockFilter::new(RETURN, 0, 0, FRAME_BYTES as u32),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

/// A link, and what is reached there without a router.
#[derive(Clone, Debug, PartialEq)]
pub struct LinkPlace {
    pub name: String,
    pub mac: MacAddress,
    address: LinkAddr,
    subnets: Vec<Ipv4Net>,
    /// Addresses of services that are in no link's subnet, and that a router sends here.
    routed: BTreeSet<Ipv4Addr>,
}

/// The links on which somebody may ask for these addresses: those with a subnet that contains one. Addresses of other
/// subnets are asked for by routers, on the link of the default route.
pub async fn reachable_links(addresses: &BTreeSet<Ipv4Addr>) -> Result<Vec<LinkPlace>, NetworkError> {
    let found = getifaddrs().map_err(|error| NetworkError::io("listing links", error.into()))?;
    let mut places: BTreeMap<String, LinkPlace> = BTreeMap::new();
    let mut subnets: BTreeMap<String, Vec<Ipv4Net>> = BTreeMap::new();
    for InterfaceAddress { interface_name: name, flags, address, netmask, .. } in found {
        let Some(address) = address else { continue };
        let is_ours = name.starts_with(POD_LINK_PREFIX) || flags.contains(InterfaceFlags::IFF_LOOPBACK);
        if is_ours || !flags.contains(InterfaceFlags::IFF_UP) {
            continue;
        }
        if let Some(link) = address.as_link_addr().filter(|link| link.hatype() == ARPHRD_ETHER) {
            let (address, mac) = (*link, link.addr().unwrap_or_default());
            let place = LinkPlace { name: name.clone(), mac, address, subnets: Vec::new(), routed: BTreeSet::new() };
            places.insert(name, place);
        } else if let Some(subnet) = subnet(&address, netmask.as_ref()) {
            subnets.entry(name).or_default().push(subnet);
        }
    }
    for (name, subnets) in subnets {
        if let Some(place) = places.get_mut(&name) {
            place.subnets = subnets;
        }
    }
    let is_near = |address: &&Ipv4Addr| places.values().any(|place| place.has(**address));
    let far: BTreeSet<Ipv4Addr> = addresses.iter().filter(|address| !is_near(address)).copied().collect();
    if !far.is_empty() {
        let uplink = routes::uplink(&links::connect()?).await;
        let mut places = places.values_mut();
        if let Some(place) = places.find(|place| Some(place.address.ifindex()) == uplink.map(|index| index as usize)) {
            place.routed = far;
        }
    }
    Ok(places.into_values().filter(|place| addresses.iter().any(|address| place.reaches(*address))).collect())
}

fn subnet(address: &SockaddrStorage, netmask: Option<&SockaddrStorage>) -> Option<Ipv4Net> {
    let (address, mask) = (address.as_sockaddr_in()?.ip(), netmask?.as_sockaddr_in()?.ip());
    Ipv4Net::with_netmask(address, mask).ok().map(|subnet| subnet.trunc())
}

impl LinkPlace {
    fn has(&self, address: Ipv4Addr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&address))
    }

    fn reaches(&self, address: Ipv4Addr) -> bool {
        self.has(address) || self.routed.contains(&address)
    }
}

pub struct ArpLink {
    pub place: LinkPlace,
    socket: AsyncFd<Socket>,
}

impl ArpLink {
    pub fn open(place: LinkPlace) -> io::Result<ArpLink> {
        let protocol = Protocol::from(i32::from(ETH_P_ARP.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), Some(protocol))?;
        socket.attach_filter(&requests_only())?;
        bind(socket.as_raw_fd(), &place.address)?;
        // SAFETY: the socket owns its descriptor, and nobody replaces or closes that while it is registered.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(ArpLink { place, socket })
    }

    pub fn reaches(&self, address: Ipv4Addr) -> bool {
        self.place.reaches(address)
    }

    /// The next frame; `None` if it is no request on this link.
    pub async fn receive(&self) -> io::Result<Option<ArpRequest>> {
        let mut frame = [0; FRAME_BYTES];
        let read = |socket: &Socket| Ok(recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame)?);
        let (length, from) = self.socket.async_io(Interest::READABLE, read).await?;
        // Frames of all links arrive until the socket is bound.
        let is_here = from.is_some_and(|from| from.ifindex() == self.place.address.ifindex());
        Ok(ArpRequest::read(&frame[..length]).filter(|_| is_here))
    }

    pub fn answer(&self, request: &ArpRequest) {
        self.send(&request.answer(self.place.mac));
    }

    pub fn announce(&self, address: Ipv4Addr) {
        self.send(&arp::announcement(self.place.mac, address));
    }

    /// What does not fit into the queue is lost, as on the way: who asks will ask again, and announcements are repeated.
    fn send(&self, frame: &[u8]) {
        if let Err(error) = send(self.socket.as_raw_fd(), frame, MsgFlags::MSG_DONTWAIT) {
            tracing::debug!(link = self.place.name, %error, "an announcement was not sent");
        }
    }
}
