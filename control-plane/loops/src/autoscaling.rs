//! Runs the HorizontalPodAutoscalers: gives them usage and metrics, and finds the objects that they scale.
//!
//! A gateway's first report of requests for a Service without pods runs its autoscaler at once. A new leader takes a
//! workload's current size as the desired one until agents have reported their load.

mod metric_cache;
mod metric_sources;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use copepod_api::{
    Key, LabelSelector, Object, Plan, Status, Timestamp, TypedObject, group_version,
    k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, HorizontalPodAutoscaler},
};
use copepod_apiserver::Tunnels;
use copepod_controllers::{
    Reconciler,
    workloads::horizontalpodautoscaler::{AutoscalerState, MetricQuery, MetricSample, ScaleTarget, reconcile, refused},
};
use copepod_gateways::autoscaled::{AUTOSCALERS, autoscalers_of};
use copepod_nodes::GatewayDemand;
use copepod_registry::Catalog;
use copepod_store::{ClusterStore, View, WatchEvent};
use futures::future::BoxFuture;

use self::metric_cache::MetricCache;

/// How often what no autoscaler asks for any more is forgotten.
const FORGET_INTERVAL: Duration = Duration::from_secs(60);

pub struct Autoscaling {
    tunnels: Arc<dyn Tunnels>,
    demand: Arc<GatewayDemand>,
    metrics: MetricCache,
    memories: Mutex<BTreeMap<Key, AutoscalerState>>,
}

impl Autoscaling {
    pub fn new(tunnels: Arc<dyn Tunnels>, demand: Arc<GatewayDemand>) -> Autoscaling {
        Autoscaling { metrics: MetricCache::new(tunnels.clone()), tunnels, demand, memories: Mutex::default() }
    }

    /// Runs an autoscaler out of turn when its service gets a first request, which waits for a pod. Runs until dropped.
    pub fn scale_from_zero(self: Arc<Self>, store: Arc<dyn ClusterStore>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let followers = |service: &str| {
                let (namespace, name) = service.split_once('/').unwrap_or_default();
                autoscalers_of(&store.view(), namespace, name)
            };
            let mut forget = tokio::time::interval(FORGET_INTERVAL);
            loop {
                let risen = tokio::select! {
                    risen = self.demand.risen() => risen,
                    _ = forget.tick() => {
                        self.demand.retain(|service| !followers(service).is_empty());
                        self.metrics.forget_unused(FORGET_INTERVAL);
                        continue;
                    }
                };
                for key in risen.iter().flat_map(|service| followers(service)).collect::<Vec<_>>() {
                    let plan = || self.reconcile(&store.view(), &key, Timestamp::now());
                    let requests =
                        crate::controller_manager::contain_key(&store, &*self, &key, plan).unwrap_or_default().requests;
                    if !requests.is_empty()
                        && let Err(status) = store.submit(requests).await
                    {
                        tracing::debug!(%key, %status, "failed to scale from zero; retrying at the next evaluation");
                    }
                }
            }
        })
    }
}

impl Reconciler for Autoscaling {
    fn name(&self) -> &'static str {
        "horizontal-pod-autoscaler-controller"
    }

    fn wakes(&self, _: &View, event: &WatchEvent) -> Vec<Key> {
        let key = &event.object.key;
        if key.resource == AUTOSCALERS { vec![key.clone()] } else { Vec::new() }
    }

    fn all(&self, view: &View) -> Vec<Key> {
        view.objects(&AUTOSCALERS, None).map(|scaler| scaler.key.clone()).collect()
    }

    fn reconcile(&self, view: &View, key: &Key, now: Timestamp) -> Plan {
        // State that a panic left incomplete does no harm.
        let mut memories = self.memories.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(scaler) = find(view, key) else {
            memories.remove(key);
            return Plan::nothing();
        };
        let target = target(view, key.namespace(), &scaler.spec.scale_target_ref);
        let metrics = |query: &MetricQuery, pods: &[&Arc<Object>]| match query {
            MetricQuery::Gateway { service, metric } => {
                let thousandths = self.demand.read(&format!("{}/{service}", key.namespace()), *metric, now);
                Some(Ok(vec![MetricSample { pod: String::new(), thousandths }]))
            }
            query => self.metrics.read(view, key, query, pods),
        };
        reconcile(view, &scaler, target, (&*self.tunnels, &metrics), memories.entry(key.clone()).or_default(), now)
    }

    fn refused(&self, view: &View, key: &Key, why: &Status, now: Timestamp) -> Plan {
        find(view, key).map_or_else(Plan::nothing, |scaler| refused(view, &scaler, why, now))
    }
}

fn find(view: &View, key: &Key) -> Option<TypedObject<HorizontalPodAutoscaler>> {
    view.get(key.namespace(), key.name())
}

/// The object to scale. Its kind is any that has a scale, built-in or custom.
fn target(view: &View, namespace: &str, about: &CrossVersionObjectReference) -> Result<ScaleTarget, String> {
    let named = group_version(about.api_version.as_deref().unwrap_or_default());
    let (group, version) = (named.group.as_str(), named.version.as_str());
    let catalog = Catalog::of(view);
    let mut entries =
        catalog.entries().iter().filter(|entry| entry.kind.name == about.kind && entry.kind.group == group);
    let entry = entries.clone().find(|entry| entry.kind.version == version).or_else(|| entries.next());
    let entry = entry.ok_or_else(|| format!("no matches for kind {:?} in group {group:?}", about.kind))?;
    let resource = entry.kind.resource();
    let object = view.object(&Key::new(resource.clone(), namespace, about.name.as_str()));
    let object = object.ok_or_else(|| format!("{resource} {:?} not found", about.name))?;
    let scale = entry.scale(object).ok_or_else(|| format!("{resource} cannot be scaled"))?;
    let selector = scale["status"]["selector"].as_str().filter(|selector| !selector.is_empty());
    let selector = selector.ok_or("the HPA target's scale is missing a selector")?;
    Ok(ScaleTarget {
        object: object.clone(),
        replicas: scale["spec"]["replicas"].as_i64().and_then(|replicas| i32::try_from(replicas).ok()).unwrap_or(0),
        selector: LabelSelector::parse(selector)?,
    })
}
