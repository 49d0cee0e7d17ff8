//! Who is asked for the values of a metric: gateways, Prometheus, the pods themselves, or a program that serves the metrics APIs.

use std::sync::Arc;

use copepod_api::{
    Key, LabelSelector, Object,
    autoscaling::{PROMETHEUS, QUERY_BYTES_MAX, QUERY_PREFIX, SCRAPE},
    k8s_openapi::api::autoscaling::v2::{MetricIdentifier, MetricSpec},
    resource::SERVICES,
};
use copepod_gateways::autoscaled::GatewayMetric;

use super::MetricsContext;

/// The label by which a Service lets autoscalers of other namespaces query it. The leader's requests pass all network policies.
const SHARED: &str = "copepod.io/shared-metrics";

/// All are about the autoscaler's namespace. Selectors are texts, and empty for everything.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MetricQuery {
    Gateway {
        service: String,
        metric: GatewayMetric,
    },
    Prometheus {
        service: Key,
        port: u16,
        prefix: String,
        query: String,
    },
    Scrape {
        port: u16,
        path: String,
        metric: String,
        series: String,
    },
    /// Of `custom.metrics.k8s.io`: about the object `name`, or with the name `*` about those that `objects` selects.
    Custom {
        api_version: String,
        kind: String,
        name: String,
        objects: String,
        metric: String,
        series: String,
    },
    /// Of `external.metrics.k8s.io`.
    External {
        metric: String,
        series: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricSample {
    /// Empty where it is about no pod.
    pub pod: String,
    pub thousandths: u64,
}

pub type MetricSamples = Result<Vec<MetricSample>, String>;

/// The newest answer to a query, given the target's pods; `None` until there is one. It must not wait.
pub type MetricReader<'a> = &'a dyn Fn(&MetricQuery, &[&Arc<Object>]) -> Option<MetricSamples>;

impl MetricQuery {
    pub(super) fn of(
        spec: &MetricSpec,
        metric: &MetricIdentifier,
        measured: &MetricsContext<'_>,
    ) -> Result<MetricQuery, String> {
        let annotations = &measured.scaler.meta.annotations;
        let series = metric.selector.as_ref().map(LabelSelector::from_typed).transpose()?;
        let (metric, series) =
            (metric.name.clone(), series.as_ref().map(selector_text).transpose()?.unwrap_or_default());
        if let Some(source) = &spec.object
            && let Some(metric) = GatewayMetric::of(source)
        {
            return Ok(MetricQuery::Gateway { service: source.described_object.name.clone(), metric });
        }
        if let Some(query) = annotations.get(&format!("{QUERY_PREFIX}{metric}")) {
            return prometheus(query, measured);
        }
        if let Some(address) = annotations.get(SCRAPE).filter(|_| spec.pods.is_some()) {
            let (port, path) =
                port_and_path(address).ok_or(format!("the annotation {SCRAPE} must be PORT or PORT/PATH"))?;
            let path = if path.is_empty() { "/metrics" } else { path }.to_owned();
            return Ok(MetricQuery::Scrape { port, path, metric, series });
        }
        let (api_version, kind, name, objects) =
            match (&spec.pods, spec.object.as_ref().map(|own| own.described_object.clone())) {
                (Some(_), _) => {
                    ("v1".to_owned(), "Pod".to_owned(), "*".to_owned(), selector_text(&measured.target.selector)?)
                }
                (_, Some(object)) => (object.api_version.unwrap_or_default(), object.kind, object.name, String::new()),
                _ => return Ok(MetricQuery::External { metric, series }),
            };
        Ok(MetricQuery::Custom { api_version, kind, name, objects, metric, series })
    }
}

fn selector_text(selector: &LabelSelector) -> Result<String, String> {
    let text = selector.to_string();
    match text.len() {
        ..=QUERY_BYTES_MAX => Ok(text),
        n => Err(format!("a selector has {n} bytes; the limit for a metric query is {QUERY_BYTES_MAX}")),
    }
}

fn prometheus(query: &str, measured: &MetricsContext<'_>) -> Result<MetricQuery, String> {
    let address = measured.scaler.meta.annotations.get(PROMETHEUS).unwrap_or_default().trim_start_matches("http://");
    let parts = address.split_once(':').and_then(|(host, rest)| Some((host, port_and_path(rest)?)));
    let (host, (port, prefix)) = parts.ok_or(format!("the annotation {PROMETHEUS} must be SERVICE.NAMESPACE:PORT"))?;
    let (own, mut labels) = (measured.scaler.key.namespace(), host.split('.'));
    let (name, namespace) = (labels.next().unwrap_or_default(), labels.next().unwrap_or(own));
    if namespace != own && measured.view.preview(own).is_some() {
        return Err(format!("a preview cannot query the namespace {namespace}; use a Service of its own"));
    }

    let service = Key::new(SERVICES, namespace, name);
    let is_shared =
        measured.view.object(&service).is_some_and(|service| service.meta.labels.get(SHARED) == Some("true"));
    if namespace != own && !is_shared {
        return Err(format!("the namespace {namespace} has no Service {name} with the label {SHARED}=true"));
    }
    Ok(MetricQuery::Prometheus {
        service,
        port,
        prefix: prefix.trim_end_matches('/').to_owned(),
        query: query.to_owned(),
    })
}

/// A path has nothing that would make a query of what is put behind it.
fn port_and_path(text: &str) -> Option<(u16, &str)> {
    let (port, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    let is_plain = path.chars().all(|letter| letter.is_ascii_alphanumeric() || "/-_.".contains(letter));
    Some((port.parse().ok()?, path)).filter(|_| is_plain)
}
