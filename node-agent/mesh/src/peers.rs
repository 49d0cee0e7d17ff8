//! The peers of this node: each one's entry in WireGuard, its loopback address for the relay, and its MTU.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Instant,
};

use bytes::Bytes;
use copepod_api::cidr::{self, Ipv4Net};
use copepod_base::task;
use copepod_network::wireguard::{self, PORT, WireguardInterface, WireguardKey};
use copepod_proto::nodes::RelayedDatagram;
use futures::future::join_all;
use tokio::{net::UdpSocket, sync::mpsc, task::JoinHandle};

use crate::{
    control::{MeshConfig, MeshNodeConfig, MeshPath, MeshPeer, MeshPeerReport, MeshReport, MeshRequest, Reply},
    device::{Device, send_from_port},
    echo::PathEcho,
    node_key,
    path::{PathStep, PeerPath},
    relay::Relays,
};

/// Each peer has an address in 127.64.0.0/10, with this port.
const LOOPBACK: u32 = 0x7f40_0000;
const LOOPBACK_ADDRESSES: u32 = 1 << 22;
const LOOPBACK_PORT: u16 = 8474;

/// What is tried below the interface's MTU: for PPPoE, for another tunnel below, and for the minimum of IPv6.
const SMALLER_MTUS: [u32; 3] = [1400, 1320, 1200];
const SMALL_PROBE: u32 = 64;

/// A request to probe the peers reaches at most so many.
const PROBED_MAX: usize = 200;

/// Ticks until such a request is answered, unless all peers have answered after two.
const PROBE_TICKS: u32 = 4;

pub struct Mesh {
    node: MeshNodeConfig,
    range: Ipv4Net,
    device: Device,
    relays: Relays,
    outgoing: mpsc::Sender<(Arc<str>, Bytes)>,
    peers: BTreeMap<String, Peer>,
    n_added: u32,
    /// Requests that wait for their probes, with the ticks that are left.
    probing: Vec<(u32, Reply)>,
}

struct Peer {
    config: MeshPeer,
    key: WireguardKey,
    range: Ipv4Net,
    socket: Arc<UdpSocket>,
    reader: JoinHandle<()>,
    path: PeerPath,
    /// The request that tests the direct path to it.
    echo: PathEcho,
    /// The server through which it was heard.
    server: Option<Arc<str>>,
    /// A server said that it is not connected, and it has not been heard through the relay since.
    is_absent: bool,
    mtu: Arc<AtomicU32>,
    /// The endpoint for which `mtu` was measured.
    measured: Option<SocketAddr>,
}

