//! What an undo can do about the files of local volumes, and what it must not pretend to do.

use copepod_api::{
    FromJson, StatusResult,
    k8s_openapi::api::{core::v1::PersistentVolume, storage::v1::StorageClass},
    persistent_volumes::{self, LOCAL_PROVISIONER},
    resource::PERSISTENT_VOLUME_CLAIMS,
    volume_state::{ClaimEdit, ClaimMarks, VolumeMarks},
};
use serde_json::Value;

use super::{UndoAction, UndoStep, managed_fields, patch};
use crate::{PastChange, PastChangeKind, PastReader, changed_fields};

/// Why a change must not be taken back, if it only recorded what has happened to files.
pub(super) fn refusal(before: &Value, after: &Value) -> Option<String> {
    let name = after["metadata"]["name"].as_str().unwrap_or_default();
    let is_local = after["spec"]["csi"]["driver"] == LOCAL_PROVISIONER;
    if is_local && before["spec"]["nodeAffinity"] != after["spec"]["nodeAffinity"] {
        return Some(format!(
            "cannot undo the change of PV {name}: its files are on its new node, and an undo moves no files; use `{}`",
            move_back(before).unwrap_or_else(|| "copepod volume move".to_owned())
        ));
    }

    let [then, now] = [before, after].map(ClaimMarks::of);
    let ends_restore = then.is_restoring() && !now.is_restoring();
    let ends_adoption = then.adopts.is_some() && then.adopts != now.adopts;
    let is_of_copies = is_local && VolumeMarks::of(before).differs_about_files(&VolumeMarks::of(after));
    (ends_restore || ends_adoption || is_of_copies).then(|| {
        format!(
            "cannot undo the change of {name}: it was part of a restore, a move or an adoption of its volume, and an undo \
             moves no files; `copepod volume list` shows the previous ones, and `copepod volume adopt ID` brings them back"
        )
    })
}

/// The command that takes a volume to the node that this state of its PV names.
fn move_back(volume: &Value) -> Option<String> {
    let volume = PersistentVolume::from_value(volume).ok()?;
    let claim = persistent_volumes::claim_of_volume(&volume)?;
    let (node, _) = persistent_volumes::local(volume.spec.as_ref()?)?;
    Some(format!("copepod volume move {} -n {} --to {node}", claim.name(), claim.namespace()))
}

/// The PV of a claim, if its node keeps its files after a deletion.
pub(super) fn kept_volume<'a>(past: &PastReader, claim: &'a Value) -> Option<&'a str> {
    let class = past.view.get::<StorageClass>("", claim["spec"]["storageClassName"].as_str()?)?;
    claim["spec"]["volumeName"].as_str().filter(|_| class.provisioner == LOCAL_PROVISIONER)
}

/// Has `claim` ask for the files of the one that was deleted.
pub(super) fn ask_for_previous_files(past: &PastReader, deleted: &Value, claim: &mut Value) {
    if let Some(volume) = kept_volume(past, deleted) {
        ClaimEdit::new().adopts(Some(volume)).apply(claim);
    }
}

/// The step or the conflict for the deletion of a local claim whose name exists: its pods still keep it, or its
/// StatefulSet has created it again, empty. `by` names the client that has written it since.
pub(super) fn step(
    past: &PastReader,
    change: &PastChange,
    current: Option<&Value>,
    by: Option<&str>,
) -> StatusResult<Option<Result<UndoStep, String>>> {
    let is_deleted_claim = change.key.resource == PERSISTENT_VOLUME_CLAIMS && change.kind == PastChangeKind::Deleted;
    let Some(current) = current.filter(|_| is_deleted_claim) else { return Ok(None) };
    let before = change.before.read()?.unwrap_or_default();
    let Some(volume) = kept_volume(past, &before).filter(|_| !super::is_controlled(&before)) else { return Ok(None) };
    let adopt = format!("have an administrator run `copepod volume adopt {volume}`");
    if !current["metadata"]["deletionTimestamp"].is_null() {
        return Ok(Some(Err(format!(
            "its pods still use it. Delete them and then undo, because its node keeps the files for a week; or {adopt}, which \
             does both"
        ))));
    }
    if current["spec"]["volumeName"] == volume {
        return Ok(None);
    }
    if let Some(by) = by {
        return Ok(Some(Err(format!(
            "it was created again{by}. If it is missing its previous files, {adopt} within a week"
        ))));
    }
    let mut adopting = current.clone();
    ask_for_previous_files(past, &before, &mut adopting);
    let action = UndoAction::JsonPatch(patch(current, &adopting, managed_fields([current; 3])));
    let fields = changed_fields(Some(current.clone()), Some(adopting));
    Ok(Some(Ok(UndoStep { key: change.key.clone(), version: "v1".to_owned(), action, fields })))
}
