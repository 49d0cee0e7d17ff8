//! Records applied transactions. The thread that applies them only queues them; `flush` writes them.
//!
//! Nothing waits for the disk: what a crash loses here, the replica's log has still, and applies again. So the history
//! has to be durable only before the log is cut (`sync`).

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use copepod_api::{
    Key, Object, Resource, Timestamp,
    request::txn::{TxnAuthor, TxnOrigin},
    resource::{ENDPOINT_SLICES, EVENTS, LEASES},
    time::SignedDuration,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::Value;

use crate::{
    APPLY_SET, HistoryHorizon, PastChangeKind, PastReader, changed_fields,
    churn::is_churn,
    ring::{HistoryRing, IndexChange, IndexEntry},
};

/// These only tell how things are, and change all the time.
const UNRECORDED: [Resource; 4] = [EVENTS, LEASES, ENDPOINT_SLICES, Resource::known("", "endpoints")];

/// The part of the bytes that this ring has: a quarter.
const CHURN_SHARE: u64 = 4;

/// Changes that may wait for a disk that hangs. Beyond this the history is given up, and not the cluster.
const QUEUED_MAX: usize = 200_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    pub keep: Duration,
    /// On the disk.
    pub bytes: u64,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        HistoryLimits { keep: Duration::from_hours(24), bytes: 256 << 20 }
    }
}

pub struct ChangeHistory {
    keep: SignedDuration,
    queue: Mutex<Queue>,
    /// The main ring, and that of churn.
    rings: Mutex<[HistoryRing; 2]>,
}

#[derive(Default)]
struct Queue {
    /// The last transaction that was applied.
    applied: HistoryHorizon,
    /// Changes before this were missed. The past is read backwards, so nothing before them can be known.
    gap: Option<HistoryHorizon>,
    transactions: Vec<Queued>,
    n_changes: usize,
}

struct Queued {
    entry: IndexEntry,
    events: Vec<WatchEvent>,
}

impl Queue {
    fn restart(&mut self, horizon: HistoryHorizon) {
        *self = Queue { applied: horizon, gap: Some(horizon), ..Queue::default() };
    }

