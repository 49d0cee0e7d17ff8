//! Repeats the nodes' warnings about volumes that have kept the files of another image during a release.

use copepod_api::{
    Timestamp, compose::VOLUME_NOT_UPDATED, json::text_at, releases::Release, resource::PERSISTENT_VOLUME_CLAIMS,
};
use k8s_openapi::api::core::v1::Event;
use kube_core::params::ListParams;

use crate::{connection::Client, output::plain};

/// Returns when a release began, if it has Compose services and volumes.
pub(super) fn possible_since(release: &Release) -> Option<Timestamp> {
    let objects = &release.spec.objects;
    let has_services = objects.iter().any(|object| !object.service.is_empty());
    let has_volumes = objects.iter().any(|object| object.resource() == PERSISTENT_VOLUME_CLAIMS);
    release.metadata.creation_timestamp.filter(|_| has_services && has_volumes)
}

/// Prints nothing if the events cannot be read, because the outcome of the release does not depend on them.
pub(super) async fn report(client: &Client, namespace: &str, since: Timestamp) {
    let params = ListParams::default().fields(&format!("reason={VOLUME_NOT_UPDATED}"));
    let Ok(events) = client.api::<Event>(namespace).list(params).await else { return };

    for event in &events {
        if text_at(event, "metadata.creationTimestamp").parse::<Timestamp>().is_ok_and(|created| created >= since) {
            eprintln!("warning: {}", plain(text_at(event, "message")));
        }
    }
}
