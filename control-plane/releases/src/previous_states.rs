//! Reads the record of what a release has changed (`changes.rs`), when the release has to be reverted.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Key, Status, StatusResult,
    releases::{
        Release,
        content::{PreviousState, ReleaseContent},
    },
};
use copepod_store::View;
use serde_json::Value;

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

/// Reads the changes since the last release of a chain, which begins with the newest. The oldest state of an object wins.
pub fn read_chain(view: &View, chain: &[&Release]) -> StatusResult<BTreeMap<Key, Option<Value>>> {
    let mut changes = BTreeMap::new();
    for (release, before) in chain.iter().zip(chain.iter().skip(1)) {
        changes.extend(read(view, release, &crate::content(view, release)?, before)?);
    }
    Ok(changes)
}

/// Returns the objects of the steps that a release has applied so far.
pub fn applied_keys(release: &Release) -> BTreeSet<Key> {
    let applied = release.spec.objects.iter().filter(|it| it.step.is_some() && !release.holds_back(it));
    applied.map(|object| object.key(&release.metadata.namespace)).collect()
}

fn manifests_by_key(view: &View, release: &Release) -> BTreeMap<Key, Value> {
    let manifests = crate::content(view, release).map(|content| content.manifests).unwrap_or_default();
    release.spec.objects.iter().map(|object| object.key(&release.metadata.namespace)).zip(manifests).collect_map()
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
