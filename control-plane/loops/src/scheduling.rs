//! Runs the scheduler while this server leads. Each round takes all new events, decides once, and submits the bindings.
//! Events that arrive meanwhile are noted.

mod memory_peaks;
mod quarantine;

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{
    AtomicHistogram, Backoff, Request, Status, Timestamp,
    resource::{CONFIG_MAPS, EVENTS, SECRETS},
};
use copepod_scheduler::Scheduler;
use copepod_store::ClusterStore;
use futures::future::{BoxFuture, join_all};

pub use self::memory_peaks::MemoryPeaks;
use self::quarantine::{Isolation, Quarantine};
use crate::panics;

/// The time to choose the node of a pod. The bounds are kube-scheduler's, thinned out.
pub static SCHEDULING_SECONDS: AtomicHistogram<8> =
    AtomicHistogram::new([0.001, 0.004, 0.016, 0.064, 0.256, 1.024, 4.096, 16.384]);

/// After a refused batch of bindings. The view that it was decided on is out of date after the first delay, but a policy
/// may forbid what is decided again and again.
const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(1280));

/// How many of the equal pods that the scheduler has panicked on get an event.
const EVENTS_MAX: usize = 8;

pub fn run(store: Arc<dyn ClusterStore>, memory_peaks: Arc<MemoryPeaks>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut quarantine = Quarantine::default();
        let mut n_unexplained = 0;
        loop {
            let isolation = quarantine.isolation();
            match session(&store, &memory_peaks, &isolation, quarantine.next_release()).await {
                SchedulingEnd::Compacted(compacted) => {
                    tracing::warn!(%compacted, "the scheduler fell behind the event log; rebuilding its state");
                }
                SchedulingEnd::ReleaseDue => quarantine.release_due(Instant::now()),
                SchedulingEnd::Panicked => {
                    let suspects = isolation.suspects();
                    for suspect in suspects.iter().take(EVENTS_MAX) {
                        panics::record_event(&store, "the scheduler", &suspect.key);
                    }
                    quarantine.add(&suspects, Instant::now());
                    n_unexplained = if suspects.is_empty() { n_unexplained + 1 } else { 0 };
                    tokio::time::sleep(RETRY.delay(n_unexplained)).await;
                }
            }
        }
    })
}

/// Why the scheduler's state has to be built again.
enum SchedulingEnd {
    Compacted(String),
    Panicked,
    /// Objects that were set aside are due for another attempt.
    ReleaseDue,
}

