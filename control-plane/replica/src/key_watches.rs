//! The positions of cursors that sleep through writes to objects that do not concern them.
//!
//! A sleeping cursor would fall behind the start of the event log. So the writer moves it past the events that it does
//! not want, provided that it has read all earlier ones. The writer then wakes every cursor that is still behind.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU64, Ordering},
};

use copepod_api::{Key, Revision};
use copepod_base::lock;
use copepod_store::WatchEvent;
use tokio::sync::Notify;

#[derive(Default)]
pub struct KeyWatches(Mutex<Vec<Arc<KeyWatch>>>);

/// The state that one cursor shares with the writer.
pub struct KeyWatch {
    filter: fn(&Key) -> bool,
    position: AtomicU64,
    pub behind: Notify,
}

impl KeyWatches {
    pub fn add(&self, filter: fn(&Key) -> bool, from: Revision) -> Arc<KeyWatch> {
        let watch = Arc::new(KeyWatch { filter, position: AtomicU64::new(from.0), behind: Notify::new() });
        lock(&self.0).push(watch.clone());
        watch
    }

    pub fn remove(&self, watch: &Arc<KeyWatch>) {
        lock(&self.0).retain(|other| !Arc::ptr_eq(other, watch));
    }

    /// Moves the cursors at `previous` to `newest` if they want none of the events between these revisions.
    pub fn skip_unwanted(&self, events: &[WatchEvent], previous: Revision, newest: Revision) {
        for watch in lock(&self.0).iter() {
            if watch.position() == previous && !events.iter().any(|event| (watch.filter)(&event.object.key)) {
                watch.advance(newest);
            }
        }
    }

    /// Wakes the cursors that have not reached a revision, which must already be in the event log.
    pub fn wake_behind(&self, newest: Revision) {
        for watch in lock(&self.0).iter() {
            if watch.position() < newest {
                watch.behind.notify_one();
            }
        }
    }
}

impl KeyWatch {
    pub fn position(&self) -> Revision {
        Revision(self.position.load(Ordering::Acquire))
    }

    pub fn advance(&self, to: Revision) {
        self.position.fetch_max(to.0, Ordering::AcqRel);
    }
}
