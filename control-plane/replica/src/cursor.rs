//! Watches: a cursor is a revision in an event log that all watches share.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use arc_swap::ArcSwap;
use copepod_api::{Key, Resource, Revision, Timestamp};
use copepod_base::lock;
use copepod_store::{CompactedError, Cursor, EventLog, View, WatchEvent, cluster_store::BoxFuture};
use tokio::{sync::watch, task::coop};

use crate::{
    LogReserveLeft, RaftHalt, StateCheckpoint,
    change_signal::{ChangeListener, ChangeSignal},
    key_watches::{KeyWatch, KeyWatches},
};

/// Events returned at once; the next call returns more.
const EVENTS_A_ROUND: usize = 512;

/// Old events are dropped in rounds, at writes. Because an idle cluster writes rarely, a write runs one round for each of
/// these intervals since the previous write, up to the limit.
const EXPIRY_INTERVAL_SECONDS: i64 = 10;
const EXPIRY_ROUNDS_MAX: i64 = 30;

/// What the Raft thread publishes and all other threads read.
pub struct PublishedState {
    view: ArcSwap<View>,
    history: RwLock<(EventLog, Revision)>,
    /// The newest revision. Notifies at each change.
    changed: watch::Sender<Revision>,
    /// Wakes the cursors of all resources.
    any_resource_changed: Arc<ChangeSignal>,
    /// Wakes the cursors of one resource, so that a write wakes only those that it concerns.
    changed_resources: Mutex<BTreeMap<Resource, Arc<ChangeSignal>>>,
    key_watches: KeyWatches,
    /// This server is the only member and leads, so its view contains every acknowledged write.
    is_sole: AtomicBool,
    /// While the log cannot grow: the message for clients.
    pub full_disk: watch::Sender<Option<String>>,
    /// While the log is written to its reserve: how much of that remains.
    pub reserve_left: Mutex<Option<LogReserveLeft>>,
    /// The address of another running server with this one's identity.
    pub original: watch::Sender<Option<String>>,
    /// Why this replica takes no more part in its cluster.
    pub halt: watch::Sender<Option<RaftHalt>>,
    /// The newest checkpoint, until somebody takes it.
    pub checkpoint: watch::Sender<Option<StateCheckpoint>>,
    pub health: Mutex<crate::interface::RaftHealth>,
    pub pulse: crate::pulse::Pulse,
    /// On the leader: which of the other members are ready, as far as it knows yet.
    pub ready_peers: watch::Sender<BTreeMap<u64, bool>>,
}

impl PublishedState {
    pub fn new(view: View) -> Arc<PublishedState> {
        let revision = view.revision();
        Arc::new(PublishedState {
            history: RwLock::new((event_log_after(&view), revision)),
            view: ArcSwap::from_pointee(view),
            changed: watch::Sender::new(revision),
            any_resource_changed: Arc::default(),
            changed_resources: Mutex::default(),
            key_watches: KeyWatches::default(),
            is_sole: AtomicBool::new(false),
            full_disk: watch::Sender::new(None),
            reserve_left: Mutex::default(),
            original: watch::Sender::new(None),
            halt: watch::Sender::new(None),
            checkpoint: watch::Sender::new(None),
            health: Default::default(),
            pulse: Default::default(),
            ready_peers: watch::Sender::default(),
        })
    }

    pub fn is_sole(&self) -> bool {
        self.is_sole.load(Ordering::Acquire)
    }

    pub fn set_sole(&self, is_sole: bool) {
        self.is_sole.store(is_sole, Ordering::Release);
    }

    pub fn view(&self) -> View {
        View::clone(&self.view.load())
    }

