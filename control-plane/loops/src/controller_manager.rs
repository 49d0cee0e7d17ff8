//! Runs the controllers and submits their plans to the store, while this server leads.
//!
//! `copepod_controllers::work_queue` decides which key is reconciled when. Nothing here outlives the leadership.
//!
//! Each call of a controller is behind a boundary. After a panic in `reconcile`, that key is retried with backoff. After one in
//! `wakes` or `all`, keys may have been missed, so all keys of that controller are listed again.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{CollectMap, Key, Plan, Status, Timestamp};
use copepod_base::task;
use copepod_controllers::{
    Reconciler,
    work_queue::{PANIC_RETRY, ReconcileItem, ReconcileQueue, is_lasting},
};
use copepod_store::{ClusterStore, View, WatchEvent};
use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};

use crate::panics;

/// How often in a row a plan may be refused before that is logged. The first refusals only mean that the view was old.
const REFUSALS_NORMAL: u32 = 3;

/// How many requests of one namespace's plans may wait to be committed. Each holds a decoded object, and a thousand
/// workloads that are created at once would plan half a million pods before the first of them is rejected.
const NAMESPACE_REQUESTS_MAX: usize = 4096;

/// The plans of a namespace that are being committed.
#[derive(Default)]
struct PlansInFlight {
    n_requests: usize,
    /// Keys that are reconciled when there is room again.
    parked: Vec<ReconcileItem>,
}

/// Runs all controllers until dropped.
pub fn run(store: Arc<dyn ClusterStore>, reconcilers: Vec<Arc<dyn Reconciler>>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            let Some(compacted) = session(&store, &reconcilers).await else { return };
            tracing::warn!(%compacted, "the controllers fell behind the event log; resyncing all objects");
        }
    })
}

async fn session(store: &Arc<dyn ClusterStore>, reconcilers: &[Arc<dyn Reconciler>]) -> Option<String> {
    let view = store.view();
    let mut cursor = store.watch(None, view.revision());
    let mut agenda = ReconcileQueue::default();
    let mut resyncs = Resyncs((0..reconcilers.len()).map(|place| (place, Resync::default())).collect_map());
    resyncs.run_due(&mut agenda, reconcilers, &view, Duration::ZERO);
    drop(view);
    let mut plans = FuturesUnordered::new();
    let mut in_flight: BTreeMap<Arc<str>, PlansInFlight> = BTreeMap::new();
    let began = Instant::now();
    loop {
        if resyncs.pause(began.elapsed()) == Some(Duration::ZERO) {
            resyncs.run_due(&mut agenda, reconcilers, &store.view(), began.elapsed());
        }
        for work in agenda.take(began.elapsed()) {
            let namespace = &work.1.name.namespace;
            if let Some(full) = in_flight.get_mut(namespace).filter(|own| own.n_requests >= NAMESPACE_REQUESTS_MAX) {
                full.parked.push(work);
                continue;
            }
            let (clock, before) = (Timestamp::now(), began.elapsed());
            let reconciler = &*reconcilers[work.0];
            let span = tracing::debug_span!("reconcile", controller = reconciler.name(), key = %work.1);
            let reconcile = || reconciler.reconcile(&store.view(), &work.1, clock);
            let plan = span.in_scope(|| contain_key(store, reconciler, &work.1, reconcile));
            let now = began.elapsed();
            agenda.record_duration(&work, now - before, now);
            let Some(plan) = plan else {
                agenda.record_panic(&work, now);
                continue;
            };
            tracing::debug!(parent: &span, n_requests = plan.requests.len(), reasons = ?plan.reasons, "planned");
            if !agenda.record_plan(&work, &plan, clock, now) {
                continue;
            }
            let (store, n_requests, n_refusals) = (store.clone(), plan.requests.len(), agenda.n_refusals(&work));
            in_flight.entry(namespace.clone()).or_default().n_requests += n_requests;
            plans.push(async move {
                let outcome = store.submit(plan.requests).await.map(drop);
                tracing::debug!(parent: &span, refusal = outcome.as_ref().err().map(Status::code), "submitted");
                if let Err(status) = &outcome
                    && is_lasting(status, n_refusals)
                {
                    let report = || reconciler.refused(&store.view(), &work.1, status, Timestamp::now());
                    let plan = contain_key(&store, reconciler, &work.1, report).unwrap_or_default();
                    if !plan.requests.is_empty()
                        && let Err(status) = store.submit(plan.requests).await
                    {
                        tracing::debug!(key = %work.1, %status, "failed to report a rejected plan");
                    }
                }
                (work, n_requests, outcome)
            });
        }
        let pauses = [agenda.pause(began.elapsed()), resyncs.pause(began.elapsed())];
        let pause = pauses.into_iter().flatten().min().unwrap_or(Duration::from_secs(3600));
        tokio::select! {
            biased;
            Some((work, n_requests, outcome)) = plans.next(), if !plans.is_empty() => {
                let (name, key) = (reconcilers[work.0].name(), work.1.clone());
                release(&mut in_flight, &mut agenda, &key.name.namespace, n_requests);
                let refusals = agenda.done(work, outcome.as_ref().copied(), began.elapsed());
                if let Err(status) = outcome
                    && refusals > REFUSALS_NORMAL
                {
                    tracing::warn!(controller = name, %key, %status, refusals, "a controller's writes were rejected again; retrying with backoff");
                }
            }
            events = cursor.next() => match events {
                Ok(events) => for place in wake(&mut agenda, reconcilers, &store.view(), &events) {
                    resyncs.0.entry(place).or_insert(Resync { n_panics: 0, due: began.elapsed() + PANIC_RETRY.first });
                },
                Err(compacted) => return Some(compacted.to_string()),
            },
            () = tokio::time::sleep(pause) => (),
        }
    }
}

