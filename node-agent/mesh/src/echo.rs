//! Tests whether UDP passes in both directions between the WireGuard ports of two nodes.
//!
//! WireGuard's own datagrams cannot test that, because their receiver changes its path at once. It ignores these. The
//! kernel may own the port, so they are read from raw sockets, which get only what the firewall has admitted.

use std::{io, net::SocketAddr};

use copepod_base::task;
use copepod_network::wireguard::{PORT, WireguardKey};
use nix::libc;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::{net::UdpSocket, sync::mpsc};

use crate::device::send_from_port;

/// No WireGuard message begins with these bytes.
const MAGIC: [u8; 4] = *b"cpe1";

const UDP_HEADER: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathEcho {
    pub is_reply: bool,
    /// The public key of the node that is asked. A node does not reply to somebody who does not know its key.
    pub key: WireguardKey,
    /// A random value that the reply repeats.
    pub token: [u8; 8],
}

impl PathEcho {
    /// Ignores errors, because this machine may have no route to the address.
    pub fn send(self, to: SocketAddr) {
        let _ = send_from_port(&self.encode(), to);
    }

    fn encode(self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.push(u8::from(self.is_reply));
        bytes.extend(self.key);
        bytes.extend(self.token);
        bytes
    }

    /// Reads a packet from a raw socket. Only those of IPv4 begin with the IP header.
    fn decode(packet: &[u8], from: SocketAddr) -> Option<(PathEcho, SocketAddr)> {
        let ip_header = if from.is_ipv4() { usize::from(packet.first()? & 0xf) * 4 } else { 0 };
        let (udp, payload) = packet.get(ip_header..)?.split_first_chunk::<UDP_HEADER>()?;
        let (kind, rest) = payload.strip_prefix(MAGIC.as_slice())?.split_first()?;
        let (key, token) = rest.split_first_chunk::<32>()?;
        let echo = PathEcho { is_reply: *kind != 0, key: *key, token: *token.first_chunk::<8>()? };
        Some((echo, SocketAddr::new(from.ip(), u16::from_be_bytes([udp[0], udp[1]]))))
    }
}

/// Passes on each request and reply that arrives, with its source.
pub fn listen(arrived: &mpsc::Sender<(PathEcho, SocketAddr)>) {
    for domain in [Domain::IPV4, Domain::IPV6] {
        match open(domain) {
            Ok(socket) => drop(task::essential_until_done("mesh echo reader", read(socket, arrived.clone()))),
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {}
            Err(error) => tracing::warn!(%error, "cannot test direct paths, so pod traffic may use the relay"),
        }
    }
}

fn open(domain: Domain) -> io::Result<UdpSocket> {
    // Instructions of classic BPF. The loads are relative to the index register, which gets the UDP header's offset.
    const INDEX_ZERO: u16 = 0x01;
    const INDEX_AFTER_IP_HEADER: u16 = 0xb1;
    const LOAD_WORD: u16 = 0x40;
    const LOAD_HALF: u16 = 0x48;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;

    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::UDP))?;
    socket.attach_filter(&[
        SockFilter::new(if domain == Domain::IPV4 { INDEX_AFTER_IP_HEADER } else { INDEX_ZERO }, 0, 0, 0),
        SockFilter::new(LOAD_HALF, 0, 0, 2),
        SockFilter::new(JUMP_IF_EQUAL, 0, 3, u32::from(PORT)),
        SockFilter::new(LOAD_WORD, 0, 0, UDP_HEADER as u32),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, u32::from_be_bytes(MAGIC)),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ])?;
    UdpSocket::from_std(std::net::UdpSocket::from(socket))
}

async fn read(socket: UdpSocket, arrived: mpsc::Sender<(PathEcho, SocketAddr)>) {
    let mut buffer = [0_u8; 128];
    while !arrived.is_closed() {
        if let Ok((length, from)) = socket.recv_from(&mut buffer).await
            && let Some(echo) = PathEcho::decode(&buffer[..length], from)
        {
            let _ = arrived.send(echo).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_echo_is_read_with_its_source_port_unless_it_is_truncated() {
        let echo = PathEcho { is_reply: true, key: [7; 32], token: [9; 8] };
        for (ip_header, source) in [(vec![0x45_u8; 20], "192.0.2.1:258"), (Vec::new(), "[2001:db8::1]:258")] {
            let source: SocketAddr = source.parse().unwrap();
            let from = SocketAddr::new(source.ip(), 0);
            let packet = [ip_header, vec![1, 2, 0x21, 0x19, 0, 53, 0, 0], echo.encode()].concat();

            assert_eq!(PathEcho::decode(&packet, from), Some((echo, source)));
            assert!((0..packet.len()).all(|length| PathEcho::decode(&packet[..length], from).is_none()));
        }
    }
}
