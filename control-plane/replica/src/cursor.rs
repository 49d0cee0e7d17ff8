//! Watches: a cursor is a revision in an event log that all watches share.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicBool, Ordering},
    },
};

use arc_swap::ArcSwap;
use copepod_api::{Resource, Revision, Timestamp};
use copepod_store::{CompactedError, Cursor, EventLog, View, WatchEvent, cluster_store::BoxFuture};
use tokio::sync::watch;

use crate::{RaftHalt, StateCheckpoint};

/// Events returned at once; the next call returns more.
const EVENTS_A_ROUND: usize = 512;

/// What the Raft thread publishes and all other threads read.
pub struct PublishedState {
    view: ArcSwap<View>,
    history: RwLock<(EventLog, Revision)>,
    /// The newest revision. Notifies at each change.
    changed: watch::Sender<Revision>,
    /// This server is the only member and leads, so its view contains every acknowledged write.
    is_sole: AtomicBool,
    /// While the log cannot grow: the message for clients.
    pub full_disk: watch::Sender<Option<String>>,
    /// The address of another running server with this one's identity.
    pub original: watch::Sender<Option<String>>,
    /// Why this replica takes no more part in its cluster.
    pub halt: watch::Sender<Option<RaftHalt>>,
    /// The newest checkpoint, until somebody takes it.
    pub checkpoint: watch::Sender<Option<StateCheckpoint>>,
    pub health: std::sync::Mutex<crate::interface::RaftHealth>,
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
            is_sole: AtomicBool::new(false),
            full_disk: watch::Sender::new(None),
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
        self.view.store(Arc::new(view));
        {
            let mut history = self.history.write().unwrap_or_else(PoisonError::into_inner);
            for (revision, at) in times {
                history.0.push_time(revision, at);
            }
            for event in events {
                history.0.push(event);
            }
            history.0.expire(revision, now);
            history.1 = revision;
        }
        self.changed.send_replace(revision);
    }

    /// Publishes a state that did not come event by event (a snapshot), so that watches from before must list again.
    /// Returns the old event log, which is large, for the caller to drop.
    pub fn restart(&self, view: View) -> EventLog {
        let revision = view.revision();
        let beginning = (event_log_after(&view), revision);
        self.view.store(Arc::new(view));
        let ended = std::mem::replace(&mut *self.history.write().unwrap_or_else(PoisonError::into_inner), beginning);
        self.changed.send_replace(revision);
        ended.0
    }

    pub fn time_of(&self, revision: Revision) -> Option<Timestamp> {
        self.history.read().unwrap_or_else(PoisonError::into_inner).0.time_of(revision)
    }

    pub fn changes(&self) -> watch::Receiver<Revision> {
        self.changed.subscribe()
    }

    pub fn watch(self: &Arc<Self>, resource: Option<Resource>, from: Revision) -> ReplicaCursor {
        ReplicaCursor { published: self.clone(), resource, position: from, changes: self.changes() }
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
    position: Revision,
    changes: watch::Receiver<Revision>,
}

impl ReplicaCursor {
    fn take(&mut self) -> Result<Vec<WatchEvent>, CompactedError> {
        let history = self.published.history.read().unwrap_or_else(PoisonError::into_inner);
        let (history, newest) = (&history.0, history.1);
        let events = match &self.resource {
            Some(resource) => history.after(resource, self.position, EVENTS_A_ROUND)?,
            None => history.after_any(self.position, EVENTS_A_ROUND)?,
        };
        let seen = if events.len() < EVENTS_A_ROUND { newest } else { Revision::ZERO };
        let last = events.last().map_or(Revision::ZERO, |event| event.revision);
        self.position = self.position.max(seen).max(last);
        Ok(events)
    }
}

impl Cursor for ReplicaCursor {
    fn next(&mut self) -> BoxFuture<'_, Result<Vec<WatchEvent>, CompactedError>> {
        Box::pin(async {
            loop {
                self.changes.mark_unchanged();
                let events = self.take()?;
                if !events.is_empty() {
                    return Ok(events);
                }
                if self.changes.changed().await.is_err() {
                    // The replica has stopped; nothing will ever come.
                    std::future::pending::<()>().await;
                }
            }
        })
    }

    fn position(&self) -> Revision {
        self.position
    }
}
