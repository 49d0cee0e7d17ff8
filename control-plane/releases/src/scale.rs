//! Keeps the current number of replicas in a rollback and in a change of variables.
//!
//! The stored manifest has the number from the file. The number to write is decided with each step, because a workload
//! can be scaled while a migration runs.

use copepod_api::{
    Key,
    json::{find_number, has},
    releases::ReleaseCause,
};
use copepod_store::View;
use serde_json::Value;

use crate::{CachedHistory, snapshot};

const REPLICAS: &str = "spec.replicas";

/// Returns the number of replicas to write instead of the manifest's, if any.
pub fn kept_replicas(
    view: &View,
    history: &CachedHistory,
    cause: ReleaseCause,
    key: &Key,
    manifest: &Value,
) -> Option<i64> {
    if cause == ReleaseCause::Apply || &*key.resource.group != "apps" {
        return None;
    }

    let workload = view.object(key)?.to_value();
    let current = find_number(&workload, REPLICAS)?;
    let stated = find_number(manifest, REPLICAS);

    // Omitting the field resets it only if the previous manifest had it.
    let was_applied = snapshot::applied_fields(&workload).is_some_and(|fields| has(fields, "f:spec.f:replicas"));
    if stated == Some(current) || stated.is_none() && !was_applied {
        return None;
    }
    if cause == ReleaseCause::Variables && stated != released_replicas(view, history, key) {
        return None;
    }
    Some(current)
}

/// Returns the number in the live release's manifest.
fn released_replicas(view: &View, history: &CachedHistory, key: &Key) -> Option<i64> {
    find_number(history.manifest(view, history.live()?, key)?, REPLICAS)
}
