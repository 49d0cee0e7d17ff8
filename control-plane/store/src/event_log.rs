//! The log of recent events.
//!
//! A watch is a position in the log, not a queue. With a queue for each watch, a slow client would take memory or be
//! disconnected. So there is one log, and a watch is a number: the last revision that it has seen. Reading is a range
//! over the log. Falling behind costs nothing until the log is compacted; then the client gets 410 and lists again.
//!
//! The log holds the events of all resources in order. Most watches are for one resource, whose events may be few among
//! those of busy ones, so there is an index of positions for each resource.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use copepod_api::{
    Object, Resource, Revision, Timestamp,
    time::{self, SignedDuration},
};

use crate::{WatchEvent, WatchEventKind};

/// How much memory superseded objects in the log may take. A resumed watch needs the last few seconds. Clients that
/// reconnect later list again, which is cheap here.
pub const EVENT_LOG_BYTES_MAX: usize = 48 * 1024 * 1024;

/// The approximate memory of a superseded object besides its bytes: its names, labels and index entries.
const OBJECT_COST_BYTES: usize = 384;

/// How many events the log may hold, which limits it if objects are small.
pub const EVENT_LOG_LENGTH_MAX: usize = 200_000;

/// Events are dropped when they are between once and twice as old as this. Otherwise the renewals of leases would fill
/// the log of a cluster in which nothing happens.
const AGE: SignedDuration = SignedDuration::from_hours(1);

/// How many old events are dropped at a time. Writes wait meanwhile.
const EXPIRED_A_ROUND: usize = 256;

/// How many of the newest events keep their decoded objects for controllers that have yet to read them.
const RECENT_EVENTS: usize = 256;

/// About as many events as one fsync commits under load.
const NEAR_END: usize = 64;

#[derive(Default)]
pub struct EventLog {
    events: VecDeque<WatchEvent>,
    /// How many events were dropped from the front. Positions count them, so that positions stay valid when events are
    /// dropped.
    n_dropped: usize,
    by_resource: BTreeMap<Resource, ResourceEvents>,
    /// The revision after which the log began.
    began: Revision,
    /// The size of the objects that only this log holds: those that were replaced or deleted.
    bytes: usize,
    /// All events up to this revision were dropped.
    compacted: Revision,
    /// Events up to this revision are old enough to be dropped.
    expired: Revision,
    /// The revision that expires next, and when it was the newest.
    aging: Option<(Revision, Timestamp)>,
    /// The revision that each transaction led to, and its time, from `compacted` on.
    times: VecDeque<(Revision, Timestamp)>,
}

#[derive(Default)]
struct ResourceEvents {
    /// The positions of those in the log.
    places: VecDeque<usize>,
    /// The revision of the last one that was dropped.
    dropped: Revision,
}

/// The requested events were dropped; the client has to list again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too old resource version: {asked} ({oldest})")]
pub struct CompactedError {
    pub asked: Revision,
    pub oldest: Revision,
}

impl EventLog {
    /// A log that starts after `revision`. Earlier events never reached this server: its state came from a snapshot.
    pub fn beginning(revision: Revision) -> EventLog {
        EventLog { began: revision, compacted: revision, ..EventLog::default() }
    }

    pub fn push(&mut self, mut event: WatchEvent) {
        // An update decodes the object that it replaces, and nobody needs that form any more.
        if let Some(previous) = event.previous.as_mut().filter(|previous| previous.is_decoded()) {
            *previous = undecoded(previous);
            self.replace_written(previous.clone());
        }
        self.bytes += superseded_bytes(&event);
        let place = self.n_dropped + self.events.len();
        let resource = &event.object.key.resource;
        match self.by_resource.get_mut(resource) {
            Some(own) => own.places.push_back(place),
            None => self.by_resource.entry(resource.clone()).or_default().places.push_back(place),
        }
        self.events.push_back(event);
        while self.bytes > EVENT_LOG_BYTES_MAX || self.events.len() > EVENT_LOG_LENGTH_MAX {
            self.drop_oldest();
        }
        if let Some(index) = self.events.len().checked_sub(RECENT_EVENTS + 1) {
            self.drop_decoded_forms(index);
        }
    }