async fn session(
    store: &Arc<dyn ClusterStore>,
    memory_peaks: &MemoryPeaks,
    isolation: &Arc<Isolation>,
    release: Option<Instant>,
) -> SchedulingEnd {
    let mut scheduler = Scheduler::with_isolation(isolation.clone());
    let view = store.view();
    // The scheduler reads no configuration.
    let mut cursor = store.watch_keys(|key| key.resource != CONFIG_MAPS && key.resource != SECRETS, view.revision());
    let mut events = Vec::new();
    let mut n_refusals = 0;
    // Whether the last round was rejected for a reason that a newer view does not remove.
    let mut isolates = false;
    loop {
        scheduler.set_measured_memory(memory_peaks.current());

        let (now, began) = (Timestamp::now(), Instant::now());
        let Ok(plans) = isolation.contain(|| scheduler.schedule(&store.view(), &events, now)) else {
            return SchedulingEnd::Panicked;
        };
        // Pods are placed together, so each gets its share of the round.
        let n_bound =
            plans.iter().flat_map(|plan| &plan.requests).filter(|it| &*it.target.subresource == "binding").count();
        SCHEDULING_SECONDS.observe(began.elapsed().as_secs_f64() / n_bound.max(1) as f64, n_bound as u64);
        events.clear();
        let requeue_at = plans.iter().filter_map(|plan| plan.requeue_at).min();
        let submitted = plans.into_iter().map(|plan| plan.requests).filter(|requests| !requests.is_empty());
        let mut answers = pin!(join_all(submitted.map(move |requests| submit(&**store, requests, isolates))));
        // Read events while waiting: a busy server takes seconds to answer, and the event log reaches back only a few
        // seconds.
        let mut is_news = false;
        let outcomes = loop {
            tokio::select! {
                outcomes = &mut answers => break outcomes,
                arrived = cursor.next() => match arrived {
                    Ok(arrived) => if isolation.contain(|| scheduler.note(&store.view(), &arrived)).is_err() {
                        return SchedulingEnd::Panicked;
                    },
                    Err(compacted) => return SchedulingEnd::Compacted(compacted.to_string()),
                },
            }
            is_news = true;
        };
        let refused = outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).next();
        if let Some(status) = refused {
            tracing::debug!(%status, "bindings were refused; deciding again");
        }
        isolates = outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(|why| !matches!(why.code(), 404 | 409)));
        n_refusals = if refused.is_some() { n_refusals + 1 } else { 0 };
        let pause = match (refused.is_some(), requeue_at) {
            (true, _) => RETRY.delay(n_refusals),
            (false, _) if is_news => Duration::ZERO,
            (false, Some(at)) => Duration::try_from(at.duration_since(now)).unwrap_or(Duration::ZERO).max(RETRY.first),
            (false, None) => Duration::from_secs(3600),
        };
        // Only after a whole round, so that the objects that fail cannot keep the others from being placed.
        let until_release = release.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
        if until_release.is_zero() {
            return SchedulingEnd::ReleaseDue;
        }
        let pause = pause.min(until_release);
        tokio::select! {
            arrived = cursor.next() => match arrived {
                Ok(arrived) => events = arrived,
                Err(compacted) => return SchedulingEnd::Compacted(compacted.to_string()),
            },
            () = tokio::time::sleep(pause) => (),
        }
    }
}

