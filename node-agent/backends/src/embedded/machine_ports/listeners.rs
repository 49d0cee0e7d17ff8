//! The sockets on which programs of the machine listen.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
    path::Path,
};

use copepod_api::port_claims::{PortSet, ProtocolPort};
use copepod_daemons::GATEWAY_SOCKET;
use copepod_network::{ListeningSocket, listening_sockets};

/// The user as which the gateway runs.
const NOBODY: u32 = 65534;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineListener {
    pub port: ProtocolPort,
    pub address: IpAddr,
    pub owner: ListenerOwner,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenerOwner {
    Agent,
    Gateway,
    Program(String),
}

impl MachineListener {
    /// The name of its program, unless that is ours.
    pub fn program(&self) -> Option<&str> {
        match &self.owner {
            ListenerOwner::Program(name) => Some(name),
            ListenerOwner::Agent | ListenerOwner::Gateway => None,
        }
    }

    /// Whether it may get connections to this address. A socket for all IPv6 addresses usually takes IPv4 too.
    pub fn answers_at(&self, address: IpAddr) -> bool {
        self.address == address || self.address.is_unspecified() && (self.address.is_ipv6() || address.is_ipv4())
    }

    /// Whether a node port or host port would get its connections. Of the loopback, those take only 127.0.0.1.
    pub fn is_behind_node_port(&self) -> bool {
        !self.address.is_loopback() || self.address == IpAddr::from([127, 0, 0, 1])
    }
}

/// Remembers whom each socket belongs to, because finding that out means reading the descriptors of all processes.
#[derive(Default)]
pub struct ListenerScanner {
    /// By inode.
    owners: BTreeMap<u64, ListenerOwner>,
}

impl ListenerScanner {
    /// The listeners at these ports. It blocks.
    pub fn scan(&mut self, wanted: &PortSet) -> io::Result<Vec<MachineListener>> {
        let mut sockets = Vec::new();
        for protocol in ["TCP", "UDP"].into_iter().filter(|name| wanted.iter().any(|port| port.0 == *name)) {
            let listening = listening_sockets(protocol)?.into_iter().map(|socket| ((protocol, socket.port), socket));
            sockets.extend(listening.filter(|(port, _)| wanted.contains(port)));
        }
        let inodes: BTreeSet<u64> = sockets.iter().map(|(_, socket)| socket.inode).collect();
        self.owners.retain(|inode, _| inodes.contains(inode));
        let unknown = inodes.into_iter().filter(|inode| !self.owners.contains_key(inode)).collect();
        self.owners.extend(find_owners(unknown)?);
        let listener = |(port, socket): (ProtocolPort, ListeningSocket)| {
            // Without a process, it belongs to the kernel or to another PID namespace, or has just been closed.
            let owner = self.owners.entry(socket.inode).or_insert_with(|| match socket.uid {
                NOBODY => ListenerOwner::Gateway,
                _ => ListenerOwner::Program("another program".to_owned()),
            });
            MachineListener { port, address: socket.address, owner: owner.clone() }
        };
        Ok(sockets.into_iter().map(listener).collect())
    }
}

fn find_owners(mut inodes: BTreeSet<u64>) -> io::Result<BTreeMap<u64, ListenerOwner>> {
    let mut owners = BTreeMap::new();
    if inodes.is_empty() {
        return Ok(owners);
    }
    for process in fs::read_dir("/proc")?.flatten() {
        if inodes.is_empty() {
            break;
        }
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        for descriptor in fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten() {
            let target = fs::read_link(descriptor.path()).unwrap_or_default();
            let inode = target.to_str().and_then(|it| it.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok());
            if let Some(inode) = inode.filter(|inode| inodes.remove(inode)) {
                owners.insert(inode, owner(pid, &process.path()));
            }
        }
    }
    Ok(owners)
}

fn owner(pid: u32, process: &Path) -> ListenerOwner {
    if pid == std::process::id() {
        return ListenerOwner::Agent;
    }
    let command = fs::read(process.join("cmdline")).unwrap_or_default();
    match command.split(|byte| *byte == 0).collect::<Vec<_>>().as_slice() {
        [_, b"gateway", socket, ..] if socket.ends_with(GATEWAY_SOCKET.as_bytes()) => ListenerOwner::Gateway,
        _ => match fs::read(process.join("comm")) {
            Ok(name) => ListenerOwner::Program(String::from_utf8_lossy(&name).trim().to_owned()),
            Err(_) => ListenerOwner::Program("another program".to_owned()),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn listeners_are_found_with_their_address_and_process() {
        let tcp = TcpListener::bind("127.0.0.7:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.7:0").unwrap();
        let ports = [("TCP", tcp.local_addr().unwrap().port()), ("UDP", udp.local_addr().unwrap().port())];
        let address = IpAddr::from([127, 0, 0, 7]);
        let mut scanner = ListenerScanner::default();
        let mut scan = || {
            let found = scanner.scan(&ports.into()).unwrap();
            found.into_iter().filter(|listener| listener.address == address).collect::<Vec<_>>()
        };
        assert_eq!(scan(), ports.map(|port| MachineListener { port, address, owner: ListenerOwner::Agent }));
        drop(tcp);
        assert_eq!(scan().len(), 1);
    }
}
