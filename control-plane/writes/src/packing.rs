//! Compresses objects in memory that nobody has changed for a while. Each server does this for itself.
//!
//! An object that has just been written is about to be read: by watchers, controllers, the scheduler and nodes. After a
//! few seconds hardly anybody reads it. Of pods, events and nodes there may be many thousands with nearly the same
//! content. Other resources stay as they are: they are fewer, or differ from each other.
//!
//! The event log keeps replaced and deleted objects for an hour or two, and only a watch that resumes reads them. In a
//! small cluster with many rollouts they are most of a server's memory, so they are packed too.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::Duration,
};

use copepod_api::{
    Object, Resource, Revision,
    resource::{
        DAEMON_SETS, DEPLOYMENTS, ENDPOINT_SLICES, ENDPOINTS, EVENTS, JOBS, LEASES, NODES, PODS, REPLICA_SETS,
        STATEFUL_SETS,
    },
};
use copepod_store::{ClusterStore, ObjectPacker, WatchEvent, WatchEventKind};
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep_until};

const PACKED: [Resource; 3] = [PODS, EVENTS, NODES];

/// What controllers and nodes rewrite all the time. Each resource costs a dictionary.
const PACKED_WHEN_REPLACED: [Resource; 11] = [
    PODS,
    EVENTS,
    NODES,
    LEASES,
    DEPLOYMENTS,
    REPLICA_SETS,
    STATEFUL_SETS,
    DAEMON_SETS,
    JOBS,
    ENDPOINTS,
    ENDPOINT_SLICES,
];

/// Replaced objects are packed when they are between once and twice as old. A busy server has dropped them by then.
const REPLACED_INTERVAL: Duration = Duration::from_secs(30);

/// How long an object is left as it is after a write. Readers come within milliseconds; on a busy server it takes
/// seconds.
const IDLE_BEFORE_PACKING: Duration = Duration::from_secs(5);

/// How many objects are packed before other tasks have their turn.
const BATCH_SIZE: usize = 32;

/// Memory can wait, and requests cannot. If other tasks were busy for longer than `BUSY_YIELD_MIN` between two batches,
/// nothing is packed for `BUSY_BACKOFF_FACTOR` times as long.
const BUSY_YIELD_MIN: Duration = Duration::from_micros(200);
const BUSY_BACKOFF_FACTOR: u32 = 20;

/// If more objects wait than this, memory cannot wait any longer: they are some 200 MB of pods.
const WAITING_MAX: usize = 50_000;

/// Packs objects for as long as the server runs.
pub fn run(store: Arc<dyn ClusterStore>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        tokio::join!(pack_idle(&store), pack_replaced(&*store));
    })
}

async fn pack_replaced(store: &dyn ClusterStore) {
    let mut packer = ObjectPacker::default();
    let mut from = store.view().revision();
    loop {
        let until = store.view().revision();
        tokio::time::sleep(REPLACED_INTERVAL).await;
        let mut cursor = store.watch(None, from);
        while cursor.position() < until
            && let Ok(events) = cursor.next().await
        {
            for object in replaced_objects(&events, until) {
                packer.pack(object);
                tokio::task::yield_now().await;
            }
        }
        from = until;
    }
}

/// The objects that only the event log holds, of the events up to a revision.
fn replaced_objects(events: &[WatchEvent], until: Revision) -> Vec<&Arc<Object>> {
    let mut objects = Vec::new();
    for event in events.iter().take_while(|event| event.revision <= until) {
        if PACKED_WHEN_REPLACED.contains(&event.object.key.resource) {
            objects.extend(&event.previous);
            objects.extend((event.kind == WatchEventKind::Deleted).then_some(&event.object));
        }
    }
    objects
}

async fn pack_idle(store: &Arc<dyn ClusterStore>) {
    let mut resting = ObjectPacker::default();
    loop {
        session(store, &mut resting).await;
        tracing::debug!("events came faster than they were looked at; all objects are looked at again");
    }
}

/// Packs objects until this task falls behind the event log.
async fn session(store: &Arc<dyn ClusterStore>, resting: &mut ObjectPacker) {
    let view = store.view();
    let mut events = store.watch_keys(|key| PACKED.contains(&key.resource), view.revision());
    for resource in &PACKED {
        let objects: Vec<_> = view.objects(resource, None).map(Arc::downgrade).collect();
        for turn in objects.chunks(BATCH_SIZE) {
            turn.iter().filter_map(Weak::upgrade).for_each(|object| resting.pack(&object));
            tokio::task::yield_now().await;
        }
    }
    drop(view);
    let mut waiting = PackingQueue::default();
    loop {
        let due = waiting.due();
        tokio::select! {
            arrived = events.next() => match arrived {
                Ok(arrived) => waiting.note(&arrived, Instant::now()),
                Err(_) => return,
            },
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                for object in waiting.take(Instant::now(), BATCH_SIZE) {
                    resting.pack(&object);
                }
                let packed = Instant::now();
                tokio::task::yield_now().await;
                waiting.yield_to_requests(packed.elapsed(), Instant::now());
            }
        }
    }
}

/// Objects that were written lately, in order.
#[derive(Default)]
struct PackingQueue {
    objects: VecDeque<(Instant, Weak<Object>)>,
    /// Until when packing pauses for other tasks.
    others_until: Option<Instant>,
}

