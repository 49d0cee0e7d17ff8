//! Ends a connection whose peer has lost power, and so closes nothing.

use std::time::Duration;

use copepod_transport::Stream;
use tokio::net::TcpStream;

/// How long the other machine may be silent. A laptop that changes its access point stays below this.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// Keepalive probes stop while data is unacknowledged, and Linux retransmits that for a quarter of an hour.
#[cfg(target_os = "linux")]
pub fn watch_peer(socket: TcpStream) -> Box<dyn Stream> {
    let mut socket = copepod_transport::watched_socket::WatchedSocket::new(socket);
    socket.give_up_after(SILENCE_MAX).ok();
    Box::new(socket)
}

/// These systems stop retransmitting much sooner, so keepalive probes are enough.
#[cfg(not(target_os = "linux"))]
pub fn watch_peer(socket: TcpStream) -> Box<dyn Stream> {
    const N_PROBES: u32 = 5;

    let interval = SILENCE_MAX / (N_PROBES + 1);
    let keepalive = socket2::TcpKeepalive::new().with_time(interval).with_interval(interval).with_retries(N_PROBES);
    socket2::SockRef::from(&socket).set_tcp_keepalive(&keepalive).ok();
    Box::new(socket)
}
