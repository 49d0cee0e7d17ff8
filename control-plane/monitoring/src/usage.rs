//! Feeds the usage history. The leader samples what agents and gateways report, and sends each sample to the other
//! servers, outside Raft: the minutes before a machine died are those that one wants to see.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{Router, extract::State, middleware, routing::post};
use bytes::Bytes;
use copepod_api::{
    CollectMap, Key, RequestCounts, Resource, Timestamp,
    node::resource_usage::CpuAndMemory,
    resource::{INGRESSES, NAMESPACES, NODES, PODS},
};
use copepod_apiserver::{Forwarder, HistorySource};
use copepod_base::{ClockWatch, task};
use copepod_history::{UsagePoint, UsageRow, UsageSeries, workload_of};
use copepod_nodes::{NodeHub, PodUsageSum, TrafficReader};
use copepod_rpc::caller_authorization;
use copepod_store::{ClusterStore, LeaderLocation, View};
use futures::future::BoxFuture;
use http::StatusCode;
use tokio::time::{sleep, timeout};

const PATH: &str = "/copepod/v1/usage-sample";

/// Short enough to see memory rise before an OOM kill.
const INTERVAL: Duration = Duration::from_secs(15);

/// A sample looks at every pod. Beyond this many, one is taken for each row of the history, which is a minute long.
const PODS_MANY: usize = 5000;
const INTERVAL_WITH_MANY: Duration = Duration::from_secs(50);

/// A sample takes the place of an older row, and with a clock that is ahead of one that is still to be kept.
const PAUSE_AFTER_STEP: Duration = Duration::from_secs(10 * 60);

const SEND_MAX: Duration = Duration::from_secs(2);

/// The restart counts above zero at the last sample, by pod uid.
type RestartCounts = BTreeMap<String, i32>;

/// Where a server puts each sample, whether it has taken the sample or received it.
#[derive(Clone)]
pub struct UsageSink {
    pub history: HistorySource,
    /// Is called with each sample before it is written, and may block.
    pub observe: Arc<dyn Fn(&UsageRow) + Send + Sync>,
}

/// Where this server takes the leader's samples.
pub fn router(sink: Option<UsageSink>) -> Router {
    async fn take(State(sink): State<Option<UsageSink>>, sample: Bytes) -> StatusCode {
        if let Some(sink) = sink {
            store(sink, sample).await;
        }
        StatusCode::NO_CONTENT
    }
    let authorize = middleware::from_fn(caller_authorization::authorize_caller);
    Router::new().route(PATH, post(take)).route_layer(authorize).with_state(sink)
}

pub fn run(
    cluster: Arc<dyn ClusterStore>,
    hub: Arc<NodeHub>,
    sink: UsageSink,
    peers: Forwarder,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut restarts = None;
        let mut clock = ClockWatch::default();
        loop {
            let is_large = cluster.view().count(&PODS) > PODS_MANY;
            sleep(if is_large { INTERVAL_WITH_MANY } else { INTERVAL }).await;
            let before = restarts.take();
            if clock.has_stepped_ahead_within(PAUSE_AFTER_STEP) || !matches!(cluster.leader(), LeaderLocation::Here) {
                continue;
            }
            let (view, hub) = (cluster.view(), hub.clone());
            let sampled = task::blocking("usage sample", move || {
                let (row, restarts) = sample(&view, &hub, before.as_ref());
                (row.encode(), restarts)
            });
            let Ok((Ok(row), counts)) = sampled.await else { continue };
            restarts = Some(counts);
            let (row, addresses) = (Bytes::from(row), (sink.history.peers)());
            let sends: Vec<_> =
                addresses.iter().map(|to| timeout(SEND_MAX, peers.post(to, PATH, row.clone()))).collect();
            futures::future::join(store(sink.clone(), row.clone()), futures::future::join_all(sends)).await;
        }
    })
}

async fn store(sink: UsageSink, sample: Bytes) {
    let written = task::blocking("usage write", move || {
        let Some(row) = UsageRow::decode(&sample, &|_| true) else { return Ok(()) };

        (sink.observe)(&row);
        sink.history.changes.usage.add(&row)
    });

    if let Ok(Err(error)) = written.await {
        tracing::warn!(%error, "failed to write the usage history; it will have a gap on this server");
    }
}

/// What was used since the last sample. Without `before`, this server was not the leader then.
fn sample(view: &View, hub: &NodeHub, before: Option<&RestartCounts>) -> (UsageRow, RestartCounts) {
    let (mut points, mut counts) = (BTreeMap::<&Key, UsagePoint>::new(), RestartCounts::new());
    for node in view.objects(&NODES, None) {
        let (of_node, of_pods) = hub.take_usage(node.key.name()).unzip();
        let mut node_restarts = 0;
        for pod in view.pods_on(node.key.name()) {
            let (uid, count) = (&pod.meta.uid, pod.facts().restarts);
            if count > 0 {
                counts.insert(uid.clone(), count);
            }
            let known = before.map_or(count, |before| before.get(uid).copied().unwrap_or(0));
            let restarts = u64::try_from(count.saturating_sub(known)).unwrap_or(0);
            let used = of_pods.as_ref().and_then(|pods| pods.get(uid)).copied();
            if used.is_some() || restarts > 0 {
                let PodUsageSum { used, cache_bytes } = used.unwrap_or_default();
                let of_pod = UsagePoint { cache_bytes, ..point(used, restarts) };
                points.entry(workload_of(view, pod)).or_default().add(&of_pod);
                node_restarts += restarts;
            }
        }
        points.extend(of_node.map(|used| (&node.key, point(used, node_restarts))));
    }
    for (route, traffic) in route_traffic(hub, TrafficReader::UsageHistory) {
        let point = UsagePoint { samples: 1, traffic, ..UsagePoint::default() };
        points.extend(view.object(&route).map(|route| (&route.key, point)));
    }
    let series = |(key, point): (&Key, UsagePoint)| {
        let namespace = view.object(&Key::new(NAMESPACES, "", key.namespace()));
        let namespace_uid = namespace.map(|namespace| namespace.meta.uid.clone()).unwrap_or_default();
        (UsageSeries { key: key.clone(), namespace_uid }, point)
    };
    let points = points.into_iter().map(series).collect();
    (UsageRow { at: Timestamp::now().as_second(), is_partial: false, points }, counts)
}

fn point(used: CpuAndMemory, restarts: u64) -> UsagePoint {
    let (cpu, memory) = (used.cpu_nanocores / 1000, used.memory_bytes);
    UsagePoint {
        samples: 1,
        cpu_microcores: cpu,
        cpu_microcores_max: cpu,
        memory_bytes: memory,
        memory_bytes_max: memory,
        restarts,
        ..UsagePoint::default()
    }
}

/// The requests of each route since this reader's last call.
pub(crate) fn route_traffic(hub: &NodeHub, reader: TrafficReader) -> BTreeMap<Key, RequestCounts> {
    let taken = hub.take_route_traffic(reader).into_iter();
    taken.filter_map(|(route, counts)| Some((route_key(&route)?, counts))).collect_map()
}

/// Gateways call a route `httproute/NAMESPACE/NAME`.
fn route_key(route: &str) -> Option<Key> {
    let (kind, rest) = route.split_once('/')?;
    let (namespace, name) = rest.split_once('/')?;
    let resource =
        if kind == "ingress" { INGRESSES } else { Resource::new("gateway.networking.k8s.io", format!("{kind}s")) };
    Some(Key::new(resource, namespace, name))
}
