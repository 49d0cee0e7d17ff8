//! Services whose requests an autoscaler follows: it has a metric of the type `Object` about one, with a name of the gateway's.

use std::sync::Arc;

use copepod_api::{
    Key, Object, Resource, TypedObject,
    k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, ObjectMetricSource},
    resource::SERVICES,
};
use copepod_store::View;

pub const AUTOSCALERS: Resource = Resource::known("autoscaling", "horizontalpodautoscalers");

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GatewayMetric {
    RequestsPerSecond,
    ActiveRequests,
}

impl GatewayMetric {
    pub fn of(source: &ObjectMetricSource) -> Option<GatewayMetric> {
        match (source.described_object.kind.as_str(), source.metric.name.as_str()) {
            ("Service", "gateway-requests-per-second") => Some(GatewayMetric::RequestsPerSecond),
            ("Service", "gateway-active-requests") => Some(GatewayMetric::ActiveRequests),
            _ => None,
        }
    }
}

fn service_names(scaler: &HorizontalPodAutoscaler) -> impl Iterator<Item = &str> {
    let sources = scaler.spec.metrics.iter().flatten().filter_map(|metric| metric.object.as_ref());
    sources.filter(|source| GatewayMetric::of(source).is_some()).map(|source| source.described_object.name.as_str())
}

/// The services that an autoscaler follows.
pub fn services_of(scaler: &Arc<Object>) -> Vec<Key> {
    let Ok(typed) = TypedObject::<HorizontalPodAutoscaler>::uncached(scaler) else { return Vec::new() };
    service_names(&typed).map(|name| Key::new(SERVICES, scaler.key.namespace(), name)).collect()
}

/// The autoscalers that follow a service.
pub fn autoscalers_of(view: &View, namespace: &str, service: &str) -> Vec<Key> {
    let all = view.list::<HorizontalPodAutoscaler>(Some(namespace));
    all.filter(|scaler| service_names(scaler).any(|name| name == service)).map(|scaler| scaler.key().clone()).collect()
}
