//! `pods/log?masked=true`: the end of a log without secret values, for commands that show it unasked.
//!
//! The client cannot mask them, because a viewer or a CI job may not read Secrets. The node cannot either: the pod of a
//! failed release is deleted at once, and a program may print a value that only another service was given.

use std::collections::BTreeMap;

use copepod_api::{
    FromJson, Status, StatusResult,
    k8s_openapi::api::core::v1::Secret,
    releases::{RELEASES, Release, VARIABLES_PREFIX, is_record},
    resource::SECRETS,
    secret_mask::{MaskedValue, SecretMask},
};
use copepod_base::task;
use copepod_store::View;
use futures::TryStreamExt;
use tokio::sync::Semaphore;

use crate::{frontend::ApiFrontend, tunnels::LogQuery};

const LOG_BYTES_MAX: usize = 1 << 20;

/// The latest releases of a project cover a failed one, its rollback, and the release before them.
const RELEASES_MAX: usize = 3;

/// A mask takes memory in proportion to the namespace's Secrets, so only one exists at a time.
static TURNS: Semaphore = Semaphore::const_new(1);

pub async fn read(front: &ApiFrontend, view: View, query: LogQuery) -> StatusResult<String> {
    let namespace = query.namespace.clone();
    let query = LogQuery { follow: false, limit_bytes: Some(LOG_BYTES_MAX as i64), ..query };
    let mut pieces = front.tunnels.logs(query).await?;
    let mut log = Vec::new();
    while log.len() < LOG_BYTES_MAX
        && let Some(piece) = pieces.try_next().await?
    {
        log.extend_from_slice(&piece);
    }

    // The limit may have cut a value in two.
    if log.len() >= LOG_BYTES_MAX {
        log.truncate(log.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
    }
    if log.is_empty() {
        return Ok(String::new());
    }

    let turn = TURNS.acquire().await;
    let masked = task::blocking("log mask", move || {
        let _turn = turn;
        SecretMask::new(&stored_values(&view, &namespace)).map(|mask| mask.apply(&String::from_utf8_lossy(&log)))
    });
    masked.await.map_err(Status::internal)?.map_err(Status::internal)
}

/// The values of the namespace's Secrets, as they are now and in its latest releases.
fn stored_values(view: &View, namespace: &str) -> Vec<MaskedValue> {
    let live = view.objects(&SECRETS, Some(namespace)).filter(|secret| !is_record(&secret.key));
    let mut secrets: Vec<Secret> = live.filter_map(|secret| secret.decoded().ok()).collect();

    let mut by_project: BTreeMap<String, Vec<Release>> = BTreeMap::new();
    for release in view.objects(&RELEASES, Some(namespace)).filter_map(|release| Release::of(release)) {
        by_project.entry(release.spec.project.clone()).or_default().push(release);
    }
    for mut releases in by_project.into_values() {
        releases.sort_by_key(|release| release.spec.number);
        let latest = releases.iter().rev().take(RELEASES_MAX);
        for content in latest.filter_map(|release| copepod_releases::content(view, release).ok()) {
            let manifests = content.manifests.iter().filter(|manifest| manifest["kind"] == "Secret");
            for secret in manifests.filter_map(|manifest| Secret::from_value(manifest).ok()) {
                if !secrets.iter().any(|known| known.data == secret.data && known.string_data == secret.string_data) {
                    secrets.push(secret);
                }
            }
        }
    }

    // A stored variable comes first, so that its name stands for the value.
    secrets.sort_by_key(|secret| !secret.metadata.name.as_ref().is_some_and(|name| name.starts_with(VARIABLES_PREFIX)));
    secrets.iter().flat_map(MaskedValue::all_in).collect()
}
