//! The node's WireGuard key, which never leaves the machine, and what the node publishes with its public half.

use std::{fs, io, net::IpAddr, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use boringtun::x25519::{PublicKey, StaticSecret};
use copepod_api::{cidr::IpNet, node::mesh::NodeMeshInfo};
use copepod_base::{Durability, replace_file};
use copepod_network::wireguard::WireguardKey;
use nix::sys::socket::SockaddrStorage;

/// In base64, as `wg` writes keys.
const FILE: &str = "network/wireguard.key";

/// The addresses of the machine that are reported.
const ADDRESSES_MAX: usize = 64;

pub fn decode(text: &str) -> Option<WireguardKey> {
    STANDARD.decode(text.trim()).ok()?.try_into().ok()
}

pub fn private_key(data_dir: &Path) -> io::Result<WireguardKey> {
    let path = data_dir.join(FILE);
    let invalid = || io::Error::other(format!("{} is not a WireGuard key; remove it to get a new one", path.display()));
    decode(&fs::read_to_string(&path)?).ok_or_else(invalid)
}

/// The public key in base64. The first call creates the private key.
pub fn public_key(data_dir: &Path) -> io::Result<String> {
    if !data_dir.join(FILE).exists() {
        let line = STANDARD.encode(rand::random::<WireguardKey>()) + "\n";
        replace_file(&data_dir.join(FILE), line.as_bytes(), Durability::PowerCuts)?;
    }
    Ok(STANDARD.encode(PublicKey::from(&StaticSecret::from(private_key(data_dir)?)).as_bytes()))
}

/// The addresses of this machine, whose node has `address`.
pub fn describe_node(address: IpAddr) -> NodeMeshInfo {
    let ip = |socket: SockaddrStorage| {
        let v4 = socket.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        v4.or_else(|| socket.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
    };
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    // Our own links have addresses of the pod network.
    let all = all.filter(|it| !it.interface_name.starts_with("cp"));
    let own: Vec<IpNet> = all.filter_map(|it| IpNet::with_netmask(ip(it.address?)?, ip(it.netmask?)?).ok()).collect();
    // An address that is on no interface, such as the public one of a cloud machine, has no neighbours.
    let subnet = own.iter().find(|own| own.addr() == address || address.is_loopback() && own.contains(&address));
    let is_routed = |ip: &IpAddr| !ip.is_loopback() && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let local: Vec<IpAddr> = own.iter().map(IpNet::addr).filter(is_routed).take(ADDRESSES_MAX).collect();
    let ipv6 = local.iter().filter_map(|ip| if let IpAddr::V6(ip) = ip { Some(*ip) } else { None });
    NodeMeshInfo {
        subnet: subnet.map_or(IpNet::from(address), IpNet::trunc).to_string(),
        ipv6: ipv6.min_by_key(|ip| ip.is_unique_local()).filter(|_| address.is_ipv4()),
        local,
        ..NodeMeshInfo::default()
    }
}
