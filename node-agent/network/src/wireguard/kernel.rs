//! The kernel's WireGuard, configured over generic netlink (linux/wireguard.h).

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::{Duration, SystemTime},
};

use copepod_primitives::cidr::IpNet;
use nix::{libc, sys::socket::SockProtocol};

use crate::netfilter::{
    expressions::octets,
    nfnetlink::{NetfilterSocket, attribute, attributes, find, nested},
    uapi::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST},
};

// linux/genetlink.h.
const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

const WG_GENL_VERSION: u8 = 1;
const WG_CMD_GET_DEVICE: u8 = 0;
const WG_CMD_SET_DEVICE: u8 = 1;
const WGDEVICE_A_IFINDEX: u16 = 1;
const WGDEVICE_A_PRIVATE_KEY: u16 = 3;
const WGDEVICE_A_LISTEN_PORT: u16 = 6;
const WGDEVICE_A_PEERS: u16 = 8;
const WGPEER_A_PUBLIC_KEY: u16 = 1;
const WGPEER_A_FLAGS: u16 = 3;
const WGPEER_A_ENDPOINT: u16 = 4;
const WGPEER_A_LAST_HANDSHAKE_TIME: u16 = 6;
const WGPEER_A_RX_BYTES: u16 = 7;
const WGPEER_A_TX_BYTES: u16 = 8;
const WGPEER_A_ALLOWEDIPS: u16 = 9;
const WGPEER_F_REMOVE_ME: u32 = 1;
const WGPEER_F_REPLACE_ALLOWEDIPS: u32 = 2;
const WGALLOWEDIP_A_FAMILY: u16 = 1;
const WGALLOWEDIP_A_IPADDR: u16 = 2;
const WGALLOWEDIP_A_CIDR_MASK: u16 = 3;

pub type WireguardKey = [u8; 32];

/// What WireGuard knows of a peer. The counters include handshakes and keepalives, and only authentic packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WireguardPeerStats {
    /// Where the last authentic packet came from, unless the endpoint was set since.
    pub endpoint: Option<SocketAddr>,
    pub received: u64,
    pub sent: u64,
    pub handshake: Option<SystemTime>,
}

pub struct KernelWireguard {
    socket: NetfilterSocket,
    family: u16,
    interface: u32,
}

impl KernelWireguard {
    /// Sets the key and the port. If they are as before, sessions go on.
    pub fn open(interface: u32, private_key: &WireguardKey, port: u16) -> io::Result<KernelWireguard> {
        let mut socket = NetfilterSocket::open_for(SockProtocol::NetlinkGeneric)?;
        let (mut name, mut family) = (Vec::new(), None);
        attribute(&mut name, CTRL_ATTR_FAMILY_NAME, b"wireguard\0");
        socket.send(GENL_ID_CTRL, NLM_F_REQUEST | NLM_F_ACK, [CTRL_CMD_GETFAMILY, 1, 0, 0], &name, |answer| {
            family = fixed(answer, CTRL_ATTR_FAMILY_ID).map(u16::from_ne_bytes);
        })?;
        let mut device = KernelWireguard { socket, family: family.ok_or(io::ErrorKind::Unsupported)?, interface };
        let mut settings = Vec::new();
        attribute(&mut settings, WGDEVICE_A_PRIVATE_KEY, private_key);
        attribute(&mut settings, WGDEVICE_A_LISTEN_PORT, &port.to_ne_bytes());
        device.call(WG_CMD_SET_DEVICE, NLM_F_ACK, &settings, |_| ())?;
        Ok(device)
    }

    fn call(&mut self, command: u8, flags: u16, more: &[u8], each: impl FnMut(&[u8])) -> io::Result<()> {
        let mut message = Vec::new();
        attribute(&mut message, WGDEVICE_A_IFINDEX, &self.interface.to_ne_bytes());
        message.extend(more);
        self.socket.send(self.family, NLM_F_REQUEST | flags, [command, WG_GENL_VERSION, 0, 0], &message, each)
    }

    fn change_peer(&mut self, key: &WireguardKey, flags: u32, more: &[u8]) -> io::Result<()> {
        let mut peer = Vec::new();
        attribute(&mut peer, WGPEER_A_PUBLIC_KEY, key);
        attribute(&mut peer, WGPEER_A_FLAGS, &flags.to_ne_bytes());
        peer.extend(more);
        self.call(WG_CMD_SET_DEVICE, NLM_F_ACK, &list_of_one(WGDEVICE_A_PEERS, &peer), |_| ())
    }

