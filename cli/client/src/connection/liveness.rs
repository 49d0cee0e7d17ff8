//! Decides when a transfer has failed: no byte moves, and its server does not respond to a probe.
//!
//! A total time would fail on a slow link. Silence alone would fail while a node verifies an image. The kernel cannot
//! decide either, because it keeps the connections of a frozen process alive.

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use copepod_base::lock;
use copepod_transport::Stream;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Instant,
};

use super::Client;
use crate::error::{CliError, CliResult, FailureCause};

/// After this long without traffic, the server is probed.
const PROBE_DELAY: Duration = Duration::from_secs(3);

/// How long a server that passes its probes may be silent. Behind a load balancer, they may reach another server.
const SILENCE_MAX: Duration = Duration::from_secs(20 * 60);

/// How many bytes have moved to and from each address, not counting handshakes.
#[derive(Default)]
pub(super) struct ServerTraffic(Mutex<BTreeMap<String, Arc<AtomicU64>>>);

impl Client {
    /// Waits for a transfer with the server in use, or for a step of one, for as long as it can still succeed.
    pub async fn while_running<T>(&self, transfer: impl Future<Output = T>) -> CliResult<T> {
        let n_bytes = self.traffic.counter(self.address());
        let server = Client { traffic: Arc::default(), ..self.without_failover() };
        let stalled = Box::pin(until_stalled(&n_bytes, || server.is_reachable()));

        tokio::select! {
            biased;
            done = transfer => Ok(done),
            () = stalled => {
                let message = format!("the server {} does not respond any more", server.peer());
                Err(CliError::new(message).caused_by(FailureCause::Unavailable))
            }
        }
    }
}

impl ServerTraffic {
    /// Returns a stream that counts its bytes.
    pub(super) fn count(&self, address: &str, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        Box::new(CountedStream { stream, n_bytes: self.counter(address) })
    }

    fn counter(&self, address: &str) -> Arc<AtomicU64> {
        lock(&self.0).entry(address.to_owned()).or_default().clone()
    }
}

/// Returns once `n_bytes` has stopped growing and the server fails its probes. A busy server may miss one.
async fn until_stalled<P: Future<Output = bool>>(n_bytes: &AtomicU64, probe: impl Fn() -> P) {
    let mut moved_at = Instant::now();
    loop {
        let before = n_bytes.load(Ordering::Relaxed);
        let has_moved = || n_bytes.load(Ordering::Relaxed) != before;

        tokio::time::sleep(PROBE_DELAY).await;
        let is_running = has_moved() || probe().await || probe().await;
        if has_moved() {
            moved_at = Instant::now();
        } else if !is_running || moved_at.elapsed() >= SILENCE_MAX {
            return;
        }
    }
}

struct CountedStream {
    stream: Box<dyn Stream>,
    n_bytes: Arc<AtomicU64>,
}

impl CountedStream {
    fn add(&self, n_bytes: usize) -> usize {
        self.n_bytes.fetch_add(n_bytes as u64, Ordering::Relaxed);
        n_bytes
    }
}

impl AsyncRead for CountedStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, out))?;
        self.add(out.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CountedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes).map_ok(|n_bytes| self.add(n_bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts).map_ok(|n_bytes| self.add(n_bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_transfer_fails_when_two_probes_in_a_row_fail_and_no_byte_has_moved() {
        // For each probe: whether it passes, and how many bytes move meanwhile.
        let probes = RefCell::new([(false, 0), (true, 0), (false, 1), (false, 0), (false, 0), (false, 0)].into_iter());
        let n_bytes = AtomicU64::new(0);
        let probe = || {
            let (passes, n_moved) = probes.borrow_mut().next().expect("no probe after the last two failures");
            n_bytes.fetch_add(n_moved, Ordering::Relaxed);
            future::ready(passes)
        };

        until_stalled(&n_bytes, probe).await;
        assert_eq!(probes.borrow().len(), 0);
    }

    #[tokio::test]
    async fn both_directions_count_for_their_own_server() {
        let traffic = ServerTraffic::default();
        let (near, mut far) = tokio::io::duplex(64);
        let mut near = traffic.count("s1", Box::new(near));

        near.write_all(b"piece").await.unwrap();
        far.write_all(b"ok").await.unwrap();
        near.read_exact(&mut [0; 2]).await.unwrap();
        assert_eq!(["s1", "s2"].map(|address| traffic.counter(address).load(Ordering::Relaxed)), [7, 0]);
    }
}