    /// Records the time of the transaction that led to a revision.
    pub fn push_time(&mut self, revision: Revision, at: Timestamp) {
        if self.times.back().is_none_or(|(last, _)| *last < revision) {
            self.times.push_back((revision, at));
        }
    }

    /// `None` if the log does not reach back to the revision, or if no transaction ended with it.
    pub fn time_of(&self, revision: Revision) -> Option<Timestamp> {
        let index = self.times.binary_search_by_key(&revision, |(revision, _)| *revision).ok()?;
        Some(self.times[index].1)
    }

    /// Controllers decode the objects of an event when they read it. The limit on bytes does not count these forms,
    /// which are ten times as large as the text.
    fn drop_decoded_forms(&mut self, index: usize) {
        let event = &mut self.events[index];
        if event.kind == WatchEventKind::Deleted {
            event.object = undecoded(&event.object);
        }
        event.previous = event.previous.as_ref().map(undecoded);
        if let Some(previous) = event.previous.clone() {
            self.replace_written(previous);
        }
    }

    /// Gives a copy of a replaced object to the event that wrote it, which holds it too.
    fn replace_written(&mut self, previous: Arc<Object>) {
        let first = self.events.partition_point(|event| event.revision < previous.revision);
        let mut of_revision = self.events.range_mut(first..).take_while(|it| it.revision == previous.revision);
        if let Some(written) = of_revision.find(|it| it.object.key == previous.key) {
            written.object = previous;
        }
    }

    /// Drops some of the old events. `newest` is the revision at the time `now`.
    pub fn expire(&mut self, newest: Revision, now: Timestamp) {
        let (aging, since) = *self.aging.get_or_insert((newest, now));
        if now.duration_since(since) >= AGE {
            (self.expired, self.aging) = (aging, Some((newest, now)));
        } else if time::is_future(since, now) {
            self.aging = Some((aging, now));
        }
        let oldest = self.events.iter().take(EXPIRED_A_ROUND);
        let n_expired = oldest.take_while(|event| event.revision <= self.expired).count();
        (0..n_expired).for_each(|_| self.drop_oldest());
    }

    fn drop_oldest(&mut self) {
        let Some(event) = self.events.pop_front() else { return };
        self.n_dropped += 1;
        self.bytes -= superseded_bytes(&event);
        if let Some(own) = self.by_resource.get_mut(&event.object.key.resource) {
            own.places.pop_front();
            own.dropped = event.revision;
        }
        self.compacted = event.revision;
        while self.times.pop_front_if(|(revision, _)| *revision < event.revision).is_some() {}
    }

    /// Up to `limit` events of a resource after `revision`.
    pub fn after(
        &self,
        resource: &Resource,
        revision: Revision,
        limit: usize,
    ) -> Result<Vec<WatchEvent>, CompactedError> {
        self.check(revision)?;
        let Some(ResourceEvents { places, .. }) = self.by_resource.get(resource) else {
            return Ok(Vec::new());
        };
        let start = self.n_dropped + self.start(revision);
        let first = partition_point_near_end(places, |place| *place < start);
        let events = places.range(first..).take(limit).filter_map(|place| self.events.get(place - self.n_dropped));
        Ok(events.cloned().collect())
    }

    /// Up to `limit` events of all resources after `revision`, in order.
    pub fn after_any(&self, revision: Revision, limit: usize) -> Result<Vec<WatchEvent>, CompactedError> {
        self.check(revision)?;
        Ok(self.events.range(self.start(revision)..).take(limit).cloned().collect())
    }

    /// Where a reader of one resource goes on that has read up to `revision`: behind the dropped events, if none of them
    /// was for it. Otherwise `revision`.
    pub fn skip_dropped(&self, resource: &Resource, revision: Revision) -> Revision {
        if revision >= self.compacted {
            return revision;
        }
        let dropped = self.by_resource.get(resource).map_or(Revision::ZERO, |own| own.dropped);
        if revision >= dropped.max(self.began) { self.compacted } else { revision }
    }

    pub fn oldest(&self) -> Revision {
        self.compacted
    }

    fn check(&self, revision: Revision) -> Result<(), CompactedError> {
        if revision < self.compacted {
            return Err(CompactedError { asked: revision, oldest: self.compacted });
        }
        Ok(())
    }