    /// Updates the view first, so that a reader that gets an event finds it in the view. `times` has the revision and the time
    /// of each transaction.
    pub fn publish(&self, view: View, events: Vec<WatchEvent>, times: impl Iterator<Item = (Revision, Timestamp)>) {
        let (revision, now) = (view.revision(), view.at());
        let previous = self.view.load().revision();
        let idle_seconds = now.duration_since(self.view.load().at()).as_secs();
        self.view.store(Arc::new(view));
        self.key_watches.skip_unwanted(&events, previous, revision);

        let mut resources = Vec::new();
        for event in &events {
            if !resources.contains(&event.object.key.resource) {
                resources.push(event.object.key.resource.clone());
            }
        }
        {
            let mut history = self.history.write().unwrap_or_else(PoisonError::into_inner);
            for (revision, at) in times {
                history.0.push_time(revision, at);
            }
            for event in events {
                history.0.push(event);
            }
            for _ in 0..(idle_seconds / EXPIRY_INTERVAL_SECONDS).clamp(1, EXPIRY_ROUNDS_MAX) {
                history.0.expire(revision, now);
            }
            history.1 = revision;
        }
        self.changed.send_replace(revision);
        self.key_watches.wake_behind(revision);
        self.any_resource_changed.notify();
        let signals = lock(&self.changed_resources);
        for signal in resources.iter().filter_map(|resource| signals.get(resource)) {
            signal.notify();
        }
    }

    /// Publishes a state that did not come event by event (a snapshot), so that watches from before must list again.
    /// Returns the old event log, which is large, for the caller to drop.
    pub fn restart(&self, view: View) -> EventLog {
        let revision = view.revision();
        let beginning = (event_log_after(&view), revision);
        self.view.store(Arc::new(view));
        let ended = std::mem::replace(&mut *self.history.write().unwrap_or_else(PoisonError::into_inner), beginning);
        self.changed.send_replace(revision);
        self.key_watches.wake_behind(revision);
        self.any_resource_changed.notify();
        for signal in lock(&self.changed_resources).values() {
            signal.notify();
        }
        ended.0
    }

    pub fn time_of(&self, revision: Revision) -> Option<Timestamp> {
        self.history.read().unwrap_or_else(PoisonError::into_inner).0.time_of(revision)
    }

    pub fn changes(&self) -> watch::Receiver<Revision> {
        self.changed.subscribe()
    }

    pub fn watch(self: &Arc<Self>, resource: Option<Resource>, from: Revision) -> ReplicaCursor {
        let changes = match &resource {
            Some(resource) => self.changes_of(resource),
            None => self.any_resource_changed.listen(),
        };
        ReplicaCursor { published: self.clone(), resource, position: from, has_read: false, is_at_end: false, changes }
    }

    pub fn watch_keys(self: &Arc<Self>, filter: fn(&Key) -> bool, from: Revision) -> Box<dyn Cursor> {
        Box::new(KeyCursor { published: self.clone(), watch: self.key_watches.add(filter, from) })
    }

    fn changes_of(&self, resource: &Resource) -> ChangeListener {
        let mut signals = lock(&self.changed_resources);
        if !signals.contains_key(resource) {
            signals.retain(|_, signal| Arc::strong_count(signal) > 1);
        }
        signals.entry(resource.clone()).or_default().listen()
    }
}

fn event_log_after(view: &View) -> EventLog {
    let mut log = EventLog::beginning(view.revision());
    log.push_time(view.revision(), view.at());
    log
}

/// A position in the event log of one replica.
pub struct ReplicaCursor {
    published: Arc<PublishedState>,
    resource: Option<Resource>,
    /// As of the last read. A cursor of one resource sleeps through the changes of others.
    position: Revision,
    has_read: bool,
    /// The last read has left no event, so the log need not be read before the next change.
    is_at_end: bool,
    changes: ChangeListener,
}

