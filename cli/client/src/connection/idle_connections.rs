//! The connections that a command keeps for its next requests.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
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

/// A connection that has been idle for longer may expire before the requests for which it is counted.
const COUNTED_IDLE_MAX: Duration = Duration::from_secs(6);

pub(super) struct IdleConnections<C> {
    /// Each connection, and since when it is idle.
    connections: Mutex<Vec<(C, Instant)>>,
    returned: Notify,
    /// The first request has no connection to wait for.
    was_used: AtomicBool,
    /// How many connections are being opened in advance.
    n_opening: AtomicUsize,
    fastest_response: Mutex<Option<Duration>>,
}

impl<C> IdleConnections<C> {
    pub(super) fn new() -> Self {
        IdleConnections {
            connections: Mutex::default(),
            returned: Notify::new(),
            was_used: AtomicBool::new(false),
            n_opening: AtomicUsize::new(0),
            fastest_response: Mutex::default(),
        }
    }

    /// Returns `None` if the caller should open a new connection.
    pub(super) async fn take(&self) -> Option<C> {
        if !self.was_used.swap(true, Ordering::Relaxed) {
            return None;
        }

        loop {
            if let Ok((connection, since)) = timeout(BUSY_WAIT, self.next_idle()).await {
                return (since.elapsed() < IDLE_MAX).then_some(connection);
            }
            if self.n_opening.load(Ordering::Relaxed) == 0 {
                return None;
            }
        }
    }

    /// Returns how many connections to open in order to have `wanted`. The caller calls `finish_opening` for each.
    pub(super) fn begin_opening(&self, wanted: usize) -> usize {
        let n_idle = lock(&self.connections).iter().filter(|(_, since)| since.elapsed() < COUNTED_IDLE_MAX).count();
        let n_missing = wanted.saturating_sub(n_idle + self.n_opening.load(Ordering::Relaxed));
        self.n_opening.fetch_add(n_missing, Ordering::Relaxed);
        n_missing
    }

    pub(super) fn finish_opening(&self, connection: Option<C>) {
        if let Some(connection) = connection {
            self.put(connection);
        }
        self.n_opening.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn note_response_time(&self, time: Duration) {
        let mut fastest = lock(&self.fastest_response);
        *fastest = Some(fastest.map_or(time, |fastest| fastest.min(time)));
    }

    pub(super) fn fastest_response(&self) -> Option<Duration> {
        *lock(&self.fastest_response)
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

    #[tokio::test]
    async fn requests_wait_for_the_connections_that_are_being_opened() {
        let idle = IdleConnections::<u8>::new();
        idle.put(1);
        assert_eq!([idle.begin_opening(3), idle.begin_opening(3)], [2, 0]);
        assert_eq!([idle.take().await, idle.take().await], [None, Some(1)]);

        let mut waiting = std::pin::pin!(idle.take());
        assert!(timeout(BUSY_WAIT * 4, &mut waiting).await.is_err());
        idle.finish_opening(Some(2));
        assert_eq!(waiting.await, Some(2));

        idle.finish_opening(None);
        assert_eq!(idle.take().await, None);
    }
}