    /// The position of the first event after `revision`.
    fn start(&self, revision: Revision) -> usize {
        partition_point_near_end(&self.events, |event| event.revision <= revision)
    }
}

/// Most readers have seen all but the newest events, and a binary search would miss the cache at each step.
fn partition_point_near_end<T>(items: &VecDeque<T>, is_before: impl Fn(&T) -> bool) -> usize {
    match items.iter().rev().take(NEAR_END).position(&is_before) {
        Some(n_after) => items.len() - n_after,
        None => items.partition_point(is_before),
    }
}

fn undecoded(object: &Arc<Object>) -> Arc<Object> {
    if object.is_decoded() { Arc::new(object.uncached()) } else { object.clone() }
}

/// The memory that an event takes by itself: the object that it replaced. The new object is also in the view, until a
/// later event accounts for it.
fn superseded_bytes(event: &WatchEvent) -> usize {
    let deleted = Some(&event.object).filter(|_| event.kind == WatchEventKind::Deleted);
    deleted.into_iter().chain(&event.previous).map(|object| object.size() + OBJECT_COST_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use copepod_api::{
        EncodedObject, Key, Op, Precondition, Timestamp, Txn,
        resource::{CONFIG_MAPS, PODS},
    };
    use serde_json::json;

    use crate::View;

    /// Writes the object `a` of each resource in turn, and returns the log.
    fn written(resources: &[Resource], payload: &str) -> EventLog {
        let (mut view, mut history) = (View::default(), EventLog::default());
        for resource in resources {
            let body = EncodedObject::encode(&json!({"metadata": {"name": "a"}, "data": payload}));
            let op = Op::Put { key: Key::new(resource.clone(), "", "a"), body, expect: Precondition::Any };
            let (next, events) = view.apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap();
            view = next;
            events.into_iter().for_each(|event| history.push(event));
        }
        history
    }

    fn revisions(events: Result<Vec<WatchEvent>, CompactedError>) -> Vec<u64> {
        events.unwrap().iter().map(|event| event.revision.0).collect()
    }

    #[test]
    fn a_watch_sees_its_resource_and_a_watch_of_everything_sees_all_in_order() {
        let history = written(&[PODS, CONFIG_MAPS, PODS, PODS, CONFIG_MAPS], "");
        assert_eq!(revisions(history.after(&PODS, Revision(1), 9)), [3, 4]);
        assert_eq!(revisions(history.after(&CONFIG_MAPS, Revision(0), 1)), [2]);
        assert_eq!(revisions(history.after_any(Revision(1), 3)), [2, 3, 4]);
        assert!(revisions(history.after_any(Revision(5), 3)).is_empty());
    }

    #[test]
    fn the_search_from_the_end_finds_what_a_binary_search_finds() {
        for length in [0, 1, NEAR_END, 2 * NEAR_END] {
            let items: VecDeque<usize> = (0..length).collect();
            for bound in 0..=length + 1 {
                let is_before = |item: &usize| *item < bound;
                assert_eq!(partition_point_near_end(&items, is_before), items.partition_point(is_before));
            }
        }
    }

    #[test]
    fn events_are_kept_for_an_hour_and_not_for_two() {
        let mut history = written(&[PODS, PODS, PODS, PODS], "");
        let mut oldest_at = |minutes: i64, newest: u64| {
            history.expire(Revision(newest), Timestamp::from_second(minutes * 60).unwrap());
            history.oldest().0
        };
        let steps = [(0, 1), (59, 2), (60, 3), (119, 4), (120, 4), (180, 4)];
        assert_eq!(steps.map(|(minutes, newest)| oldest_at(minutes, newest)), [0, 0, 1, 1, 3, 4]);
        assert!(revisions(history.after(&PODS, Revision(4), 9)).is_empty(), "a watch that is up to date goes on");
    }

    #[test]
    fn what_is_dropped_is_told() {
        // The log cannot hold ten of them.
        let payload = "x".repeat(EVENT_LOG_BYTES_MAX / 8);
        let history = written(&vec![[PODS, PODS, CONFIG_MAPS]; 5].concat(), &payload);
        let oldest = history.oldest();
        assert!(oldest > Revision(3) && oldest < Revision(12));
        assert_eq!(history.after(&PODS, Revision(3), 9).unwrap_err(), CompactedError { asked: Revision(3), oldest });
        let all = revisions(history.after_any(oldest, 99));
        assert_eq!(all, (oldest.0 + 1..=15).collect::<Vec<_>>());
        let mut two = revisions(history.after(&PODS, oldest, 99));
        two.extend(revisions(history.after(&CONFIG_MAPS, oldest, 99)));
        two.sort_unstable();
        assert_eq!(two, all);
    }

    #[test]
    fn a_reader_skips_only_what_was_dropped_of_other_resources() {
        let payload = "x".repeat(EVENT_LOG_BYTES_MAX / 2);
        let history = written(&[CONFIG_MAPS, PODS, PODS, PODS, PODS], &payload);
        assert!(history.oldest() > Revision(2));
        assert_eq!(history.skip_dropped(&CONFIG_MAPS, Revision(1)), history.oldest());
        assert_eq!(history.skip_dropped(&CONFIG_MAPS, Revision(0)), Revision(0));
        assert_eq!(history.skip_dropped(&PODS, Revision(1)), Revision(1));
        assert_eq!(EventLog::beginning(Revision(9)).skip_dropped(&PODS, Revision(8)), Revision(8));
    }

    #[test]
    fn a_former_state_is_not_kept_decoded() {
        let (view, mut history) = (View::default(), EventLog::default());
        let put = |view: &View, text: &str| {
            let body = EncodedObject::encode(&json!({"metadata": {"name": "a"}, "text": text}));
            let op = Op::Put { key: Key::new(CONFIG_MAPS, "d", "a"), body, expect: Precondition::Any };
            view.apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap()
        };
        let (view, written) = put(&view, "one");
        written.into_iter().for_each(|event| history.push(event));
        let former = view.object(&Key::new(CONFIG_MAPS, "d", "a")).unwrap().clone();
        assert_eq!(former.value()["text"], "one");
        put(&view, "two").1.into_iter().for_each(|event| history.push(event));
        let kept = history.after(&CONFIG_MAPS, Revision(1), 1).unwrap().remove(0).previous.unwrap();
        assert!(former.is_decoded() && !kept.is_decoded());
        assert_eq!((kept.bytes(), kept.revision), (former.bytes(), former.revision));
        let first = history.after(&CONFIG_MAPS, Revision(0), 1).unwrap().remove(0);
        assert!(Arc::ptr_eq(&first.object, &kept), "nor by the event that wrote it");
    }

    #[test]
    fn what_the_view_holds_anyway_is_not_counted() {
        let payload = "x".repeat(EVENT_LOG_BYTES_MAX / 2);
        let kinds: Vec<Resource> = (0..5).map(|number| Resource::new("", format!("kind{number}"))).collect();
        assert_eq!(written(&kinds, &payload).oldest(), Revision::ZERO);
    }

    #[test]
    fn replaced_and_deleted_objects_do_not_stay_decoded() {
        use copepod_api::{EncodedObject, Key, Op, Precondition, Txn, resource::PODS};

        let (mut log, mut view) = (EventLog::default(), crate::View::default());
        for number in 0..3 * RECENT_EVENTS {
            let (key, expect) = (Key::new(PODS, "default", "web"), Precondition::Any);
            let pod = serde_json::json!({"metadata": {"name": "web", "namespace": "default", "generation": number}});
            let op = match number % 3 {
                2 => Op::Delete { key, expect },
                _ => Op::Put { key, body: EncodedObject::encode(&pod), expect },
            };
            let (next, events) = view.apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap();
            let before = std::mem::replace(&mut view, next).revision();
            events.into_iter().for_each(|event| log.push(event));
            for event in log.after_any(before, 1).unwrap() {
                event.previous.iter().chain([&event.object]).for_each(|object| assert!(object.value().is_object()));
            }
        }
        let events = log.after_any(Revision(0), usize::MAX).unwrap();
        let (old, recent) = events.split_at(2 * RECENT_EVENTS - 1);
        assert!(!old.iter().flat_map(|it| it.previous.iter().chain([&it.object])).any(|object| object.is_decoded()));
        assert!(old.iter().all(|event| event.object.revision == event.revision));
        assert!(recent[1..].iter().all(|event| event.object.is_decoded()));
    }
}
