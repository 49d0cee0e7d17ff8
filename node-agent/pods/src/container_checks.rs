//! Which probes of a running container are due, and whether a probe or hook has failed.

use copepod_api::time::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::{
    NextActions, ObservedPod, PodAction,
    action::wait_until,
    observed::{LifecycleHookState, ObservedContainer, seen},
    probe::{ProbeKind, start_period},
    spec,
};

/// Why a running container must be restarted: its hook failed, or its liveness or startup probe.
pub(crate) enum RestartCause {
    Hook,
    Probe(ProbeKind),
}

pub(crate) fn failed(container: &Container, seen: &ObservedContainer) -> Option<RestartCause> {
    if seen.running().is_some_and(|(run, _)| run.post_start == LifecycleHookState::Failed) {
        return Some(RestartCause::Hook);
    }
    let has_failed = |kind: &ProbeKind| {
        kind.of(container).is_some() && seen.probes.get(kind).and_then(|record| record.verdict) == Some(false)
    };
    [ProbeKind::Liveness, ProbeKind::Startup].into_iter().find(has_failed).map(RestartCause::Probe)
}

pub(crate) fn ask(
    pod: &Pod,
    container: &Container,
    seen: &ObservedContainer,
    kind: ProbeKind,
    now: Timestamp,
    actions: &mut NextActions,
) {
    let (Some(probe), Some((_, since))) = (kind.of(container), seen.running()) else { return };
    // If the clock has gone back since the start, the initial delay is over.
    let since = if copepod_api::time::is_future(since, now) { Timestamp::UNIX_EPOCH } else { since };
    let record = seen.probes.get(&kind).cloned().unwrap_or_default();
    let due = match start_period(pod, container) {
        Some(period) if kind == ProbeKind::Readiness => record.due_with_start_period(probe, since, period),
        _ => record.due(kind, probe, since),
    };
    if wait_until(due, now, actions) {
        actions.push(PodAction::Probe { container: container.name.clone(), kind });
    }
}

/// Readiness probes continue in terminating containers until they exit: if a service has no other endpoint, it still
/// sends them requests.
pub(crate) fn probe_terminating(pod: &Pod, observed: &ObservedPod, now: Timestamp, actions: &mut NextActions) {
    for container in spec::all_containers(pod) {
        if let Some(seen) = seen(observed, container).filter(|seen| seen.started(container)) {
            ask(pod, container, seen, ProbeKind::Readiness, now, actions);
        }
    }
}
