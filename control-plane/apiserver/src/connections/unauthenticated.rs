//! Connections whose client is not authenticated yet.
//!
//! A client without a certificate authenticates with the token in its first request. A machine that joins, and a health
//! probe, never do. Until then the connection is small and short: while one of its requests is in flight, no more is
//! read than the largest headers, and it lasts half a minute. When there are too many such connections, the oldest is
//! closed for the newest. So a client with valid credentials always gets to present them, however many others have
//! none, and after that no limit here applies to it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use copepod_base::lock;
use futures::task::AtomicWaker;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use crate::connections::serve::HEADER_BYTES_MAX;

/// The number of unauthenticated connections. Each may take the memory of the largest headers.
pub const UNAUTHENTICATED_MAX: usize = 1_000;

/// How much is read from such a client before it is answered: the largest headers, HTTP/2's overhead and a small body.
pub const UNAUTHENTICATED_BYTES_MAX: usize = HEADER_BYTES_MAX as usize + 32 * 1024;

/// How long a client may stay unauthenticated. A join takes a second.
const LIFETIME_MAX: Duration = Duration::from_secs(30);

/// How long a client may stay however many there are. After a server restarts, thousands of clients connect at once and
/// wait for each other, and none of them should have to connect twice for that.
const LIFETIME_MIN: Duration = Duration::from_secs(2);

/// The unauthenticated clients, the oldest first.
pub struct UnauthenticatedClients {
    most: usize,
    here: Mutex<ClientsByAge>,
}

#[derive(Default)]
struct ClientsByAge {
    by_age: BTreeMap<u64, Arc<UnauthenticatedClient>>,
    next: u64,
}

/// A client without a certificate, and whether it has authenticated since.
pub struct UnauthenticatedClient {
    since: Instant,
    is_authenticated: AtomicBool,
    /// Notified when the client is authenticated or has to be disconnected.
    changed: Notify,
    /// Requests of which the server still holds something.
    n_under_way: AtomicUsize,
    /// Woken when reading may go on: the client is authenticated, or its requests are answered.
    reader: AtomicWaker,
}

/// Marks a request of an unauthenticated client. It is in the request's extensions as long as any part of the request
/// is kept.
pub struct UnauthenticatedRequest(Arc<UnauthenticatedClient>);

/// The connection of such a client. It counts against the limit until the client is authenticated or gone.
pub struct UnauthenticatedConnection {
    strangers: Arc<UnauthenticatedClients>,
    number: u64,
    pub client: Arc<UnauthenticatedClient>,
}

impl UnauthenticatedClients {
    pub fn new(most: usize) -> Arc<UnauthenticatedClients> {
        Arc::new(UnauthenticatedClients { most, here: Mutex::default() })
    }

    pub fn enter(self: &Arc<Self>) -> UnauthenticatedConnection {
        let client = Arc::new(UnauthenticatedClient {
            since: Instant::now(),
            is_authenticated: AtomicBool::new(false),
            changed: Notify::new(),
            n_under_way: AtomicUsize::new(0),
            reader: AtomicWaker::new(),
        });
        let mut here = lock(&self.here);
        while here.by_age.len() >= self.most
            && let Some(oldest) = here.by_age.first_entry()
            && oldest.get().since.elapsed() >= LIFETIME_MIN
        {
            oldest.remove().changed.notify_one();
        }
        let number = here.next;
        here.next += 1;
        here.by_age.insert(number, client.clone());
        UnauthenticatedConnection { strangers: self.clone(), number, client }
    }
}

impl UnauthenticatedClient {
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Acquire)
    }

    /// Counts a request of an unauthenticated client. Requests of authenticated clients need no count.
    pub fn begin_request(self: &Arc<Self>) -> Option<Arc<UnauthenticatedRequest>> {
        if self.is_authenticated() {
            return None;
        }
        self.n_under_way.fetch_add(1, Ordering::AcqRel);
        Some(Arc::new(UnauthenticatedRequest(self.clone())))
    }

    /// Ready when more may be read, however much was read before.
    pub fn poll_read_allowed(&self, context: &Context<'_>) -> Poll<()> {
        let is_free = || self.is_authenticated() || self.n_under_way.load(Ordering::Acquire) == 0;
        if is_free() {
            return Poll::Ready(());
        }
        self.reader.register(context.waker());
        // The state may have changed before the waker was registered.
        if is_free() { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl UnauthenticatedRequest {
    /// The client has presented valid credentials.
    pub fn mark_authenticated(&self) {
        if !self.0.is_authenticated.swap(true, Ordering::AcqRel) {
            self.0.reader.wake();
            self.0.changed.notify_one();
        }
    }
}

impl Drop for UnauthenticatedRequest {
    fn drop(&mut self) {
        if self.0.n_under_way.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.reader.wake();
        }
    }
}

impl UnauthenticatedConnection {
    /// Waits until the connection has to be closed: never, if the client authenticates.
    pub async fn wait_until_expired(self) {
        let _ = timeout_at(self.client.since + LIFETIME_MAX, self.client.changed.notified()).await;
        if self.client.is_authenticated() {
            drop(self);
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for UnauthenticatedConnection {
    fn drop(&mut self) {
        lock(&self.strangers.here).by_age.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_oldest_makes_room_for_the_newest_and_who_is_known_for_nobody() {
        let strangers = UnauthenticatedClients::new(2);
        let [known, mut old, mut young] = [(); 3].map(|()| {
            let visit = strangers.enter();
            let client = visit.client.clone();
            (client, Box::pin(visit.wait_until_expired()))
        });
        known.0.begin_request().unwrap().mark_authenticated();
        let mut known = known.1;
        assert!((&mut known).now_or_never().is_none());
        assert!((&mut old.1).now_or_never().is_none(), "all came at once");
        tokio::time::advance(LIFETIME_MIN).await;
        let newest = strangers.enter();
        assert!((&mut old.1).now_or_never().is_some());
        assert!((&mut young.1).now_or_never().is_none());
        tokio::time::advance(LIFETIME_MAX).await;
        assert!((&mut young.1).now_or_never().is_some(), "nobody stays for ever");
        assert!((&mut known).now_or_never().is_none());
        drop((young, newest));
        assert!(lock(&strangers.here).by_age.is_empty());
    }
}
