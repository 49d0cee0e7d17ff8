//! Sends many small requests to a store side by side, so that their latencies overlap.

use std::{
    io,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use super::{BackupRepository, packs::has_panicked};

/// At 30 ms each, a remote store answers a thousand requests a second.
const REMOTE_REQUESTS_MAX: usize = 32;
const LOCAL_REQUESTS_MAX: usize = 8;

impl BackupRepository {
    /// Calls `request` for each item, and returns the results in their order. After a failure, no other call begins.
    pub(super) fn request_each<I: Sync, T: Send>(
        &self,
        items: &[I],
        request: impl Fn(&I) -> io::Result<T> + Sync,
    ) -> io::Result<Vec<T>> {
        let next = AtomicUsize::new(0);
        let work = || {
            let mut done = Vec::new();
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(item) = items.get(index) else { return done };
                let result = request(item);
                if result.is_err() {
                    next.store(items.len(), Ordering::Relaxed);
                }
                done.push((index, result));
            }
        };

        let n_threads = if self.store.is_remote() { REMOTE_REQUESTS_MAX } else { LOCAL_REQUESTS_MAX };
        let mut done = thread::scope(|scope| {
            let others: Vec<_> = (1..n_threads.min(items.len())).map(|_| scope.spawn(work)).collect();
            let mut done = work();
            for other in others {
                done.extend(other.join().unwrap_or_else(|_| vec![(0, Err(has_panicked()))]));
            }
            done
        });

        done.sort_by_key(|(index, _)| *index);
        done.into_iter().map(|(_, result)| result).collect()
    }
}
