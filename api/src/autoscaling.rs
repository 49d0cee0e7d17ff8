//! The annotations and limits of HorizontalPodAutoscalers. The API rejects an autoscaler beyond the limits, and the
//! controller skips one that an earlier release stored.

use crate::validation::field::FieldErrors;

/// The Prometheus to query: `SERVICE[.NAMESPACE]:PORT[/PREFIX]`.
pub const PROMETHEUS: &str = "copepod.io/prometheus";

/// Followed by the name of a metric, an annotation with its PromQL query.
pub const QUERY_PREFIX: &str = "query.copepod.io/";

/// Where the pods expose their metrics: `PORT[/PATH]`.
pub const SCRAPE: &str = "copepod.io/scrape";

/// Autoscalers have one to five metrics. Each may cost a request every few seconds.
pub const METRICS_MAX: usize = 100;

/// For all autoscalers of a namespace together.
pub const NAMESPACE_METRICS_MAX: usize = 5_000;

/// For `PROMETHEUS` and `SCRAPE`, which every metric of the autoscaler uses.
const ADDRESS_BYTES_MAX: usize = 1024;

/// For a PromQL query or a selector. It becomes part of a URL, and few servers accept longer ones.
pub const QUERY_BYTES_MAX: usize = 16 << 10;

/// The limits that an autoscaler with so many metrics and these annotations exceeds.
pub fn limit_errors<'a>(n_metrics: usize, annotations: impl Iterator<Item = (&'a str, &'a str)>) -> FieldErrors {
    let mut errors = FieldErrors::default();
    if n_metrics > METRICS_MAX {
        errors.too_many("spec.metrics", n_metrics, METRICS_MAX);
    }
    for (name, value) in annotations {
        let most = match name {
            PROMETHEUS | SCRAPE => ADDRESS_BYTES_MAX,
            _ if name.starts_with(QUERY_PREFIX) => QUERY_BYTES_MAX,
            _ => continue,
        };
        if value.len() > most {
            errors.too_long(format_args!("metadata.annotations[{name}]"), most);
        }
    }
    errors
}