impl Peer {
    /// Where it may be reachable directly.
    fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let last = self.path.last_direct;
        let usual = self.config.addresses.iter().map(|address| SocketAddr::new(*address, PORT));
        usual.filter(move |to| Some(*to) != last).chain(last)
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Mesh {
    pub fn open(node: MeshNodeConfig, relays: Relays, outgoing: mpsc::Sender<(Arc<str>, Bytes)>) -> io::Result<Mesh> {
        let range = cidr::parse_ipv4(&node.range).ok_or(io::ErrorKind::InvalidInput)?;
        let device = Device::open(node.interface, node_key::private_key(&node.data_dir)?)?;
        Ok(Mesh { node, range, device, relays, outgoing, peers: BTreeMap::new(), n_added: 0, probing: Vec::new() })
    }

    pub fn answer(&mut self, request: MeshRequest, reply: Reply) {
        let done = match request {
            MeshRequest::Configure(config) => self.configure(config).map_err(|error| error.to_string()),
            MeshRequest::Report => Ok(()),
            MeshRequest::Probe => {
                self.peers.values().take(PROBED_MAX).for_each(|peer| probe(self.range, peer));
                return self.probing.push((PROBE_TICKS, reply));
            }
        };
        let _ = reply.send(done.map(|()| self.report(false)));
    }

    /// Changes only what differs, so that sessions go on. The kernel may have peers from the process before this one.
    fn configure(&mut self, config: MeshConfig) -> io::Result<()> {
        // Servers refuse a key that another node has. If two have one all the same, the node that had it keeps it.
        let mut wanted = config.peers;
        wanted.sort_by_key(|new| self.peers.get(&new.name).is_none_or(|held| held.config.key != new.key));
        let mut keys: HashSet<WireguardKey> = node_key::decode(&self.node.public_key).into_iter().collect();
        let held: HashMap<_, _> = self.device.peers()?.into_iter().collect();
        let (mut before, mut failed) = (std::mem::take(&mut self.peers), Ok(()));
        for new in wanted {
            let (key, range) = (node_key::decode(&new.key), cidr::parse_ipv4(&new.range));
            let Some((key, range)) = key.zip(range).filter(|(key, _)| keys.insert(*key)) else { continue };
            let name = new.name.clone();
            let is_same = |peer: &Peer| peer.key == key && peer.range == range && peer.config.hosts == new.hosts;
            let peer = match before.remove(&name).filter(is_same) {
                Some(peer) if peer.config == new => Ok(peer),
                Some(mut peer) => {
                    (peer.config, peer.path) = (new, PeerPath::resuming(peer.path.stats));
                    use_relay(&mut self.device, &peer).map(|()| peer)
                }
                None => self.add(new, key, range).and_then(|mut peer| {
                    peer.path = PeerPath::resuming(held.get(&key).copied().unwrap_or_default());
                    if peer.path.direct().is_none() {
                        use_relay(&mut self.device, &peer)?;
                    }
                    Ok(peer)
                }),
            };
            match peer {
                Ok(peer) => drop(self.peers.insert(name, peer)),
                Err(error) => failed = Err(io::Error::other(format!("cannot add node {name} to WireGuard: {error}"))),
            }
        }
        for key in held.keys().filter(|key| !keys.contains(*key)) {
            self.device.remove_peer(key)?;
        }
        config.active.iter().filter_map(|name| self.peers.get(name)).for_each(|peer| probe(self.range, peer));
        failed
    }

    fn add(&mut self, config: MeshPeer, key: WireguardKey, range: Ipv4Net) -> io::Result<Peer> {
        self.n_added = self.n_added % (LOOPBACK_ADDRESSES - 2) + 1;
        let socket = std::net::UdpSocket::bind((Ipv4Addr::from(LOOPBACK + self.n_added), LOOPBACK_PORT))?;
        socket.set_nonblocking(true)?;
        let socket = Arc::new(UdpSocket::from_std(socket)?);
        self.device.add_peer(&key, range, &config.hosts)?;
        let reader = task::essential_until_done(
            "mesh peer reader",
            read(socket.clone(), config.name.as_str().into(), self.outgoing.clone()),
        );
        let (path, mtu) = (PeerPath::default(), Arc::new(AtomicU32::new(self.node.interface.mtu)));
        let echo = PathEcho { is_reply: false, key, token: rand::random() };
        Ok(Peer { config, key, range, socket, reader, path, echo, server: None, is_absent: false, mtu, measured: None })
    }

    /// Passes on what WireGuard has sent to a peer's loopback address.
    pub fn send(&mut self, name: &str, data: Bytes) {
        let Some(peer) = self.peers.get_mut(name) else { return };
        let datagram = RelayedDatagram { node: name.to_owned(), data };
        // This only queues the datagram, so the copies leave first.
        let is_relayed = self.relays.send(peer.server.as_deref(), &datagram) && !peer.is_absent;
        let now = Instant::now();
        if peer.path.begin_round(&datagram.data, now) {
            peer.addresses().for_each(|to| peer.echo.send(to));
        }

        // This machine may have no route to some of the addresses.
        let copy = |to: SocketAddr| drop(send_from_port(&datagram.data, to));
        if !is_relayed {
            peer.addresses().for_each(copy);
        } else if let Some(to) = peer.path.copy_to(now) {
            copy(to);
        }
    }

    /// Replies to a request for this node, or records a peer's reply.
    pub fn receive_echo(&mut self, echo: PathEcho, from: SocketAddr) {
        if !echo.is_reply {
            if node_key::decode(&self.node.public_key) == Some(echo.key) {
                PathEcho { is_reply: true, ..echo }.send(from);
            }
            return;
        }

        let request = PathEcho { is_reply: false, ..echo };
        let Some(peer) = self.peers.values_mut().find(|peer| peer.echo == request) else { return };
        if !peer.path.record_echo(from, Instant::now()) {
            return;
        }

        // Without a session, a probe causes no datagram, because WireGuard repeats a handshake only after 5 s.
        if let Some(datagram) = peer.path.take_first_datagram() {
            let _ = send_from_port(&datagram, from);
        }
        // If the relay has delivered that datagram, the peer ignores the copy. The probe provides a new one.
        probe(self.range, peer);
    }

    /// Hands WireGuard what a server has relayed.
    pub async fn receive(&mut self, server: Arc<str>, datagram: RelayedDatagram) {
        let Some(peer) = self.peers.get_mut(&datagram.node) else { return };
        let current = peer.server.take().filter(|current| self.relays.is_connected(current));
        if datagram.data.is_empty() {
            peer.server = current.filter(|current| *current != server);
            peer.is_absent = peer.server.is_none();
            return;
        }
        (peer.server, peer.is_absent) = (current.or(Some(server)), false);
        peer.path.record_relayed();
        let _ = peer.socket.send_to(&datagram.data, (Ipv4Addr::LOCALHOST, PORT)).await;
    }

    pub fn tick(&mut self) -> io::Result<()> {
        let all: HashMap<_, _> = self.device.peers()?.into_iter().collect();
        for peer in self.peers.values_mut() {
            // Somebody else may have removed the peer from the kernel.
            let step = all.get(&peer.key).map_or(PathStep::Reset, |stats| peer.path.tick(*stats));
            if step == PathStep::Reset {
                self.device.remove_peer(&peer.key)?;
                self.device.add_peer(&peer.key, peer.range, &peer.config.hosts)?;
            }
            if matches!(step, PathStep::Rest | PathStep::Relay | PathStep::Reset) {
                use_relay(&mut self.device, peer)?;
                (peer.server, peer.measured) = (None, peer.measured.filter(|_| step == PathStep::Rest));
            }
            if matches!(step, PathStep::Probe | PathStep::Relay | PathStep::Reset) {
                probe(self.range, peer);
            }
            let Some(direct) = peer.path.direct().filter(|_| peer.path.was_heard_within(1)) else { continue };
            let is_new = peer.measured.replace(direct) != Some(direct);
            if peer.path.take_mtu_doubt() || is_new {
                task::isolated(
                    "MTU probe",
                    measure(self.node.interface, self.range, peer.range, peer.mtu.clone(), is_new),
                );
            }
        }
        for (ticks, reply) in std::mem::take(&mut self.probing) {
            let all_answered = || self.peers.values().take(PROBED_MAX).all(|peer| peer.path.was_heard_within(2));
            match ticks <= 1 || ticks == PROBE_TICKS - 1 && all_answered() {
                true => drop(reply.send(Ok(self.report(true)))),
                false => self.probing.push((ticks - 1, reply)),
            }
        }
        Ok(())
    }

    fn report(&self, has_probed: bool) -> MeshReport {
        let peers = self.peers.values().enumerate().map(|(place, peer)| {
            let is_lost = has_probed && place < PROBED_MAX && !peer.path.was_heard_within(PROBE_TICKS);
            let path = match peer.path.direct() {
                _ if is_lost || peer.path.is_broken() => MeshPath::Broken,
                _ if !peer.path.is_active() => MeshPath::Idle,
                Some(endpoint) => MeshPath::Direct(endpoint),
                None => MeshPath::Relayed(peer.server.as_deref().unwrap_or_default().to_owned()),
            };
            let handshake_seconds_ago = peer.path.stats.handshake.map(|at| at.elapsed().unwrap_or_default().as_secs());
            let (name, mtu) = (peer.config.name.clone(), peer.mtu.load(Ordering::Relaxed));
            let is_two_way = peer.path.is_two_way() && self.relays.error().is_none();
            MeshPeerReport { name, path, is_two_way, handshake_seconds_ago, mtu }
        });
        MeshReport { node: Some(self.node.clone()), peers: peers.collect(), relay_error: self.relays.error() }
    }
}

fn use_relay(device: &mut Device, peer: &Peer) -> io::Result<()> {
    device.set_endpoint(&peer.key, peer.socket.local_addr()?)
}

/// The answer shows in WireGuard's counters.
fn probe(own: Ipv4Net, peer: &Peer) {
    task::isolated("peer probe", wireguard::answers(own, peer.range, SMALL_PROBE));
}

/// Finds the largest packets that get through: some paths drop fragments, and say nothing. Only a new path may
/// have a larger MTU than before, since large packets are lost while that is tried.
async fn measure(interface: WireguardInterface, own: Ipv4Net, other: Ipv4Net, result: Arc<AtomicU32>, is_new: bool) {
    if is_new {
        let _ = wireguard::set_path_mtu(interface, other, None).await;
        result.store(interface.mtu, Ordering::Relaxed);
    }
    let current = result.load(Ordering::Relaxed);
    if current < interface.mtu {
        // Another program may have removed the route that has the lower MTU.
        let _ = wireguard::set_path_mtu(interface, other, Some(current)).await;
    }
    // Usually one probe settles it. Otherwise the size is tried again below, so a moment of congestion lowers nothing.
    if !is_new && wireguard::answers(own, other, current).await {
        return;
    }
    let sizes: Vec<u32> = SMALLER_MTUS.into_iter().filter(|size| *size < current).chain([current]).collect();
    let answers = join_all(sizes.iter().map(|size| wireguard::answers(own, other, *size))).await;
    let largest = sizes.iter().zip(answers).filter(|(_, answered)| *answered).map(|(size, _)| *size).max();
    let Some(mtu) = largest.filter(|largest| *largest < current) else { return };
    if let Err(error) = wireguard::set_path_mtu(interface, other, Some(mtu)).await {
        return tracing::warn!(%error, pods = %other, "cannot lower the MTU; large packets to these pods are lost");
    }
    result.store(mtu, Ordering::Relaxed);
}

/// Reads what WireGuard sends to a peer's loopback address.
async fn read(socket: Arc<UdpSocket>, name: Arc<str>, outgoing: mpsc::Sender<(Arc<str>, Bytes)>) {
    while socket.readable().await.is_ok() {
        // A thousand idle peers need no buffers.
        let mut buffer = Vec::with_capacity(usize::from(u16::MAX));
        while let Ok((length, from)) = socket.try_recv_buf_from(&mut buffer) {
            if from.port() == PORT && length > 0 {
                let _ = outgoing.send((name.clone(), Bytes::copy_from_slice(&buffer))).await;
            }
            buffer.clear();
        }
    }
}
