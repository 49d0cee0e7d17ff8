//! UDP: all that a client sends to a port goes to one pod, whose answers go back, for as long as either says something.

use std::{
    collections::{BTreeMap, HashMap},
    io::{self, IoSlice, IoSliceMut},
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    os::fd::AsRawFd,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use nix::{
    libc,
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, sendmsg, setsockopt,
        sockopt::Ipv4PacketInfo,
    },
};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{io::Interest, net::UdpSocket, task::JoinHandle, time::timeout};

use crate::{pods::RequestGuard, proxy::Proxy, table::choose_by_weight};

/// As long as the kernel remembers a conversation with UDP in both directions.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// Conversations of one port: enough for a crowd, and not all the sockets that there are.
const CONVERSATIONS_MAX: usize = 4_000;

const DATAGRAM_BYTES_MAX: usize = 65_535;

/// The ports that are open, with their tasks.
#[derive(Default)]
pub struct DatagramPorts(BTreeMap<u16, JoinHandle<()>>);

impl DatagramPorts {
    /// Opens and closes what the table says.
    pub fn follow_table(&mut self, proxy: &Arc<Proxy>) {
        let table = proxy.table();
        self.0.retain(|port, task| {
            let is_wanted = table.datagram_listener(*port).is_some() && !task.is_finished();
            if !is_wanted {
                task.abort();
            }
            is_wanted
        });
        for port in table.datagram_ports() {
            self.0.entry(port).or_insert_with(|| {
                let proxy = proxy.clone();
                tokio::spawn(async move {
                    if let Err(error) = serve(port, proxy).await {
                        tracing::warn!(%error, port, "failed to listen on a UDP port");
                    }
                })
            });
        }
    }
}

impl Drop for DatagramPorts {
    fn drop(&mut self) {
        self.0.values().for_each(JoinHandle::abort);
    }
}

/// A client, and the address of this machine that it sends to: answers have to come from there.
type Ends = (SocketAddrV4, Ipv4Addr);

/// The sockets to pods, by conversation.
type Conversations = Arc<Mutex<HashMap<Ends, Arc<UdpSocket>>>>;

async fn serve(port: u16, proxy: Arc<Proxy>) -> io::Result<()> {
    let socket = Arc::new(bind(port)?);
    let conversations = Conversations::default();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let (length, ends) = socket.async_io(Interest::READABLE, || receive(&socket, &mut buffer)).await?;
        let known = conversations.lock().unwrap_or_else(PoisonError::into_inner).get(&ends).cloned();
        let pod = match known {
            Some(pod) => pod,
            None => match open(port, ends, &proxy, &socket, &conversations).await {
                Ok(pod) => pod,
                // What is lost is sent again by whoever needs it, as always with UDP.
                Err(error) => {
                    tracing::debug!(%error, port, client = %ends.0, "dropped a UDP datagram");
                    continue;
                }
            },
        };
        let _ = pod.send(&buffer[..length]).await;
    }
}

/// Chooses a pod for a client, and brings its answers back.
async fn open(
    port: u16,
    ends: Ends,
    proxy: &Arc<Proxy>,
    socket: &Arc<UdpSocket>,
    conversations: &Conversations,
) -> io::Result<Arc<UdpSocket>> {
    if conversations.lock().unwrap_or_else(PoisonError::into_inner).len() >= CONVERSATIONS_MAX {
        return Err(io::Error::other("too many UDP sessions"));
    }
    let (address, guard) = choose(port, proxy).ok_or_else(|| io::Error::other("no pod is ready"))?;
    let pod = Arc::new(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?);
    pod.connect(address).await?;
    conversations.lock().unwrap_or_else(PoisonError::into_inner).insert(ends, pod.clone());
    tokio::spawn(answer(ends, pod.clone(), guard, socket.clone(), conversations.clone()));
    Ok(pod)
}

fn choose(port: u16, proxy: &Proxy) -> Option<(SocketAddr, RequestGuard)> {
    let table = proxy.table();
    let route = table.stream(table.datagram_listener(port)?, "")?;
    let backends = &route.source.backends;
    let places: Vec<usize> = (0..backends.len()).collect();
    let place = *choose_by_weight(&places, |place| u64::from(backends[*place].weight))?;
    let endpoint = table.backend(&backends[place].backend)?.choose(&[])?;
    Some((endpoint.address, endpoint.begin()))
}

async fn answer(
    ends: Ends,
    pod: Arc<UdpSocket>,
    _guard: RequestGuard,
    socket: Arc<UdpSocket>,
    conversations: Conversations,
) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    // Silence ends it, and so does a pod that is gone: the next datagram finds another.
    while let Ok(Ok(length)) = timeout(SILENCE_MAX, pod.recv(&mut buffer)).await {
        let sent = socket.async_io(Interest::WRITABLE, || send(&socket, &buffer[..length], ends)).await;
        if sent.is_err() {
            break;
        }
    }
    conversations.lock().unwrap_or_else(PoisonError::into_inner).remove(&ends);
}

fn bind(port: u16) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM.nonblocking(), Some(Protocol::UDP))?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    // Tells which address of the machine a datagram came to.
    setsockopt(&socket, Ipv4PacketInfo, &true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
    crate::succession::prefer_successor(&socket);
    UdpSocket::from_std(socket.into())
}

fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Ends)> {
    let mut space = nix::cmsg_space!(libc::in_pktinfo);
    let mut parts = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrIn>(socket.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::empty())?;
    let client = message.address.ok_or(io::ErrorKind::InvalidData)?;
    let own = message.cmsgs()?.find_map(|told| match told {
        ControlMessageOwned::Ipv4PacketInfo(info) => Some(Ipv4Addr::from(info.ipi_spec_dst.s_addr.to_ne_bytes())),
        _ => None,
    });
    Ok((message.bytes, (client.into(), own.ok_or(io::ErrorKind::InvalidData)?)))
}

fn send(socket: &UdpSocket, bytes: &[u8], (client, own): Ends) -> io::Result<usize> {
    let source = libc::in_addr { s_addr: u32::from_ne_bytes(own.octets()) };
    let info = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: source, ipi_addr: source };
    let parts = [IoSlice::new(bytes)];
    let told = [ControlMessage::Ipv4PacketInfo(&info)];
    Ok(sendmsg(socket.as_raw_fd(), &parts, &told, MsgFlags::empty(), Some(&SockaddrIn::from(client)))?)
}
