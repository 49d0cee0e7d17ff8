//! An undo leaves the records of releases and their migrations as they are, and marks the release as undone.

use copepod_api::{
    StatusResult,
    pushed_images::PUSHED_IMAGES,
    releases::{MIGRATION, RELEASES, Release, ReleasePhase, UNDONE_PREFIX},
    resource::JOBS,
};
use serde_json::{Map, Value, json};

use crate::{PastChange, PastChangeKind, PastReader, PastTxn};

/// A migration that was created again would run again.
pub fn is_migration(change: &PastChange) -> StatusResult<bool> {
    if change.key.resource != JOBS {
        return Ok(false);
    }
    let states = [change.before.read()?, change.after.read()?];
    Ok(states.iter().flatten().any(|job| job["metadata"]["annotations"][MIGRATION].is_string()))
}

/// Returns whether a release has moved the tag of a pushed image. Its user may have no permission to move it back, and
/// an apply avoids the images of an undone release anyway.
pub fn is_moved_tag(change: &PastChange, txn: &PastTxn) -> bool {
    change.key.resource == PUSHED_IMAGES
        && change.kind != PastChangeKind::Deleted
        && txn.changes.iter().any(|other| other.key.resource == RELEASES)
}

/// The JSON patch for a Release that a transaction has begun or rolled out, or whose marks it has changed.
pub fn mark(past: &PastReader, change: &PastChange, txn: &PastTxn) -> StatusResult<Option<Value>> {
    let Some(current) = past.view.object(&change.key).filter(|it| it.key.resource == RELEASES) else { return Ok(None) };
    let Some(after) = change.after.read()?.filter(|after| after["metadata"]["uid"] == current.meta.uid) else {
        return Ok(None);
    };
    let before = change.before.read()?.unwrap_or_default();
    let marks = |release: &Value| -> Vec<String> {
        let annotations = release["metadata"]["annotations"].as_object().into_iter().flat_map(Map::keys);
        annotations.filter(|key| key.starts_with(UNDONE_PREFIX)).cloned().collect()
    };
    // The transaction that begins a release may also record what ran before, or end the release under way.
    let begins_one = txn.changes.iter().any(|it| it.key.resource == RELEASES && it.kind == PastChangeKind::Created);
    let is_its_own = match change.kind {
        PastChangeKind::Created => after["spec"]["cause"] != "Adopted",
        _ => before["status"]["phase"] == "Migrating" && !begins_one,
    };
    let stored = current.meta.annotations.to_map();
    let mut wanted = stored.clone();
    if marks(&before) != marks(&after) {
        wanted.retain(|key, _| !marks(&after).contains(key));
        wanted.extend(marks(&before).into_iter().map(|key| (key, "true".to_owned())));
    } else if is_its_own && Release::of(current).is_some_and(|release| !is_taken_back(&release)) {
        wanted.insert(format!("{UNDONE_PREFIX}{}", txn.revision), "true".to_owned());
    }
    let same_object = json!({"op": "test", "path": "/metadata/uid", "value": current.meta.uid});
    Ok((wanted != stored)
        .then(|| json!([same_object, {"op": "add", "path": "/metadata/annotations", "value": wanted}])))
}

/// Such a release keeps the record of how it ended.
fn is_taken_back(release: &Release) -> bool {
    match release.status.phase {
        ReleasePhase::Migrating => false,
        ReleasePhase::RolledBack => true,
        _ => release.status.rolled_out_at.is_none(),
    }
}
