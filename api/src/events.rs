//! Reads typed events.

use k8s_openapi::api::core::v1::Event;

use crate::{REFUSAL_ANNOTATION, RefusalCause, Timestamp, kubernetes_messages};

/// The reason of an event about a failed probe. Its `action` is `LivenessProbe`, `ReadinessProbe` or `StartupProbe`.
pub const UNHEALTHY: &str = "Unhealthy";

/// The reason of an event about a Compose service's process that does not handle its stop signal.
pub const STOP_SIGNAL_UNHANDLED: &str = "StopSignalUnhandled";

/// The reason of an event about a Compose service's process that handles its stop signal, but did not exit in time.
pub const GRACE_PERIOD_EXCEEDED: &str = "GracePeriodExceeded";

/// When it happened last. The two APIs of events have different fields for that.
pub fn last_time(event: &Event) -> Option<Timestamp> {
    let of_series = event.series.as_ref().and_then(|series| series.last_observed_time.as_ref()).map(|at| at.0);
    of_series.or(event.last_timestamp.as_ref().map(|at| at.0)).or(event.event_time.as_ref().map(|at| at.0))
}

pub fn reason(event: &Event) -> &str {
    event.reason.as_deref().unwrap_or_default()
}

pub fn message(event: &Event) -> &str {
    event.message.as_deref().unwrap_or_default()
}

/// The container of a pod that it is about.
pub fn container(event: &Event) -> Option<&str> {
    Some(event.involved_object.field_path.as_ref()?.strip_suffix('}')?.split_once('{')?.1)
}

/// `Liveness`, `Readiness` or `Startup`, if it is about a failed probe.
pub fn failed_probe(event: &Event) -> Option<&str> {
    match &event.action {
        _ if reason(event) != UNHEALTHY => None,
        Some(action) => action.strip_suffix("Probe"),
        None => kubernetes_messages::failed_probe(message(event)),
    }
}

/// Whether it says that the API server has refused what a controller writes.
pub fn is_refusal(event: &Event) -> bool {
    matches!(reason(event), "FailedCreate" | "FailedSync")
}

pub fn refusal_cause(event: &Event) -> Option<RefusalCause> {
    match event.metadata.annotations.as_ref().and_then(|annotations| annotations.get(REFUSAL_ANNOTATION)) {
        Some(reason) => RefusalCause::from_reason(reason),
        None => kubernetes_messages::refusal_cause(message(event)),
    }
}