/// Counts a plan as finished. Parked keys return once half of the room is free, so that they are not parked again and again.
fn release(
    in_flight: &mut BTreeMap<Arc<str>, PlansInFlight>,
    agenda: &mut ReconcileQueue,
    namespace: &str,
    n_requests: usize,
) {
    let Some(own) = in_flight.get_mut(namespace) else { return };
    own.n_requests -= n_requests;
    if own.n_requests < NAMESPACE_REQUESTS_MAX / 2 {
        own.parked.drain(..).for_each(|(place, key)| agenda.enqueue(place, vec![key]));
    }
    if own.n_requests == 0 {
        in_flight.remove(namespace);
    }
}

/// Returns the controllers that have panicked on an event.
fn wake(
    agenda: &mut ReconcileQueue,
    reconcilers: &[Arc<dyn Reconciler>],
    view: &View,
    events: &[WatchEvent],
) -> Vec<usize> {
    let mut failed = Vec::new();
    for event in events {
        agenda.hear(event);
        // Most controllers dismiss an event in less time than a boundary takes, so they share one.
        let place = Cell::new(0);
        let subject = fmt::from_fn(|out| write!(out, "{}: {}", reconcilers[place.get()].name(), event.object.key));
        while place.get() < reconcilers.len() {
            let ask_remaining = || {
                while let Some(reconciler) = reconcilers.get(place.get()) {
                    task::injection_point("controller event", &subject);
                    let keys = reconciler.wakes(view, event);
                    if !keys.is_empty() {
                        agenda.enqueue(place.get(), keys);
                    }
                    place.set(place.get() + 1);
                }
            };
            if task::contain("controller event", &subject, ask_remaining).is_err() {
                failed.push(place.replace(place.get() + 1));
            }
        }
    }
    failed
}

/// Plans for one key. A panic becomes an event of the key's object.
pub fn contain_key(
    store: &Arc<dyn ClusterStore>,
    reconciler: &dyn Reconciler,
    key: &Key,
    plan: impl FnOnce() -> Plan,
) -> Option<Plan> {
    let name = reconciler.name();
    let planned = task::contain("controller", format_args!("{name}: {key}"), plan);
    planned.inspect_err(|_| panics::record_event(store, &format!("the {name}"), key)).ok()
}

/// The controllers whose keys have to be listed, by their index.
struct Resyncs(BTreeMap<usize, Resync>);

#[derive(Default)]
struct Resync {
    n_panics: u32,
    due: Duration,
}

impl Resyncs {
    fn run_due(
        &mut self,
        agenda: &mut ReconcileQueue,
        reconcilers: &[Arc<dyn Reconciler>],
        view: &View,
        now: Duration,
    ) {
        self.0.retain(|place, resync| {
            if resync.due > now {
                return true;
            }
            let reconciler = &reconcilers[*place];
            let Ok(keys) = task::contain("controller resync", reconciler.name(), || reconciler.all(view)) else {
                resync.n_panics += 1;
                resync.due = now + PANIC_RETRY.delay(resync.n_panics);
                return true;
            };
            agenda.enqueue(*place, keys);
            false
        });
    }

    fn pause(&self, now: Duration) -> Option<Duration> {
        self.0.values().map(|resync| resync.due.saturating_sub(now)).min()
    }
}
