//! One interface for the kernel's WireGuard and the one in userspace.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use copepod_api::cidr::{Ipv4Net, Ipv6PodRange};
use copepod_network::wireguard::{KernelWireguard, PORT, WireguardInterface, WireguardKey, WireguardPeerStats};
use nix::libc;
use socket2::{Domain, Protocol, Socket, Type};

use crate::userspace::{Userspace, set_option};

pub enum Device {
    Kernel(KernelWireguard, WireguardInterface),
    Userspace(Arc<Userspace>),
}

impl Device {
    pub fn open(interface: WireguardInterface, private_key: WireguardKey) -> io::Result<Device> {
        let opened = match interface.is_kernel {
            true => KernelWireguard::open(interface.index, &private_key, PORT).map(|it| Device::Kernel(it, interface)),
            false => Userspace::start(private_key, interface.ipv6_pods.map(Ipv6PodRange)).map(Device::Userspace),
        };
        opened.map_err(|error| io::Error::other(format!("cannot start WireGuard on UDP port {PORT}: {error}")))
    }

    pub fn add_peer(&mut self, key: &WireguardKey, range: Ipv4Net, hosts: &[IpAddr]) -> io::Result<()> {
        match self {
            Device::Kernel(device, interface) => {
                return device.add_peer(key, interface.ranges(range).chain(hosts.iter().map(|host| (*host).into())));
            }
            Device::Userspace(device) => device.add_peer(key, range, hosts),
        }
        Ok(())
    }

    pub fn set_endpoint(&mut self, key: &WireguardKey, endpoint: SocketAddr) -> io::Result<()> {
        match self {
            Device::Kernel(device, _) => return device.set_endpoint(key, endpoint),
            Device::Userspace(device) => device.set_endpoint(key, endpoint),
        }
        Ok(())
    }

    pub fn remove_peer(&mut self, key: &WireguardKey) -> io::Result<()> {
        match self {
            Device::Kernel(device, _) => return device.remove_peer(key),
            Device::Userspace(device) => device.remove_peer(key),
        }
        Ok(())
    }

    /// Call this once a second: it also runs the timers of the userspace implementation.
    pub fn peers(&mut self) -> io::Result<Vec<(WireguardKey, WireguardPeerStats)>> {
        match self {
            Device::Kernel(device, _) => device.peers(),
            Device::Userspace(device) => Ok(device.tick()),
        }
    }
}

/// Sends a datagram from WireGuard's port, which only a raw socket can share with the kernel. The socket is not kept:
/// without a filter it gets a copy of every UDP packet that the machine receives.
pub fn send_from_port(datagram: &[u8], to: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(to), Type::RAW.nonblocking(), Some(Protocol::UDP))?;
    match to.ip() {
        // A checksum is optional here, and WireGuard authenticates the content.
        IpAddr::V4(_) => set_option(&socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DONT)?,
        IpAddr::V6(_) => set_option(&socket, libc::IPPROTO_IPV6, libc::IPV6_CHECKSUM, 6)?,
    }
    let length = u16::try_from(datagram.len() + 8).map_err(io::Error::other)?;
    let header = [PORT, to.port(), length, 0].map(u16::to_be_bytes);
    socket.send_to(&[header.as_flattened(), datagram].concat(), &SocketAddr::new(to.ip(), 0).into()).map(drop)
}