impl ReplicaCursor {
    /// The next events, and the position behind them.
    fn peek(&self, limit: usize) -> Result<(Vec<WatchEvent>, Revision), CompactedError> {
        let history = self.published.history.read().unwrap_or_else(PoisonError::into_inner);
        let (history, newest) = (&history.0, history.1);
        let events = match &self.resource {
            Some(resource) if self.has_read => {
                history.after(resource, history.skip_dropped(resource, self.position), limit)?
            }
            Some(resource) => history.after(resource, self.position, limit)?,
            None => history.after_any(self.position, limit)?,
        };
        let seen = if events.len() < limit { newest } else { Revision::ZERO };
        let last = events.last().map_or(Revision::ZERO, |event| event.revision);
        Ok((events, self.position.max(seen).max(last)))
    }

    fn take(&mut self) -> Result<Vec<WatchEvent>, CompactedError> {
        self.is_at_end = false;
        let (events, position) = self.peek(EVENTS_A_ROUND)?;
        self.is_at_end = events.len() < EVENTS_A_ROUND;
        self.position = position;
        self.has_read = true;
        Ok(events)
    }

    fn poll_events(&mut self, context: &Context<'_>) -> Poll<Result<Vec<WatchEvent>, CompactedError>> {
        loop {
            if self.is_at_end {
                ready!(self.changes.poll_changed(context));
            }
            let events = self.take()?;
            if !events.is_empty() {
                return Poll::Ready(Ok(events));
            }
        }
    }
}

impl Cursor for ReplicaCursor {
    fn next(&mut self) -> BoxFuture<'_, Result<Vec<WatchEvent>, CompactedError>> {
        // Cooperative, so that a task that always finds events lets other tasks run.
        Box::pin(coop::cooperative(poll_fn(|context| self.poll_events(context))))
    }

    fn position(&self) -> Revision {
        if self.resource.is_some()
            && self.has_read
            && let Ok((events, position)) = self.peek(1)
            && events.is_empty()
        {
            return position;
        }
        self.position
    }
}

/// A cursor of all resources that skips the writes in which no key passes its filter.
struct KeyCursor {
    published: Arc<PublishedState>,
    watch: Arc<KeyWatch>,
}

impl KeyCursor {
    fn read(&self) -> Result<Vec<WatchEvent>, CompactedError> {
        let history = self.published.history.read().unwrap_or_else(PoisonError::into_inner);
        let events = history.0.after_any(self.watch.position(), EVENTS_A_ROUND)?;
        self.watch.advance(events.last().map_or(history.1, |event| event.revision));
        Ok(events)
    }
}

impl Cursor for KeyCursor {
    fn next(&mut self) -> BoxFuture<'_, Result<Vec<WatchEvent>, CompactedError>> {
        Box::pin(async move {
            loop {
                let events = self.read()?;
                if !events.is_empty() {
                    return Ok(events);
                }
                self.watch.behind.notified().await;
            }
        })
    }

    fn position(&self) -> Revision {
        self.watch.position()
    }
}

impl Drop for KeyCursor {
    fn drop(&mut self) {
        self.published.key_watches.remove(&self.watch);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::AtomicUsize,
        task::{Wake, Waker},
    };

    use copepod_api::{
        EncodedObject, Op, Precondition, Txn,
        resource::{CONFIG_MAPS, PODS},
    };

    use super::*;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn write(published: &PublishedState, resource: Resource, hour: i64) {
        let body = EncodedObject::encode(&serde_json::json!({"metadata": {"name": "a"}}));
        let op = Op::Put { key: Key::new(resource, "", "a"), body, expect: Precondition::Any };
        let at = Timestamp::from_second(hour * 3600).unwrap();
        let (view, events) = published.view().apply(&Txn { ops: vec![op] }, at).unwrap();
        published.publish(view, events, std::iter::empty());
    }

