//! Records what a release changes, so that it can be reverted.
//!
//! The manifests of the previous release do not tell: a password may have been replaced since, or an image patched.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object, RequestTarget,
    json::{self, at},
    releases::content::PreviousState,
};
use copepod_store::View;
use serde_json::Value;

use crate::{ReleaseDraft, is_restorable, previous_states::applied_keys, snapshot, writes::target};

/// Returns `ReleaseContent::changes` for a draft that is about to start.
pub fn record(view: &View, draft: &ReleaseDraft, changed: &BTreeSet<Key>) -> Vec<(RequestTarget, PreviousState)> {
    let live = draft.history.live();

    let mut changes = BTreeMap::new();
    for (key, next) in draft.targets().into_iter().filter(|(key, _)| changed.contains(key)) {
        let Some(object) = view.object(&key) else {
            changes.insert(key, PreviousState::Absent);
            continue;
        };
        if !is_restorable(&key.resource) {
            continue;
        }

        // A reference avoids another copy of large configuration files.
        let snapshot = snapshot::take(object, next);
        let state = match live.and_then(|live| Some((live, draft.history.manifest(view, live, &key)?))) {
            Some((live, manifest)) if is_equal(manifest, &snapshot) => PreviousState::Released(live.spec.number),
            _ => PreviousState::Manifest(with_managers(snapshot, object)),
        };
        changes.insert(key, state);
    }

    // A release that replaces a stuck one is also responsible for the steps that the stuck one has applied.
    if let Some(stuck) = draft.history.migrating() {
        let applied = applied_keys(stuck);
        let inherited = crate::content(view, stuck).ok().and_then(|content| content.changes).unwrap_or_default();
        let inherited = inherited.into_iter().map(|(target, state)| (target.key(), state));
        changes.extend(inherited.filter(|(key, _)| applied.contains(key)));
    }
    changes.into_iter().map(|(key, state)| (target(key, ""), state)).collect()
}

/// Adds an object's field managers to its snapshot. Without them, the edits that a reversal restores would become
/// fields of the file, and the next apply would overwrite them without a warning.
fn with_managers(mut snapshot: Value, object: &Object) -> Value {
    let live = object.to_value();
    let entries = json::list_at(&live, "metadata.managedFields").iter();
    let of_spec = entries.filter(|entry| json::text_at(entry, "subresource") != "status");
    json::set_field(&mut snapshot, ["metadata", "managedFields"], of_spec.cloned().collect());
    snapshot
}

fn is_equal(manifest: &Value, snapshot: &Value) -> bool {
    let mut snapshot = snapshot.clone();
    if let Some(metadata) = snapshot.get_mut("metadata") {
        json::copy_field(metadata, "namespace", at(manifest, "metadata"));
    }
    snapshot == *manifest
}
