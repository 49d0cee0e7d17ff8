//! Limits on work that outlasts a request's seat: open streams, and transactions that take much memory.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use copepod_api::{Status, StatusResult, User};
use copepod_base::lock;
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

/// How long a large transaction waits for its turn.
const LARGE_WAIT_MAX: Duration = Duration::from_secs(30);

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

/// How many log searches may be open, for one user and in total. Each has buffers and open files on every node.
const USER_SEARCHES_MAX: usize = 4;
const SEARCHES_MAX: usize = 16;

/// Limits the number of open log searches. Other users cannot lock an administrator out.
#[derive(Default)]
pub struct SearchLimiter(Mutex<Vec<Weak<str>>>);

/// Counts one search of the user with this name until it is dropped.
pub type SearchPermit = Arc<str>;

impl SearchLimiter {
    pub(crate) fn take(&self, user: &User) -> StatusResult<SearchPermit> {
        let mut open = lock(&self.0);
        open.retain(|search| search.strong_count() > 0);

        if open.iter().filter_map(Weak::upgrade).filter(|name| *name == user.name).count() >= USER_SEARCHES_MAX {
            return Err(Status::too_many_requests("you have too many log searches open; end one and try again", 1));
        }
        if open.len() >= SEARCHES_MAX && !user.is_in(copepod_identity::MASTERS_GROUP) {
            return Err(Status::too_many_requests("too many log searches are open; try again later", 1));
        }

        let permit: SearchPermit = Arc::from(&*user.name);
        open.push(Arc::downgrade(&permit));
        Ok(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str, group: &str) -> User {
        User { name: name.into(), uid: None, groups: Arc::from([Arc::<str>::from(group)]), extra: Arc::default() }
    }

    #[test]
    fn searches_are_limited_for_each_user_and_in_total() {
        let limiter = SearchLimiter::default();
        let mut open = Vec::new();
        for name in ["a", "b", "c", "d"] {
            open.extend((0..4).map(|_| limiter.take(&user(name, "team")).unwrap()));
            assert_eq!(limiter.take(&user(name, "team")).unwrap_err().code(), 429);
        }

        assert!(limiter.take(&user("e", "team")).is_err());
        assert!(limiter.take(&user("admin", copepod_identity::MASTERS_GROUP)).is_ok());

        drop(open);
        assert!(limiter.take(&user("a", "team")).is_ok());
    }
}
