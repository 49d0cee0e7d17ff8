//! The resource use of pods and nodes: `metrics.k8s.io/v1beta1`, which `kubectl top` reads.
//!
//! Kubernetes has a separate metrics server that asks every node. Here agents report their use in heartbeats. If a
//! metrics server is registered all the same, it answers instead.

use std::sync::Arc;

use axum::{extract::Request, response::Response};
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{
    CollectMap, Key, Object, Quantity, Resource, Status, StatusResult, Timestamp, UsageSource, User,
    json::set_field,
    node::resource_usage::{CpuAndMemory, UsageSample},
    resource::{NODES, PODS},
    time::rfc3339,
};
use http::Method;
use serde_json::{Value, json};

use crate::{
    Tunnels,
    extensions::aggregation::api_services::{METRICS_GROUP, METRICS_VERSION},
    frontend::ApiFrontend,
    objects::{read, selection::Selection},
    requests::{
        leader_forwarding::{self, LeaderRequest},
        negotiation::{ResponseFormat, SupportedFormats},
        query::Query,
        request_info::RequestInfo,
        response, users,
    },
};

pub struct MetricsResource {
    /// The resource that is measured. Its metrics have the same name in the group `metrics.k8s.io`.
    pub resource: Resource,
    pub kind: &'static str,
    pub is_namespaced: bool,
}

pub static ALL: [MetricsResource; 2] = [
    MetricsResource { resource: NODES, kind: "NodeMetrics", is_namespaced: false },
    MetricsResource { resource: PODS, kind: "PodMetrics", is_namespaced: true },
];

pub fn find(group: &str, version: &str, plural: &str) -> Option<&'static MetricsResource> {
    let is_here = group == METRICS_GROUP && version == METRICS_VERSION;
    ALL.iter().find(|measured| is_here && measured.resource.plural == plural)
}

/// The access that a request for metrics needs.
pub fn access_request(info: &RequestInfo) -> AccessRequest<'_> {
    AccessRequest::Object(RequestAttributes {
        verb: if info.name.is_empty() { "list" } else { "get" },
        group: METRICS_GROUP,
        resource: &info.entry.kind.plural,
        namespace: &info.namespace,
        name: &info.name,
        ..RequestAttributes::default()
    })
}

pub async fn answer(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    info: &RequestInfo,
    query: &Query,
) -> StatusResult<Response> {
    if request.method() != Method::GET || query.flag("watch") {
        return Err(Status::method_not_allowed("resource metrics support only get and list"));
    }
    let wanted = ResponseFormat::of(
        request.headers(),
        request.uri(),
        SupportedFormats { has_protobuf: false, has_shapes: false },
    )?;
    // Only the leader has sessions with agents.
    let for_leader = LeaderRequest::without_body(user, &request, users::is_forwarded(&request));
    let forwarder = front.config.forwarder.as_ref();
    if let leader_forwarding::ForwardOutcome::Done(response) =
        leader_forwarding::forward_buffered(&*front.store, forwarder, &for_leader).await?
    {
        return Ok(response);
    }

    let view = read::view(&*front.store, None).await?;
    let usages: &dyn UsageSource = &*front.tunnels;
    if info.name.is_empty() {
        let selection = Selection::of(info, query)?;
        let chosen = selection.candidates(&view, None).filter(|object| selection.matches(object));
        let with_history = |object: &Arc<Object>| {
            let mut told = object_metrics(usages, object)?;
            if query.flag("history") && object.key.resource == NODES {
                set_field(&mut told, ["history"], history(&*front.tunnels, object.key.name()));
            }
            Some(told)
        };
        let items: Vec<Value> = chosen.filter_map(with_history).collect();
        let kind = if info.entry.kind.is_namespaced() { "PodMetricsList" } else { "NodeMetricsList" };
        let list = json!({"kind": kind, "apiVersion": format!("{METRICS_GROUP}/{METRICS_VERSION}"), "metadata": {}, "items": items});
        return Ok(response::value(200, &list, wanted.encoding));
    }
    let key = Key::new(info.entry.resource(), info.namespace.as_str(), info.name.as_str());
    let metrics = view.object(&key).and_then(|object| object_metrics(usages, object));
    let metrics = metrics
        .ok_or_else(|| Status::not_found(&Resource::new(METRICS_GROUP, key.resource.plural.clone()), &info.name))?;
    Ok(response::value(200, &metrics, wanted.encoding))
}

/// `None` for a pod or node that does not run, or has not run for long enough.
fn object_metrics(usages: &dyn UsageSource, object: &Object) -> Option<Value> {
    if object.key.resource == NODES {
        let usage = usages.of_node(object.key.name())?;
        return Some(metrics_document(object, "NodeMetrics", &usage, ("usage", amount(&usage.taken))));
    }
    let usage = usages.of_pod(object)?;
    let containers =
        usage.taken.iter().map(|(name, taken)| json!({"name": name, "usage": amount(taken)})).collect::<Value>();
    Some(metrics_document(object, "PodMetrics", &usage, ("containers", containers)))
}

/// The last hour of a node, which Kubernetes does not have. It is for clients that ask for it with `history=true`.
fn history(tunnels: &dyn Tunnels, node: &str) -> Value {
    let samples = tunnels.history_of_node(node);
    samples.iter().map(|sample| json!({"timestamp": rfc3339(sample.at), "usage": amount(&sample.taken)})).collect()
}

fn metrics_document<T>(object: &Object, kind: &str, usage: &UsageSample<T>, (field, taken): (&str, Value)) -> Value {
    let labels: serde_json::Map<String, Value> =
        object.meta.labels.iter().map(|(name, value)| (name.to_owned(), json!(value))).collect_map();
    let mut metadata = json!({"name": object.key.name(), "creationTimestamp": rfc3339(Timestamp::now())});
    if !object.key.namespace().is_empty() {
        metadata["namespace"] = json!(object.key.namespace());
    }
    if !labels.is_empty() {
        metadata["labels"] = labels.into();
    }
    let window = usage.window.as_millis() as f64 / 1e3;
    json!({
        "kind": kind, "apiVersion": format!("{METRICS_GROUP}/{METRICS_VERSION}"), "metadata": metadata,
        "timestamp": rfc3339(usage.at), "window": format!("{window}s"), field: taken,
    })
}

fn amount(taken: &CpuAndMemory) -> Value {
    let number = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
    json!({
        "cpu": Quantity::from_nano(number(taken.cpu_nanocores)),
        "memory": Quantity::from_bytes(number(taken.memory_bytes)),
    })
}
