//! TCP connections from a node to a server, with segments that fit through any usual line.
//!
//! Home lines and VPNs often drop large packets and send no ICMP error. A connection then opens, and stalls at the first
//! large message in either direction, which looks like any other silence. So the small MSS is not saved for a retry: it
//! costs one percent of the bandwidth.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use nix::sys::socket::{setsockopt, sockopt::TcpMaxSeg};
use tokio::net::{TcpSocket, TcpStream};

/// With the headers of IPv6, this stays below its least MTU of 1280 bytes.
const MSS: u32 = 1200;

/// Connects to the first of these addresses that accepts. With `from`, only those of its IP family are tried.
pub async fn connect(addresses: &[SocketAddr], from: Option<IpAddr>) -> io::Result<TcpStream> {
    let mut failure = io::Error::other("the server has no address in this node's IP family");
    for address in addresses.iter().filter(|address| from.is_none_or(|from| from.is_ipv4() == address.is_ipv4())) {
        match connect_to(*address, from).await {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

async fn connect_to(address: SocketAddr, from: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if !address.ip().is_loopback() {
        // The SYN announces it, so it limits what the server sends too.
        setsockopt(&socket, TcpMaxSeg, &MSS)?;
    }
    if let Some(from) = from {
        socket.bind(SocketAddr::new(from, 0))?;
    }
    socket.connect(address).await
}
