//! How long the gateway waits for clients. The limits are nginx's.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use http_body_util::BodyExt;
use hyper::body::Incoming;
use socket2::{Socket, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::{Instant, Sleep, sleep_until, timeout},
};

/// A client that neither sends its body nor reads its response for so long keeps a pod's worker from others.
pub const PAUSE_MAX: Duration = Duration::from_secs(60);

const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// After a response, the rest of an upload is read for so long, with pauses of at most so long (RFC 9112, section 9.6).
const LINGER_MAX: Duration = Duration::from_secs(30);
const LINGER_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Has the kernel end connections whose client is gone or reads nothing. They inherit that from the listener, at no cost.
pub fn limit_silence(listener: &Socket, pause_max: Duration) -> io::Result<()> {
    listener.set_tcp_keepalive(&TcpKeepalive::new().with_time(PAUSE_MAX).with_interval(PROBE_INTERVAL))?;
    listener.set_tcp_user_timeout(Some(pause_max))
}

/// Measures pauses. It costs nothing until there is one.
#[derive(Debug)]
pub struct PauseTimer {
    max: Duration,
    end: Option<Pin<Box<Sleep>>>,
    is_running: bool,
}

impl PauseTimer {
    pub fn new(max: Duration) -> PauseTimer {
        PauseTimer { max, end: None, is_running: false }
    }

    pub fn end_pause(&mut self) {
        self.is_running = false;
    }

    /// Begins a pause, unless one is under way.
    pub fn poll_too_long(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let due = Instant::now() + self.max;
        let end = self.end.get_or_insert_with(|| Box::pin(sleep_until(due)));
        if !std::mem::replace(&mut self.is_running, true) {
            end.as_mut().reset(due);
        }
        end.as_mut().poll(cx)
    }
}

/// Reads what a client still sends on a connection that has had its last response.
pub async fn discard_stream(stream: &mut (impl AsyncRead + Unpin)) {
    let mut room = vec![0; 16 * 1024];
    let reading = async { while let Ok(Ok(1..)) = timeout(LINGER_PAUSE_MAX, stream.read(&mut room)).await {} };
    let _ = timeout(LINGER_MAX, reading).await;
}

/// The same for one stream of HTTP/2.
pub async fn discard_body(mut body: Incoming) {
    let reading = async { while let Ok(Some(Ok(_))) = timeout(LINGER_PAUSE_MAX, body.frame()).await {} };
    let _ = timeout(LINGER_MAX, reading).await;
}
