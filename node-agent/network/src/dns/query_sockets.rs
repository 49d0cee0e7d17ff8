//! The UDP sockets from which queries go to other name servers.
//!
//! Each query leaves from a port that the kernel has drawn at random, which a forged response has to guess (RFC 5452).
//! That needs no new socket: Linux frees the port of a socket that is disconnected, and draws another at the next
//! `connect`. Opening, registering and closing a socket would be a quarter of the CPU time of a forwarded query.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::Mutex,
    time::Duration,
};

use copepod_base::lock;
use socket2::{Domain, SockAddr, SockAddrStorage, SockRef, Socket, Type};
use tokio::io::{Interest, unix::AsyncFd};

/// The largest datagram that is accepted from a name server.
const DATAGRAM_BYTES_MAX: usize = 4096;

/// The sockets that are kept of each address family. A burst of more queries opens and closes the others.
const IDLE_MAX: usize = 64;

/// The pauses after which an unanswered query is sent again. RFC 9520 allows three queries to a server.
const RETRANSMISSIONS: [Duration; 2] = [Duration::from_secs(1), Duration::from_millis(1500)];

type QuerySocket = AsyncFd<UdpSocket>;

/// Sockets between two queries. They have no port, so nothing can be sent to them.
#[derive(Default)]
pub struct QuerySockets {
    ipv4: Mutex<Vec<QuerySocket>>,
    ipv6: Mutex<Vec<QuerySocket>>,
}

impl QuerySockets {
    /// Sends a query, and waits for a datagram with its id. After an error or a cancellation the socket is closed.
    ///
    /// A retransmission has the same port and id, so a forged response has no more pairs of them to hit.
    pub async fn exchange(&self, server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
        let idle = if server.is_ipv4() { &self.ipv4 } else { &self.ipv6 };
        let kept = lock(idle).pop();
        let socket = kept.filter(is_empty).map_or_else(|| open(server), Ok)?;
        socket.get_ref().connect(server)?;
        // There is room, as the socket's last query has been answered.
        socket.get_ref().send(question)?;
        let answer = tokio::select! {
            biased;
            answer = response(&socket, question) => answer?,
            error = retransmit(&socket, question) => return Err(error),
        };
        if disconnect(socket.get_ref()).is_ok() {
            let mut idle = lock(idle);
            if idle.len() < IDLE_MAX {
                idle.push(socket);
            }
        }
        Ok(answer)
    }
}

/// Waits for a datagram with the id of the query.
async fn response(socket: &QuerySocket, question: &[u8]) -> io::Result<Vec<u8>> {
    loop {
        let datagram = socket.async_io(Interest::READABLE | Interest::ERROR, receive).await?;
        if datagram.starts_with(&question[..2]) {
            return Ok(datagram);
        }
    }
}

/// Sends the query again after each pause. Returns only if that fails.
async fn retransmit(socket: &QuerySocket, question: &[u8]) -> io::Error {
    for pause in RETRANSMISSIONS {
        tokio::time::sleep(pause).await;
        if let Err(error) = socket.get_ref().send(question) {
            return error;
        }
    }
    std::future::pending().await
}

fn open(server: SocketAddr) -> io::Result<QuerySocket> {
    let socket = UdpSocket::from(Socket::new(Domain::for_address(server), Type::DGRAM.nonblocking(), None)?);
    // SAFETY: the socket owns its descriptor, and nobody replaces or closes that while it is registered.
    Ok(unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?)
}

fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    let mut buffer = [0; DATAGRAM_BYTES_MAX];
    let length = socket.recv(&mut buffer)?;
    Ok(buffer[..length].to_vec())
}

/// Connects to an address of the family AF_UNSPEC (connect(2)).
fn disconnect(socket: &UdpSocket) -> io::Result<()> {
    let zeros = SockAddrStorage::zeroed();
    let length = zeros.size_of();
    // SAFETY: all of the storage is initialised, and zero is AF_UNSPEC, which has no other field.
    SockRef::from(socket).connect(&unsafe { SockAddr::new(zeros, length) })
}

/// Whether the kernel says that no datagram and no error waits. What came to the former port must not pass for the
/// response to the next query.
fn is_empty(socket: &QuerySocket) -> bool {
    let mut would_block = false;
    // Through the runtime, which takes the socket for readable until a read fails.
    let _ = socket.try_io(Interest::READABLE, |socket| {
        socket.recv(&mut [0]).inspect_err(|error| would_block = error.kind() == io::ErrorKind::WouldBlock)
    });
    would_block
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    async fn name_server() -> tokio::net::UdpSocket {
        tokio::net::UdpSocket::bind(("127.0.0.1", 0)).await.unwrap()
    }

    /// Sends a query with the id `id`, to which the server responds with these datagrams. Returns the query's port, and
    /// the accepted response.
    async fn ask(sockets: &QuerySockets, server: &tokio::net::UdpSocket, responses: &[&str]) -> (u16, String) {
        let respond = async {
            let (_, client) = server.recv_from(&mut [0; 2]).await.unwrap();
            server.writable().await.unwrap();
            for response in responses {
                server.try_send_to(response.as_bytes(), client).unwrap();
            }
            client.port()
        };
        let (port, answer) = tokio::join!(respond, sockets.exchange(server.local_addr().unwrap(), b"id"));
        (port, String::from_utf8(answer.unwrap()).unwrap())
    }

    #[tokio::test]
    async fn one_socket_sends_each_query_from_another_port() {
        let (sockets, server) = (QuerySockets::default(), name_server().await);
        ask(&sockets, &server, &["id"]).await;
        // A mark that a new socket would lack.
        lock(&sockets.ipv4)[0].get_ref().set_ttl(7).unwrap();
        let mut ports = BTreeSet::new();
        for _ in 0..40 {
            ports.insert(ask(&sockets, &server, &["id"]).await.0);
        }
        // Some may be drawn twice.
        assert!(ports.len() > 30, "{ports:?}");
        let idle = lock(&sockets.ipv4);
        let [socket] = &idle[..] else { panic!("{} sockets are kept", idle.len()) };
        assert_eq!(socket.get_ref().ttl().unwrap(), 7);
        assert_eq!(socket.get_ref().local_addr().unwrap().to_string(), "0.0.0.0:0");
    }

    #[tokio::test]
    async fn a_datagram_with_another_id_or_for_a_former_query_is_no_response() {
        let (sockets, server) = (QuerySockets::default(), name_server().await);
        assert_eq!(ask(&sockets, &server, &["other", "id first", "id late", "id later"]).await.1, "id first");
        assert_eq!(ask(&sockets, &server, &["id second"]).await.1, "id second");
    }

    #[tokio::test]
    async fn a_kept_socket_hears_that_a_server_is_away() {
        let (sockets, server) = (QuerySockets::default(), name_server().await);
        ask(&sockets, &server, &["id"]).await;
        // It keeps its port, and refuses all but its peer.
        server.connect(server.local_addr().unwrap()).await.unwrap();
        let error = sockets.exchange(server.local_addr().unwrap(), b"id").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert!(lock(&sockets.ipv4).is_empty());
    }
}
