//! Probes between nodes that use pod addresses at both ends.
//!
//! Some networks drop packets between pods of different nodes: clouds, for example, know the address of each machine
//! and drop packets with any other. No error reports that. So each node answers probes at addresses of its pod range,
//! and others send probes of the largest size that a pod may use.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_base::{
    DiskFreeThread, lock,
    task::{self, EssentialTask},
};
use copepod_primitives::cidr::Ipv4Net;
use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpStream, UdpSocket},
    time::Instant,
};

use super::presence::PodPresence;

/// The port next to that of the tunnel.
pub const PORT: u16 = 8471;

/// The MTU if that of the uplink is unknown.
pub const DEFAULT_MTU: u32 = 1500;

/// The size of the IP and UDP headers.
const IPV4_HEADERS: u32 = 28;
const IPV6_HEADERS: u32 = 48;

/// The size of a probe that any path carries.
pub const SMALL_BYTES: u32 = 64;

/// The largest probe that is answered: no known link carries more.
const PACKET: usize = 65_535;

const QUESTION: u8 = b'?';
/// Answers differ from questions, or two nodes could answer each other forever.
const ANSWER: u8 = b'!';

/// How often a probe is sent, and how long to wait for an answer when choosing between paths. New links lose the first
/// packet.
pub const TRIES: u32 = 3;
const ANSWER_MAX: Duration = Duration::from_millis(500);

/// The pause after an error of the socket.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The address at which a node answers: the one of its pod range that is reserved for that.
pub fn address(pods: Ipv4Net) -> Ipv4Addr {
    if is_standby(pods) { pods.network() } else { (u32::from(pods.network()) + 1).into() }
}

/// The last address of a pod range, which no pod gets. While a node is reached through WireGuard because the plain path
/// has failed, this address alone keeps its plain route. So that path can be probed without any pod's traffic on it.
pub fn standby_range(pods: Ipv4Net) -> Ipv4Net {
    Ipv4Net::new_assert(pods.broadcast(), 32)
}

pub fn is_standby(range: Ipv4Net) -> bool {
    range.prefix_len() == 32
}

/// Answers probes on a thread of its own: a node whose disk hangs still carries its pods' traffic.
pub struct ProbeResponders {
    /// `None` after a failure.
    tasks: Mutex<BTreeMap<IpAddr, Option<EssentialTask>>>,
    thread: DiskFreeThread,
    /// `None` if another program attaches the pods.
    presence: Option<Arc<PodPresence>>,
}

impl ProbeResponders {
    pub fn start(presence: Option<Arc<PodPresence>>) -> io::Result<ProbeResponders> {
        Ok(ProbeResponders { tasks: Mutex::default(), thread: DiskFreeThread::start("probes")?, presence })
    }

    /// Answers at these addresses and no others. The machine need not have them yet.
    pub fn answer_at(&self, addresses: &[IpAddr]) {
        let mut tasks = lock(&self.tasks);
        tasks.retain(|address, _| addresses.contains(address));
        let _entered = self.thread.runtime().enter();
        for &address in addresses {
            if tasks.get(&address).is_some_and(Option::is_some) {
                continue;
            }
            match listen(address) {
                Ok(socket) => {
                    let responder = task::essential("probe responder", respond(socket, self.presence.clone()));
                    tasks.insert(address, Some(responder));
                }
                Err(error) if tasks.insert(address, None).is_none() => {
                    tracing::warn!(%address, %error, "cannot listen for probes; other nodes cannot test the path to this node");
                }
                Err(_) => {}
            }
        }
    }
}

fn listen(address: IpAddr) -> io::Result<UdpSocket> {
    let address = SocketAddr::new(address, PORT);
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
    // It holds for sockets of both families.
    socket.set_freebind_v4(true)?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

async fn respond(socket: UdpSocket, presence: Option<Arc<PodPresence>>) {
    let mut packet = Vec::with_capacity(PACKET);
    loop {
        packet.clear();
        match socket.recv_buf_from(&mut packet).await {
            Ok((_, from)) if packet.first() == Some(&QUESTION) => {
                packet[0] = ANSWER;
                let _ = socket.send_to(&packet, from).await;
            }
            Ok((_, from)) => {
                if let Some(answer) = presence.as_ref().and_then(|presence| presence.answer(&packet, from.ip())) {
                    let _ = socket.send_to(&answer, from).await;
                }
            }
            Err(_) => tokio::time::sleep(ERROR_PAUSE).await,
        }
    }
}

/// Whether one of these nodes answers packets of this size.
pub async fn any_answers(from: Ipv4Addr, to: Vec<Ipv4Addr>, mtu: u32) -> bool {
    let probes = to.into_iter().map(|to| answers((from.into(), to.into()), mtu, ANSWER_MAX));
    futures::future::join_all(probes).await.contains(&true)
}

/// Whether a machine runs, even if its agent does not. This takes up to three times `wait`.
///
/// After the first wait, it also connects to a TCP port. An agent that hangs answers no datagram, and without an agent,
/// the kernel rejects only one datagram per second from each sender (`icmp_ratelimit`). It does not limit TCP resets.
pub async fn machine_answers(ends: (IpAddr, IpAddr), tcp_port: u16, wait: Duration) -> bool {
    let over_tcp = async {
        tokio::time::sleep(wait).await;
        kernel_answers(SocketAddr::new(ends.1, tcp_port)).await
    };
    tokio::select! {
        biased;
        true = over_tcp => true,
        is_answered = answers(ends, SMALL_BYTES, wait) => is_answered,
    }
}

/// Whether a connection to the address is accepted or refused.
pub async fn kernel_answers(address: SocketAddr) -> bool {
    match TcpStream::connect(address).await {
        Ok(_) => true,
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}

/// Whether a packet of this size gets an answer.
pub async fn answers((from, to): (IpAddr, IpAddr), size: u32, wait: Duration) -> bool {
    let headers = if to.is_ipv4() { IPV4_HEADERS } else { IPV6_HEADERS };
    let question = vec![QUESTION; size.saturating_sub(headers) as usize];
    match exchange((from, to), &question, wait).await {
        Ok(answer) => answer.len() == question.len(),
        // The agent is not running, and the node's kernel says so from the same address: packets arrive.
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}

/// Sends a datagram to another node, and returns the answer. It is sent again after each `wait`, and a late answer
/// counts too.
pub async fn exchange((from, to): (IpAddr, IpAddr), question: &[u8], wait: Duration) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((from, 0)).await?;
    socket.connect((to, PORT)).await?;

    let mut answer = vec![0; question.len() + 1];
    for _ in 0..TRIES {
        let deadline = Instant::now() + wait;
        let attempt = async {
            socket.send(question).await?;
            socket.recv(&mut answer).await
        };
        match tokio::time::timeout_at(deadline, attempt).await {
            Ok(Ok(length)) => return Ok(answer[..length].to_vec()),
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return Err(error),
            // After "fragmentation needed", for one, the next packet fits.
            Ok(Err(_)) => tokio::time::sleep_until(deadline).await,
            Err(_) => {}
        }
    }
    Err(ErrorKind::TimedOut.into())
}
