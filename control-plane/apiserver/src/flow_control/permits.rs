//! Limits on work that outlasts a request's seat: open streams, and transactions that take much memory.

use std::{sync::Arc, time::Duration};

use copepod_api::{Status, StatusResult, User};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// The number of clients with open streams. Each costs a connection and some hundred kilobytes at most.
const STREAMS_MAX: usize = 2_000;

/// Limits the number of clients with open streams.
pub struct StreamLimiter(Arc<Semaphore>);

impl Default for StreamLimiter {
    fn default() -> StreamLimiter {
        StreamLimiter(Arc::new(Semaphore::new(STREAMS_MAX)))
    }
}

impl StreamLimiter {
    pub fn take(&self) -> StatusResult<StreamPermit> {
        let place = self.0.clone().try_acquire_owned();
        place.map_err(|_| Status::too_many_requests("too many streams are open on this server", 1))
    }
}

/// Counts one client; released when dropped.
pub type StreamPermit = OwnedSemaphorePermit;

/// How long a large transaction waits for its turn, and how long it may take to arrive.
pub(crate) const LARGE_WAIT_MAX: Duration = Duration::from_secs(30);

/// Turns for work that takes much memory. Administrators have their own.
pub struct TxnTurns {
    administrators: Arc<Semaphore>,
    others: Arc<Semaphore>,
}

impl Default for TxnTurns {
    fn default() -> Self {
        TxnTurns { administrators: Arc::new(Semaphore::new(2)), others: Arc::new(Semaphore::new(2)) }
    }
}

impl TxnTurns {
    pub(crate) async fn take(&self, user: &User) -> StatusResult<OwnedSemaphorePermit> {
        let turns = if user.is_in(copepod_identity::MASTERS_GROUP) { &self.administrators } else { &self.others };
        let turn = timeout(LARGE_WAIT_MAX, turns.clone().acquire_owned()).await.ok().and_then(Result::ok);
        turn.ok_or_else(|| Status::too_many_requests("too many requests of this type in progress; try again later", 1))
    }
}