impl PackingQueue {
    fn note(&mut self, events: &[WatchEvent], now: Instant) {
        let resting = events.iter().filter(|event| PACKED.contains(&event.object.key.resource));
        self.objects.extend(resting.map(|event| (now + IDLE_BEFORE_PACKING, Arc::downgrade(&event.object))));
    }

    fn due(&self) -> Option<Instant> {
        let (due, _) = self.objects.front()?;
        let is_urgent = self.objects.len() > WAITING_MAX;
        Some(self.others_until.filter(|_| !is_urgent).map_or(*due, |until| until.max(*due)))
    }

    /// Pauses packing if other tasks were busy. `took` is how long they took between two batches.
    fn yield_to_requests(&mut self, took: Duration, now: Instant) {
        self.others_until = (took > BUSY_YIELD_MIN).then(|| now + took * BUSY_BACKOFF_FACTOR);
    }

    /// Up to `limit` objects that have been idle long enough. Those that were replaced meanwhile are left out.
    fn take(&mut self, now: Instant, limit: usize) -> Vec<Arc<Object>> {
        let n_due = self.objects.iter().take(limit).take_while(|(due, _)| *due <= now).count();
        self.objects.drain(..n_due).filter_map(|(_, object)| object.upgrade()).collect()
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Key, Op, Precondition, Timestamp, Txn};
    use copepod_store::View;
    use serde_json::json;

    use super::*;

    fn events(view: &View, resource: &Resource, name: &str) -> (View, Vec<WatchEvent>) {
        let body = EncodedObject::encode(&json!({"metadata": {"name": name, "namespace": "default"}}));
        let op = Op::Put { key: Key::new(resource.clone(), "default", name), body, expect: Precondition::Any };
        view.apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap()
    }

    #[test]
    fn objects_rest_before_they_are_packed_and_those_that_are_gone_are_left_out() {
        let (mut waiting, begin) = (PackingQueue::default(), Instant::now());
        assert_eq!(waiting.due(), None);
        let mut view = View::default();
        let mut write = |resource: &Resource, name: &str| {
            let (next, events) = events(&view, resource, name);
            view = next;
            events
        };
        let first = write(&PODS, "a");
        waiting.note(&first, begin);
        waiting.note(&write(&copepod_api::resource::CONFIG_MAPS, "m"), begin);
        let later = begin + IDLE_BEFORE_PACKING / 2;
        let second = write(&PODS, "a");
        waiting.note(&second, later);
        drop(first);
        // The event of the second write knows what it replaced.
        let second: Vec<_> = second.into_iter().map(|event| event.object).collect();

        assert_eq!(waiting.due(), Some(begin + IDLE_BEFORE_PACKING));
        assert!(waiting.take(begin + IDLE_BEFORE_PACKING - Duration::from_millis(1), 9).is_empty());
        assert!(waiting.take(begin + IDLE_BEFORE_PACKING, 9).is_empty(), "it was replaced, and nobody holds it");
        assert_eq!(waiting.due(), Some(later + IDLE_BEFORE_PACKING), "and no other resource is packed");
        let taken = waiting.take(later + IDLE_BEFORE_PACKING, 9);
        assert!(taken.len() == 1 && Arc::ptr_eq(&taken[0], &second[0]));
        assert_eq!((waiting.due(), view.count(&PODS)), (None, 1));
    }

    #[test]
    fn packing_waits_while_others_are_busy_unless_too_much_waits() {
        let (mut waiting, now) = (PackingQueue::default(), Instant::now());
        let (_view, written) = events(&View::default(), &PODS, "a");
        waiting.note(&written, now);
        let due = now + IDLE_BEFORE_PACKING;
        waiting.yield_to_requests(BUSY_YIELD_MIN, due);
        assert_eq!(waiting.due(), Some(due));
        waiting.yield_to_requests(2 * BUSY_YIELD_MIN, due);
        assert_eq!(waiting.due(), Some(due + 2 * BUSY_YIELD_MIN * BUSY_BACKOFF_FACTOR));
        (0..WAITING_MAX).for_each(|_| waiting.note(&written, now));
        assert_eq!(waiting.due(), Some(due));
    }

    #[test]
    fn of_the_event_log_only_what_is_no_longer_in_the_view_is_packed() {
        let (mut view, mut log) = (View::default(), Vec::new());
        for resource in [DEPLOYMENTS, copepod_api::resource::SECRETS] {
            for _ in 0..3 {
                let (next, events) = events(&view, &resource, "a");
                view = next;
                log.extend(events);
            }
        }
        let delete = Op::Delete { key: Key::new(DEPLOYMENTS, "default", "a"), expect: Precondition::Any };
        log.extend(view.apply(&Txn { ops: vec![delete] }, Timestamp::UNIX_EPOCH).unwrap().1);
        let revisions = |until| -> Vec<u64> {
            replaced_objects(&log, Revision(until)).iter().map(|object| object.revision.0).collect()
        };
        assert_eq!(revisions(2), [1]);
        assert_eq!(revisions(7), [1, 2, 3, 7]);
    }

    #[test]
    fn no_turn_takes_more_than_its_share() {
        let (mut waiting, now, mut view) = (PackingQueue::default(), Instant::now(), View::default());
        for number in 0..5 {
            let (next, events) = events(&view, &PODS, &format!("p-{number}"));
            view = next;
            waiting.note(&events, now);
        }
        assert_eq!([2, 2, 2].map(|limit| waiting.take(now + IDLE_BEFORE_PACKING, limit).len()), [2, 2, 1]);
    }
}
