//! The PVCs that were deleted with a namespace.
//!
//! Controllers delete them in transactions of their own. An undo has to revert those too, because the files cannot be
//! applied again like the other contents of a namespace.

use copepod_api::{
    Key, StatusResult,
    json::set_field,
    resource::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS},
    volume_copies::INHERITED_VOLUMES_ANNOTATION,
};
use serde_json::Value;

use super::{
    UndoAction, UndoStep, managed_fields, patch,
    set_claims::{self, LaterClaimChanges},
    volumes,
};
use crate::{ObjectState, PastChange, PastChangeKind, PastReader, PastTxn, changed_fields};

/// Returns the deletions of the PVCs that `change` has cost a namespace, whether in its own transaction or later.
pub(super) fn deleted_claims<'a>(
    past: &PastReader,
    change: &PastChange,
    txn: &'a PastTxn,
    later: &'a LaterClaimChanges,
) -> StatusResult<Vec<&'a PastChange>> {
    // A namespace that is still terminating is a conflict of its own.
    let is_terminating = past.view.object(&change.key).is_some_and(|it| it.meta.is_terminating());
    if change.key.resource != NAMESPACES || change.kind != PastChangeKind::Deleted || is_terminating {
        return Ok(Vec::new());
    }

    let mut deletions: Vec<&PastChange> = Vec::new();
    for candidate in txn.changes.iter().chain(later.values().flat_map(|changes| changes.iter().rev())) {
        let key = &candidate.key;
        let is_inside = key.resource == PERSISTENT_VOLUME_CLAIMS && key.namespace() == change.key.name();
        if !is_inside || candidate.kind != PastChangeKind::Deleted || deletions.last().is_some_and(|it| it.key == *key)
        {
            continue;
        }

        let Some(claim) = candidate.before.read()? else { continue };
        if claim["metadata"]["deletionTimestamp"].is_null() && !is_ephemeral(&claim) {
            deletions.push(candidate);
        }
    }
    Ok(deletions)
}

/// Lets a namespace adopt the files of these PVCs. It has a new UID, so they would count as those of another tenant.
pub(super) fn inherit(
    past: &PastReader,
    namespace: &Key,
    deletions: &[&PastChange],
    steps: &mut Vec<UndoStep>,
) -> StatusResult<()> {
    let mut handles = Vec::new();
    for deletion in deletions {
        let Some(claim) = deletion.before.read()? else { continue };
        handles.extend(volumes::kept_volume(past, &claim).map(str::to_owned));
    }
    if handles.is_empty() {
        return Ok(());
    }

    let annotate = |object: &mut Value| {
        set_field(object, ["metadata", "annotations", INHERITED_VOLUMES_ANNOTATION], handles.join(",").into());
    };
    if let Some(UndoStep { action: UndoAction::Create(created), .. }) = steps.iter_mut().find(|it| it.key == *namespace)
    {
        annotate(created);
        return Ok(());
    }

    // Somebody has created it again.
    let Some(current) = ObjectState::live(&past.view, namespace).read()? else { return Ok(()) };
    let mut inheriting = current.clone();
    annotate(&mut inheriting);
    if inheriting != current {
        let action = UndoAction::JsonPatch(patch(&current, &inheriting, managed_fields([&current; 3])));
        let fields = changed_fields(Some(current), Some(inheriting));
        steps.push(UndoStep { key: namespace.clone(), version: "v1".to_owned(), action, fields });
    }
    Ok(())
}

fn is_ephemeral(claim: &Value) -> bool {
    let mut owners = claim["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    owners.any(|owner| owner["kind"] == "Pod") && set_claims::owner(claim).is_none()
}
