//! The connections that a command keeps for its next requests.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use copepod_base::lock;
use tokio::{sync::Notify, time::timeout};

/// Servers close a connection after 15 s without a request. One that is used just then fails, and nobody knows whether
/// its request was carried out. The time is long enough for the connections of a deploy to outlast a short build.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// How long a request waits for a connection that is in use. A nearby server answers several requests in the time of
/// one TLS handshake. For a distant server, this is much less than a round trip.
const BUSY_WAIT: Duration = Duration::from_millis(5);

pub(super) struct IdleConnections<C> {
    /// Each connection, and since when it is idle.
    connections: Mutex<Vec<(C, Instant)>>,
    returned: Notify,
    /// The first request has no connection to wait for.
    was_used: AtomicBool,
}

impl<C> IdleConnections<C> {
    pub(super) fn new() -> Self {
        IdleConnections { connections: Mutex::default(), returned: Notify::new(), was_used: AtomicBool::new(false) }
    }

    /// Returns `None` if the caller should open a new connection.
    pub(super) async fn take(&self) -> Option<C> {
        if !self.was_used.swap(true, Ordering::Relaxed) {
            return None;
        }

        let (connection, since) = timeout(BUSY_WAIT, self.next_idle()).await.ok()?;
        (since.elapsed() < IDLE_MAX).then_some(connection)
    }

    pub(super) fn put(&self, connection: C) {
        lock(&self.connections).push((connection, Instant::now()));
        self.returned.notify_one();
    }

    async fn next_idle(&self) -> (C, Instant) {
        loop {
            if let Some(idle) = lock(&self.connections).pop() {
                return idle;
            }
            self.returned.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::join3};

    use super::*;

    #[tokio::test]
    async fn a_returned_connection_goes_to_one_waiting_request() {
        let idle = IdleConnections::<u8>::new();
        assert_eq!(idle.take().now_or_never(), Some(None), "the first request does not wait");

        let (second, third, ()) = join3(idle.take(), idle.take(), async { idle.put(7) }).await;
        assert_eq!([second, third], [Some(7), None]);
    }
}
