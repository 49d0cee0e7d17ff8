//! How a process takes over from one that runs another binary, without losing a connection.
//!
//! Both listen on the same ports for a moment (`SO_REUSEPORT`). If the kernel shared new connections between them, the
//! former one would reset those in its queue when it closes. So the kernel is told to give all of them to the socket
//! that came second. The former process empties its queue, closes, and serves its open connections until they end.
//!
//! Passing the sockets themselves would need a protocol on both sides. This way works between any two releases.

use std::{
    io,
    net::SocketAddr,
    os::fd::AsFd,
    path::{Path, PathBuf},
    time::Duration,
};

use nix::{
    libc,
    sys::socket::{setsockopt, sockopt::AttachReusePortCbpf},
};
use socket2::{Domain, Socket, Type};

/// Time for the handshakes that began before the successor listened, and for their first requests.
pub const SETTLE_TIME: Duration = Duration::from_secs(1);

/// A socket for this address, which a successor of the same user can share. It is not bound yet.
pub fn shared_socket(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_port(true)?;
    Ok(socket)
}

/// Call this once the socket listens. The rule belongs to the port's group of sockets, and outlives this one. While the
/// group has one socket, the index is out of range and the kernel ignores it (socket(7)).
pub fn prefer_successor(socket: &impl AsFd) {
    let mut second = [libc::sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: 1 }];
    let program = libc::sock_fprog { len: 1, filter: second.as_mut_ptr() };
    if let Err(error) = setsockopt(socket, AttachReusePortCbpf, &program) {
        tracing::warn!(%error, "cannot steer connections to a successor; an upgrade may reset a few");
    }
}

/// Where the control socket of a process is while it is replaced.
pub fn former_socket(socket: &Path) -> PathBuf {
    socket.with_extension("former")
}

/// Makes room for a successor. The running process is told to end once that serves.
pub fn make_way(socket: &Path) -> io::Result<()> {
    std::fs::rename(socket, former_socket(socket))
}
