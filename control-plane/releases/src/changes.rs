//! Records what a release changes, and reads that record when the release has to be reverted.
//!
//! The manifests of the previous release do not tell: a password may have been replaced since, or an image patched.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Key, Object, RequestTarget, Status, StatusResult,
    json::{self, at},
    releases::{
        Release,
        content::{PreviousState, ReleaseContent},
    },
};
use copepod_store::View;
use serde_json::Value;

use crate::{ReleaseDraft, draft::members_of, is_restorable, snapshot, writes::target};

/// Returns `ReleaseContent::changes` for a draft that is about to start.
pub fn record(view: &View, draft: &ReleaseDraft, changed: &BTreeSet<Key>) -> Vec<(RequestTarget, PreviousState)> {
    let live = draft.history.live();
    let released = live.map(|live| manifests_by_key(view, live)).unwrap_or_default();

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
        let state = match live.zip(released.get(&key)) {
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

/// Returns the objects that a release changes, each with the manifest that restores it, or `None` if it is new.
pub fn read(
    view: &View,
    release: &Release,
    content: &ReleaseContent,
    previous: &Release,
) -> StatusResult<BTreeMap<Key, Option<Value>>> {
    let mut released = manifests_by_key(view, previous);
    let Some(recorded) = &content.changes else {
        // Without its manifests, every object would appear to be new.
        crate::content(view, previous)?;
        return Ok(compare_manifests(release, content, released));
    };

    let mut changes = BTreeMap::new();
    for (target, state) in recorded {
        let key = target.key();
        let manifest = match state {
            PreviousState::Absent => None,
            PreviousState::Manifest(manifest) => Some(manifest.clone()),
            PreviousState::Released(number) => match released.remove(&key) {
                Some(manifest) if *number == previous.spec.number => Some(manifest),
                _ => return Err(Status::new(410, "Gone", format!("release {number} was deleted or undone"))),
            },
        };
        changes.insert(key, manifest);
    }
    Ok(changes)
}

/// Returns the objects of the steps that a release has applied so far.
pub fn applied_keys(release: &Release) -> BTreeSet<Key> {
    let applied = release.spec.objects.iter().filter(|it| it.step.is_some() && !release.holds_back(it));
    applied.map(|object| object.key(&release.metadata.namespace)).collect()
}

/// Derives the changes of a release that a server of 0.3.0 started, which has no record of them.
fn compare_manifests(
    release: &Release,
    content: &ReleaseContent,
    mut released: BTreeMap<Key, Value>,
) -> BTreeMap<Key, Option<Value>> {
    let mut changes = BTreeMap::new();
    for (object, manifest) in release.spec.objects.iter().zip(&content.manifests) {
        let key = object.key(&release.metadata.namespace);
        let before = released.remove(&key);
        if before.as_ref().map_or(!object.predates, |before| before != manifest) {
            changes.insert(key, before);
        }
    }

    let deleted = content.deletions.iter().filter_map(|(target, _)| released.remove_entry(&target.key()));
    changes.extend(deleted.map(|(key, manifest)| (key, Some(manifest))));
    changes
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

fn manifests_by_key(view: &View, release: &Release) -> BTreeMap<Key, Value> {
    let members = members_of(view, release).into_iter();
    members.map(|(object, manifest)| (object.key(&release.metadata.namespace), manifest)).collect_map()
}

fn is_equal(manifest: &Value, snapshot: &Value) -> bool {
    let mut snapshot = snapshot.clone();
    if let Some(metadata) = snapshot.get_mut("metadata") {
        json::copy_field(metadata, "namespace", at(manifest, "metadata"));
    }
    snapshot == *manifest
}