    fn restart_if_behind(&mut self, view: &View) {
        if view.revision() > self.applied.revision {
            self.restart(HistoryHorizon { revision: view.revision(), at: view.at() });
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ChangeHistory {
    pub fn open(directory: &Path, limits: HistoryLimits) -> io::Result<ChangeHistory> {
        let churn_bytes = limits.bytes / CHURN_SHARE;
        let main = HistoryRing::open(directory.join("main"), limits.bytes - churn_bytes)?;
        let churn = HistoryRing::open(directory.join("churn"), churn_bytes)?;
        Ok(ChangeHistory {
            keep: limits.keep.try_into().unwrap_or(SignedDuration::MAX),
            queue: Mutex::new(Queue { applied: main.reached.min(churn.reached), ..Queue::default() }),
            rings: Mutex::new([main, churn]),
        })
    }

    /// Takes a transaction, before anybody can see `after`.
    pub fn record(&self, before: &View, after: &View, origin: Option<TxnOrigin>, events: &[WatchEvent]) {
        let mut queue = locked(&self.queue);
        if after.revision() <= queue.applied.revision {
            return;
        }
        if queue.n_changes > QUEUED_MAX {
            let applied = queue.applied;
            queue.restart(applied);
        }
        queue.restart_if_behind(before);
        queue.applied = HistoryHorizon { revision: after.revision(), at: after.at() };
        let author = origin.as_ref().map(|origin| origin.author);
        let is_recorded = |event: &&WatchEvent| {
            let is_report = author == Some(TxnAuthor::Reporter) && event.kind == WatchEventKind::Modified;
            !is_report && !UNRECORDED.contains(&event.object.key.resource)
        };
        let events: Vec<WatchEvent> = events.iter().filter(is_recorded).cloned().collect();
        if events.is_empty() {
            return;
        }
        let (user, by) = origin.map(|origin| (origin.user, origin.by)).unwrap_or_default();
        let (first, is_system) = (before.revision().next(), author != Some(TxnAuthor::Client));
        let HistoryHorizon { revision, at } = queue.applied;
        let entry = IndexEntry { first, revision, at, user, by, is_system, changes: Vec::new() };
        queue.n_changes += events.len();
        queue.transactions.push(Queued { entry, events });
    }

    /// Writes what is queued, and removes what is too old. Blocks.
    pub fn flush(&self, now: Timestamp) {
        drop(self.flushed(now, |_| Ok(())));
    }

    /// The same, durably.
    pub fn sync(&self, now: Timestamp) {
        drop(self.flushed(now, HistoryRing::sync));
    }

    /// The past of a view that this server has published. Blocks.
    pub fn past(&self, view: View, now: Timestamp) -> PastReader {
        locked(&self.queue).restart_if_behind(&view);
        let rings = self.flushed(now, |_| Ok(()));
        // After an error the files are of no use until they have been begun again.
        let is_whole = locked(&self.queue).gap.is_none();
        let segments = rings.each_ref().map(|ring| ring.segments.iter().filter(|_| is_whole).cloned().collect());
        PastReader::new(view, segments)
    }

    /// Whether changes are missing that are not too old: this server came late, was away, or lacks room.
    pub fn is_cut_short(&self, horizon: HistoryHorizon, now: Timestamp) -> bool {
        horizon.revision.0 > 0 && now.duration_since(horizon.at) < self.keep
    }

    fn flushed(
        &self,
        now: Timestamp,
        then: fn(&mut HistoryRing) -> io::Result<()>,
    ) -> MutexGuard<'_, [HistoryRing; 2]> {
        let mut rings = locked(&self.rings);
        let queue = {
            let mut queue = locked(&self.queue);
            let emptied = Queue { applied: queue.applied, ..Queue::default() };
            std::mem::replace(&mut *queue, emptied)
        };
        let (applied, had_gap) = (queue.applied, queue.gap.is_some());
        let written = write(&mut rings, queue, now, self.keep).and_then(|()| rings.iter_mut().try_for_each(then));
        if let Err(error) = written {
            if !had_gap {
                tracing::warn!(%error, "failed to write the history; this server discards it and starts a new one");
            }
            locked(&self.queue).gap.get_or_insert(applied);
        }
        rings
    }
}

fn write(rings: &mut [HistoryRing; 2], queue: Queue, now: Timestamp, keep: SignedDuration) -> io::Result<()> {
    if let Some(horizon) = queue.gap {
        rings.iter_mut().try_for_each(|ring| ring.restart(horizon))?;
    }
    for Queued { entry, events } in &queue.transactions {
        let mut changes = net_changes(events);
        changes.retain(|change| !change.is_of_status(entry.is_system));
        for (ring, of_churn) in rings.iter_mut().zip([false, true]) {
            let own = changes.iter().filter(|change| of_churn == (entry.is_system && is_churn(&change.key.resource)));
            let (changes, before): (Vec<_>, Vec<_>) = own.map(|change| (change.in_index(), change.before)).unzip();
            ring.append(IndexEntry { changes, ..entry.clone() }, &before)?;
        }
    }
    for ring in rings {
        ring.reached = ring.reached.max(queue.applied);
        ring.flush(now, keep)?;
    }
    Ok(())
}

/// What a transaction did to one object in all.
struct NetChange<'a> {
    key: &'a Key,
    before: Option<&'a Arc<Object>>,
    after: Option<&'a Arc<Object>>,
}

fn net_changes(events: &[WatchEvent]) -> Vec<NetChange<'_>> {
    let (mut changes, mut places) = (Vec::<NetChange>::new(), BTreeMap::new());
    for event in events {
        let (key, after) = (&event.object.key, Some(&event.object).filter(|_| event.kind != WatchEventKind::Deleted));
        let place = *places.entry(key).or_insert(changes.len());
        match changes.get_mut(place) {
            Some(change) => change.after = after,
            None => changes.push(NetChange { key, before: event.previous.as_ref(), after }),
        }
    }
    changes
}

impl NetChange<'_> {
    /// Controllers write a status together with other objects, and a new object is charged to the status of quotas.
    fn is_of_status(&self, is_system: bool) -> bool {
        let (Some(before), Some(after)) = (self.before, self.after) else { return false };
        let value = |object: &Object| serde_json::from_slice::<Value>(&object.bytes_without_managed_fields()).ok();
        let may_be = is_system || self.key.resource.plural == "resourcequotas";
        may_be
            && before.meta == after.meta
            && (after.meta.generation > 0 || changed_fields(value(before), value(after)).is_empty())
    }

    fn in_index(&self) -> IndexChange {
        let kind = match (self.before, self.after) {
            (None, _) => PastChangeKind::Created,
            (Some(before), Some(after)) if before.meta.is_terminating() == after.meta.is_terminating() => {
                PastChangeKind::Changed
            }
            _ => PastChangeKind::Deleted,
        };
        // Controllers copy annotations to what they make.
        let object = self.after.or(self.before).filter(|object| object.meta.controller().is_none());
        let set = object.and_then(|object| object.meta.annotations.get(APPLY_SET)).map(str::to_owned);
        IndexChange { key: self.key.clone(), kind, set, before: None }
    }
}