/// Submits a plan. With `isolates`, each binding of a batch is a transaction of its own, and events are left out where
/// they are in the way. So a pod that cannot be bound, as by a policy or its size, keeps no other pod from its node.
async fn submit(store: &dyn ClusterStore, requests: Vec<Request>, isolates: bool) -> Result<(), Status> {
    if !isolates {
        return store.submit(requests).await.map(drop);
    }
    let is_event = |request: &Request| request.target.resource == EVENTS;
    let is_batch = requests.iter().all(|request| is_event(request) || &*request.target.subresource == "binding");
    let parts = requests.chunk_by(|_, next| !is_batch || is_event(next)).map(|part| async move {
        let essential: Vec<Request> = part.iter().filter(|request| !is_event(request)).cloned().collect();
        match store.submit(part.to_vec()).await {
            Err(_) if (1..part.len()).contains(&essential.len()) => store.submit(essential).await.map(drop),
            outcome => outcome.map(drop),
        }
    });
    join_all(parts.collect::<Vec<_>>()).await.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use copepod_api::{
        EncodedObject, Key, Op, Precondition, Request, Resource, Revision, Status, Txn, WriteResponse,
        resource::{NODES, PODS},
    };
    use copepod_store::{CompactedError, Cursor, LeaderLocation, View, WatchEvent, cluster_store::BoxFuture};
    use serde_json::{Value, json};
    use tokio::sync::{Semaphore, mpsc};

    use super::*;

    /// Reports the pods of each transaction, and accepts it when there is a permit.
    struct Slow {
        view: Mutex<View>,
        events: Mutex<Option<mpsc::UnboundedReceiver<WatchEvent>>>,
        asked: mpsc::UnboundedSender<Vec<String>>,
        permits: Semaphore,
    }

    impl ClusterStore for Slow {
        fn view(&self) -> View {
            self.view.lock().unwrap().clone()
        }

        fn linearizable_view(&self) -> BoxFuture<'_, Result<View, Status>> {
            Box::pin(async { Ok(self.view()) })
        }

        fn wait_for_revision(&self, _: Revision) -> BoxFuture<'_, Result<View, Status>> {
            self.linearizable_view()
        }

        fn submit(&self, requests: Vec<Request>) -> BoxFuture<'_, Result<Vec<WriteResponse>, Status>> {
            Box::pin(async move {
                self.asked.send(requests.iter().map(|it| it.target.key().name().to_owned()).collect()).unwrap();
                self.permits.acquire().await.unwrap().forget();
                if requests.iter().any(|request| &*request.target.name == "denied") {
                    return Err(Status::forbidden(&PODS, "denied", "a policy forbids it"));
                }
                Ok(Vec::new())
            })
        }

        fn watch(&self, _: Option<Resource>, _: Revision) -> Box<dyn Cursor> {
            Box::new(News(self.events.lock().unwrap().take().unwrap()))
        }

        fn leader(&self) -> LeaderLocation {
            LeaderLocation::Here
        }
    }

    struct News(mpsc::UnboundedReceiver<WatchEvent>);

    impl Cursor for News {
        fn next(&mut self) -> BoxFuture<'_, Result<Vec<WatchEvent>, CompactedError>> {
            Box::pin(async { Ok(vec![self.0.recv().await.unwrap()]) })
        }

        fn position(&self) -> Revision {
            Revision::ZERO
        }
    }

    fn put(view: &View, key: Key, object: &Value) -> (View, Vec<WatchEvent>) {
        let op = Op::Put { key, body: EncodedObject::encode(object), expect: Precondition::Any };
        view.apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap()
    }

    fn pod(view: &View, name: &str) -> (View, Vec<WatchEvent>) {
        let object = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "default", "uid": name},
            "spec": {"containers": [{"name": "c"}]},
        });
        put(view, Key::new(PODS, "default", name), &object)
    }

    fn with_node() -> View {
        let node = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"},
            "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"},
                       "conditions": [{"type": "Ready", "status": "True"}]},
        });
        put(&View::default(), Key::new(NODES, "", "n1"), &node).0
    }

    #[tokio::test]
    async fn a_pod_that_cannot_be_bound_fails_alone() {
        let view = Mutex::new(pod(&pod(&with_node(), "a").0, "denied").0);
        let ((_news, events), (asked, mut asks)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let store = Arc::new(Slow { view, events: Mutex::new(Some(events)), asked, permits: Semaphore::new(9) });
        let talk = async {
            for expected in [&["a", "denied"][..], &["a"], &["denied"]] {
                assert_eq!(asks.recv().await.unwrap(), expected);
            }
        };
        tokio::select! {
            () = run(store, Arc::default()) => (),
            () = talk => (),
        }
    }

    #[tokio::test]
    async fn what_happens_while_bindings_are_written_is_noted_and_decided_after_them() {
        let (view, _) = pod(&with_node(), "a");
        let (news, events) = mpsc::unbounded_channel();
        let (asked, mut asks) = mpsc::unbounded_channel();
        let events = Mutex::new(Some(events));
        let store = Arc::new(Slow { view: Mutex::new(view), events, asked, permits: Semaphore::new(0) });
        let talk = async {
            assert_eq!(asks.recv().await.unwrap(), ["a"]);
            let (view, events) = pod(&store.view(), "b");
            *store.view.lock().unwrap() = view;
            events.into_iter().for_each(|event| news.send(event).unwrap());
            for _ in 0..8 {
                tokio::task::yield_now().await;
            }
            assert!(asks.try_recv().is_err(), "the first is not answered");
            store.permits.add_permits(1);
            let mut second = asks.recv().await.unwrap();
            second.sort();
            assert_eq!(second, ["a", "b"], "the other has happened, and nothing has come of the first");
        };
        tokio::select! {
            () = run(store.clone(), Arc::default()) => (),
            () = talk => (),
        }
    }
}
