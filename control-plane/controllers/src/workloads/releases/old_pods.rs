//! Follows the Compose pods that a release stops, and records the containers that had to be killed.
//!
//! A release succeeds while its old pods may still run, and a killed pod is deleted a moment later. So the status lists
//! those pods, and the nodes' events tell what became of them.

use std::collections::BTreeMap;

use copepod_api::{
    Key, Timestamp,
    compose::PROJECT_LABEL,
    events::{self, GRACE_PERIOD_EXCEEDED, STOP_SIGNAL_UNHANDLED},
    json::list_at,
    k8s_openapi::api::core::v1::Event,
    releases::{Release, ReleaseStatus},
    resource::{EVENTS, PODS},
    stops::EXIT_MARGIN_SECONDS,
};
use copepod_store::View;

use super::progress::is_stopping;
use crate::time;

/// How long after its grace period a deleted pod stays listed, because the event about its kill may come later.
const EVENT_DELAY_SECONDS: i64 = 3;

/// Limits the size of each list in the status.
const LISTED_MAX: usize = 100;

/// Sets `stopping` and `killed` in the next status of a release.
pub fn update(view: &View, release: &Release, status: &mut ReleaseStatus, now: Timestamp) {
    let namespace = release.metadata.namespace.as_str();
    status.killed.clone_from(&release.status.killed);
    status.stopping.clone_from(&release.status.stopping);
    if release.is_under_way() {
        status.stopping.extend(stopped_since_start(view, release).take(LISTED_MAX));
    }
    if status.stopping.is_empty() {
        return;
    }

    let mut n_unhandled = BTreeMap::<String, usize>::new();
    for object in view.objects(&EVENTS, Some(namespace)) {
        // An event is named after its pod, so only a few have to be decoded.
        let Some((pod, _)) = object.key.name().rsplit_once('.') else { continue };
        let Some(end) = status.stopping.get(pod) else { continue };
        let Ok(event) = object.decoded::<Event>() else { continue };
        match events::reason(&event) {
            STOP_SIGNAL_UNHANDLED => *n_unhandled.entry(pod.to_owned()).or_default() += 1,
            GRACE_PERIOD_EXCEEDED if status.killed.len() < LISTED_MAX && is_near(&event, *end) => {
                status.killed.insert(format!("pod {pod}: {}", events::message(&event)));
            }
            _ => (),
        }
    }

    status.stopping.retain(|name, end| match view.object(&Key::new(PODS, namespace, name.as_str())) {
        Some(pod) => {
            let n_containers = list_at(pod.value(), "spec.containers").len();
            let has_handler = n_unhandled.get(name).is_none_or(|count| *count < n_containers);
            has_handler && is_stopping(view, pod) && now < time::after(*end, EXIT_MARGIN_SECONDS)
        }
        None => (*end..time::after(*end, EVENT_DELAY_SECONDS)).contains(&now),
    });
}

/// Returns the project's pods whose grace period has begun since the release did, each with the end of that period.
fn stopped_since_start<'a>(view: &'a View, release: &'a Release) -> impl Iterator<Item = (String, Timestamp)> + 'a {
    let pods = view.objects(&PODS, Some(&release.metadata.namespace));
    let own = pods.filter(|pod| pod.meta.labels.get(PROJECT_LABEL) == Some(&release.spec.project));
    own.filter_map(|pod| {
        let end = pod.meta.deletion_timestamp()?;
        let seconds = pod.meta.deletion_grace_period_seconds().filter(|seconds| *seconds > 0)?;
        let is_new = release.metadata.creation_timestamp.is_none_or(|start| time::after(start, seconds) <= end);
        is_new.then(|| (pod.key.name().to_owned(), end))
    })
}

/// Returns whether a kill belongs to this grace period, and not to an earlier restart of the container.
fn is_near(event: &Event, end: Timestamp) -> bool {
    events::last_time(event).is_some_and(|at| time::after(at, EXIT_MARGIN_SECONDS) >= end)
}
