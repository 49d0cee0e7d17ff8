//! The IP addresses of this machine. Nothing is sent: connecting a UDP socket only looks up the route.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The source address of packets to `target`; `None` if there is no route.
pub fn source_towards(target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).ok()?;
    socket.local_addr().ok().map(|address| address.ip()).filter(|address| !address.is_unspecified())
}

/// The source address of the IPv4 default route.
pub fn outbound() -> Option<IpAddr> {
    source_towards(([192, 0, 2, 1], 9).into())
}

/// The source address of the IPv6 default route, if other machines can reach it.
pub fn outbound_ipv6() -> Option<IpAddr> {
    let source = source_towards((Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), 9).into());
    source.filter(|it| matches!(it, IpAddr::V6(it) if !it.is_unicast_link_local() && !it.is_loopback()))
}

/// Whether an interface has this address. Binding alone does not tell: `ip_nonlocal_bind` allows any address.
pub fn is_own(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).and_then(|socket| socket.connect((address, 9))).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_own_and_a_documentation_address_is_not() {
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        assert!(is_own(loopback) && !is_own([203, 0, 113, 77].into()));
        assert_eq!(source_towards((loopback, 9).into()), Some(loopback));
    }
}
