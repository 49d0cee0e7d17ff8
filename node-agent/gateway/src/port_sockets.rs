//! The sockets at which a port is served.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use copepod_daemons::succession;
use socket2::{Domain, Socket, Type};

/// Where a port is served. IPv6 has a socket of its own, as in the running gateway that this one takes over from.
pub fn any_addresses(port: u16) -> impl Iterator<Item = SocketAddr> {
    let has_ipv6 = Socket::new(Domain::IPV6, Type::DGRAM, None).is_ok();
    let ipv6 = has_ipv6.then_some(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)));
    std::iter::once(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))).chain(ipv6)
}

/// Two gateways may listen at once: the next one begins before the former ends.
pub fn bind(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = succession::shared_socket(address, kind)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}