    #[test]
    fn a_cursor_sleeps_through_other_resources_and_misses_nothing() {
        let published = PublishedState::new(View::default());
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(wakes.clone());
        let context = &mut Context::from_waker(&waker);
        let mut cursor = published.watch(Some(PODS), Revision::ZERO);
        let mut next = cursor.next();
        assert!(next.as_mut().poll(context).is_pending());
        (0..4).for_each(|hour| write(&published, CONFIG_MAPS, hour));
        assert_eq!(wakes.0.load(Ordering::Relaxed), 0);
        assert!(published.watch(Some(PODS), Revision::ZERO).take().is_err(), "the log has dropped its start");
        write(&published, PODS, 3);
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
        assert!(matches!(next.as_mut().poll(context), Poll::Ready(Ok(events)) if events[0].revision == Revision(5)));
        drop(next);

        write(&published, CONFIG_MAPS, 3);
        assert_eq!(cursor.position(), Revision(6), "bookmarks go on");
        write(&published, PODS, 3);
        assert!(cursor.position() < Revision(7), "but not beyond an event that was not returned");
        (4..8).for_each(|hour| write(&published, CONFIG_MAPS, hour));
        assert!(cursor.take().is_err(), "that event was dropped");
    }

    #[test]
    fn a_cursor_sleeps_through_other_keys_and_misses_nothing() {
        let published = PublishedState::new(View::default());
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(wakes.clone());
        let context = &mut Context::from_waker(&waker);
        let mut cursor = published.watch_keys(|key| key.resource == PODS, Revision::ZERO);

        let mut next = cursor.next();
        assert!(next.as_mut().poll(context).is_pending());
        (0..4).for_each(|hour| write(&published, CONFIG_MAPS, hour));
        assert_eq!(wakes.0.load(Ordering::Relaxed), 0);
        assert!(published.watch(None, Revision::ZERO).take().is_err(), "the log has dropped its start");

        // Neither a later write nor a dropped future loses an unread event.
        write(&published, PODS, 3);
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
        write(&published, CONFIG_MAPS, 3);
        drop(next);
        let polled = cursor.next().as_mut().poll(context);
        assert!(matches!(polled, Poll::Ready(Ok(events)) if events[0].revision == Revision(5)));

        let mut next = cursor.next();
        assert!(next.as_mut().poll(context).is_pending());
        published.restart(View::default().skip_to(Revision(9)));
        assert!(matches!(next.as_mut().poll(context), Poll::Ready(Err(_))));
    }

    #[test]
    fn a_cursor_waits_only_when_it_has_returned_all_events() {
        let published = PublishedState::new(View::default());
        let context = &mut Context::from_waker(Waker::noop());
        let mut cursor = published.watch(None, Revision::ZERO);
        let mut n_ready = || cursor.next().as_mut().poll(context).map(|events| events.unwrap().len());
        (0..=EVENTS_A_ROUND).for_each(|_| write(&published, PODS, 0));
        assert_eq!([n_ready(), n_ready()], [Poll::Ready(EVENTS_A_ROUND), Poll::Ready(1)]);
        write(&published, PODS, 0);
        assert_eq!([n_ready(), n_ready()], [Poll::Ready(1), Poll::Pending]);
    }

    #[test]
    fn the_rare_writes_of_an_idle_cluster_drop_many_old_events() {
        let published = PublishedState::new(View::default());
        (0..1000).for_each(|_| write(&published, PODS, 0));
        write(&published, PODS, 1);
        assert!(published.watch(None, Revision(900)).take().is_ok());

        write(&published, PODS, 2);
        assert!(published.watch(None, Revision(900)).take().is_err());
    }

    #[test]
    fn a_snapshot_ends_a_sleeping_cursor() {
        let published = PublishedState::new(View::default());
        let context = &mut Context::from_waker(Waker::noop());
        let mut cursor = published.watch(Some(PODS), Revision::ZERO);
        let mut next = cursor.next();
        assert!(next.as_mut().poll(context).is_pending());
        published.restart(View::default().skip_to(Revision(9)));
        assert!(matches!(next.as_mut().poll(context), Poll::Ready(Err(_))));
    }
}
