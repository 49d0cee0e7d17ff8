//! The newest answers to autoscalers' queries. Controllers must not wait, so each query is asked by a task beside them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use copepod_api::{Key, Object};
use copepod_apiserver::Tunnels;
use copepod_controllers::workloads::horizontalpodautoscaler::{MetricQuery, MetricSamples};
use copepod_store::View;
use futures::FutureExt;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::metric_sources::{MetricSources, PodCounters};

/// How often a query is asked: as Kubernetes does it, since adapters pass it on to services that charge for it.
const INTERVAL: Duration = Duration::from_secs(15);

/// The same where it has given no value. A counter needs two readings, and a program may just be starting.
const INTERVAL_WITHOUT_VALUE: Duration = Duration::from_secs(3);

/// Requests under way for one namespace. Its slow programs keep no other namespace waiting.
const REQUESTS_MAX: usize = 8;

pub struct MetricCache {
    tunnels: Arc<dyn Tunnels>,
    namespaces: Mutex<BTreeMap<String, NamespaceQueries>>,
}

struct NamespaceQueries {
    seats: Arc<Semaphore>,
    /// By autoscaler and query.
    queries: BTreeMap<(Key, MetricQuery), CachedQuery>,
}

#[derive(Default)]
struct CachedQuery {
    answer: Option<MetricSamples>,
    counters: PodCounters,
    asked: Option<Instant>,
    task: Option<AbortOnDropHandle<(MetricSamples, PodCounters)>>,
}

impl MetricCache {
    pub fn new(tunnels: Arc<dyn Tunnels>) -> MetricCache {
        MetricCache { tunnels, namespaces: Mutex::default() }
    }

    /// The last answer. The query is asked again if that is old.
    pub fn read(&self, view: &View, scaler: &Key, query: &MetricQuery, pods: &[&Arc<Object>]) -> Option<MetricSamples> {
        let mut namespaces = self.namespaces.lock().unwrap_or_else(PoisonError::into_inner);
        let namespace = scaler.namespace().to_owned();
        let new = || NamespaceQueries { seats: Arc::new(Semaphore::new(REQUESTS_MAX)), queries: BTreeMap::new() };
        let NamespaceQueries { seats, queries } = namespaces.entry(namespace.clone()).or_insert_with(new);
        let cached = queries.entry((scaler.clone(), query.clone())).or_default();
        if let Some(done) = cached.task.as_mut().and_then(|task| tokio::task::unconstrained(task).now_or_never()) {
            let (answer, counters) = done.unwrap_or_else(|error| (Err(error.to_string()), PodCounters::new()));
            *cached = CachedQuery { answer: Some(answer), counters, asked: cached.asked, task: None };
        }
        let has_value = matches!(&cached.answer, Some(Ok(samples)) if !samples.is_empty());
        let interval = if has_value { INTERVAL } else { INTERVAL_WITHOUT_VALUE };
        if cached.task.is_none() && cached.asked.is_none_or(|asked| asked.elapsed() >= interval) {
            let pods = pods.iter().copied().cloned().collect();
            let sources = MetricSources {
                view: view.clone(),
                tunnels: self.tunnels.clone(),
                namespace,
                pods,
                seats: seats.clone(),
            };
            let (query, mut counters) = (query.clone(), std::mem::take(&mut cached.counters));
            let task = tokio::spawn(async move { (sources.ask(&query, &mut counters).await, counters) });
            (cached.task, cached.asked) = (Some(AbortOnDropHandle::new(task)), Some(Instant::now()));
        }
        cached.answer.clone()
    }

    /// Forgets what was last asked so long ago: nobody reads it, or its answer is too old to scale by.
    pub fn forget_unused(&self, age: Duration) {
        self.namespaces.lock().unwrap_or_else(PoisonError::into_inner).retain(|_, namespace| {
            namespace.queries.retain(|_, cached| cached.asked.is_some_and(|asked| asked.elapsed() < age));
            !namespace.queries.is_empty()
        });
    }
}