    /// Adds a peer, or sets its ranges: the only addresses that it may send from, and those that are sent to it.
    pub fn add_peer(&mut self, key: &WireguardKey, ranges: impl Iterator<Item = IpNet>) -> io::Result<()> {
        let (mut entries, mut list) = (Vec::new(), Vec::new());
        for range in ranges {
            let (mut allowed, family) =
                (Vec::new(), if range.addr().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 });
            attribute(&mut allowed, WGALLOWEDIP_A_FAMILY, &(family as u16).to_ne_bytes());
            attribute(&mut allowed, WGALLOWEDIP_A_IPADDR, &octets(range.network()));
            attribute(&mut allowed, WGALLOWEDIP_A_CIDR_MASK, &[range.prefix_len()]);
            nested(&mut entries, 0, &allowed);
        }
        nested(&mut list, WGPEER_A_ALLOWEDIPS, &entries);
        self.change_peer(key, WGPEER_F_REPLACE_ALLOWEDIPS, &list)
    }

    pub fn set_endpoint(&mut self, key: &WireguardKey, endpoint: SocketAddr) -> io::Result<()> {
        let mut more = Vec::new();
        attribute(&mut more, WGPEER_A_ENDPOINT, &sockaddr(endpoint));
        self.change_peer(key, 0, &more)
    }

    pub fn remove_peer(&mut self, key: &WireguardKey) -> io::Result<()> {
        self.change_peer(key, WGPEER_F_REMOVE_ME, &[])
    }

    pub fn peers(&mut self) -> io::Result<Vec<(WireguardKey, WireguardPeerStats)>> {
        let mut peers = Vec::new();
        self.call(WG_CMD_GET_DEVICE, NLM_F_DUMP, &[], |device| {
            let listed = attributes(find(device, WGDEVICE_A_PEERS).unwrap_or_default());
            peers.extend(listed.filter_map(|(_, peer)| read_peer(peer)));
        })?;
        Ok(peers)
    }
}

fn list_of_one(kind: u16, entry: &[u8]) -> Vec<u8> {
    let (mut entries, mut list) = (Vec::new(), Vec::new());
    nested(&mut entries, 0, entry);
    nested(&mut list, kind, &entries);
    list
}

fn fixed<const N: usize>(bytes: &[u8], kind: u16) -> Option<[u8; N]> {
    find(bytes, kind)?.first_chunk().copied()
}

/// `None` for the continuation of a peer in the next message, which has no counters.
fn read_peer(peer: &[u8]) -> Option<(WireguardKey, WireguardPeerStats)> {
    let number = |kind| fixed(peer, kind).map(u64::from_ne_bytes);
    let seconds = number(WGPEER_A_LAST_HANDSHAKE_TIME).filter(|seconds| *seconds > 0);
    let stats = WireguardPeerStats {
        endpoint: find(peer, WGPEER_A_ENDPOINT).and_then(read_sockaddr),
        received: number(WGPEER_A_RX_BYTES)?,
        sent: number(WGPEER_A_TX_BYTES)?,
        handshake: seconds.map(|seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)),
    };
    Some((fixed(peer, WGPEER_A_PUBLIC_KEY)?, stats))
}

/// A `sockaddr_in` or a `sockaddr_in6`. The kernel ignores an endpoint of any other length.
fn sockaddr(address: SocketAddr) -> Vec<u8> {
    let (family, rest) = match address.ip() {
        IpAddr::V4(ip) => (libc::AF_INET, [&ip.octets()[..], &[0; 8]].concat()),
        IpAddr::V6(ip) => (libc::AF_INET6, [&[0; 4], &ip.octets()[..], &[0; 4]].concat()),
    };
    [&(family as u16).to_ne_bytes()[..], &address.port().to_be_bytes(), &rest].concat()
}

fn read_sockaddr(bytes: &[u8]) -> Option<SocketAddr> {
    let ip = match bytes.len() {
        16 => IpAddr::from(*bytes[4..].first_chunk::<4>()?),
        28 => IpAddr::from(*bytes[8..].first_chunk::<16>()?),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes([bytes[2], bytes[3]])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_have_the_layout_of_the_kernels_structures() {
        for (text, length) in
            [("192.0.2.1:8473", size_of::<libc::sockaddr_in>()), ("[2001:db8::1]:1", size_of::<libc::sockaddr_in6>())]
        {
            let address: SocketAddr = text.parse().unwrap();
            let bytes = sockaddr(address);
            assert_eq!((bytes.len(), read_sockaddr(&bytes)), (length, Some(address)));
        }
        assert_eq!(sockaddr("192.0.2.1:258".parse().unwrap())[2..8], [1, 2, 192, 0, 2, 1]);
    }
}
