//! Permanently deletes a copy that nothing uses, at a user's request.

use copepod_api::{
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes,
    volume_copies::{CopyOrder, CopyQuery, CopyState, StoredCopy, VolumeRecord},
    volume_state::{VolumeEdit, VolumeMarks},
};
use copepod_store::View;

use crate::{
    cluster::has_promotion,
    errors::{Halt, TaskResult, refuse},
    inventory::{CopyInventory, CopyUsers, list_copies},
    orders::VolumeOrder,
    requests::{mover, operations},
    turn::Turn,
};

pub fn delete_copy(turn: &mut Turn<'_>, id: &str) -> TaskResult<()> {
    let has_begun = turn.order_labelled("delete").is_some();
    if has_begun {
        turn.keep_orders();
    }

    let inventory = CopyInventory::of_all(turn, &CopyQuery::default()).ok_or(Halt::Waiting)?;
    let copy = inventory.find(id)?;
    if !has_begun {
        let users = CopyUsers::of(turn.view);
        let current = list_again(turn, &users, copy)?;
        check_unused(turn.view, &users, &current)?;
    }
    turn.require::<()>("delete", VolumeOrder::copy(&copy.node, CopyOrder::Delete { id: id.to_owned() }))?;

    // Without the mark, the status says at once that there is no standby, and another one is placed.
    if copy.marker.standby.is_some()
        && let Some(volume) = turn.view.get::<PersistentVolume>("", &copy.handle)
        && VolumeMarks::of(&volume).standby_node == Some(copy.node.as_str())
    {
        turn.submit([VolumeEdit::new().standby_node(None).request(&mover(), volume.object())]);
        return Err(Halt::Waiting);
    }
    Ok(())
}

/// Returns the copy as it is since the last change of a PV on its node. An operation may have made it a volume while
/// the other nodes were answering.
fn list_again(turn: &mut Turn<'_>, users: &CopyUsers, copy: &StoredCopy) -> TaskResult<StoredCopy> {
    let volumes =
        users.volumes.values().filter(|volume| VolumeRecord::of(volume).is_some_and(|it| it.node == copy.node));
    let revision = volumes.map(|volume| volume.object().revision).max().unwrap_or_default();

    let copies = list_copies(turn, &format!("since {revision}"), &copy.node, false).ok_or(Halt::Waiting)??;
    match copies.into_iter().find(|current| current.id == copy.id) {
        Some(current) => Ok(current),
        None => refuse(format!("node {} no longer has copy {}", copy.node, copy.id)),
    }
}

fn check_unused(view: &View, users: &CopyUsers, copy: &StoredCopy) -> TaskResult<()> {
    let StoredCopy { id, handle, .. } = copy;
    match users.state_of(copy) {
        CopyState::InUse => return refuse(format!("PV {handle} uses copy {id}; delete its PVC or the PV instead")),
        CopyState::Snapshot => return refuse(format!("copy {id} is a snapshot; delete its VolumeSnapshot")),
        _ => (),
    }

    if operations(view, None).any(|operation| operation.adopts(id) && !operation.status.phase.has_ended()) {
        return refuse(format!("a PVC is adopting copy {id}"));
    }

    if let Some(claim) = users.volumes.get(handle).and_then(|volume| persistent_volumes::claim_of_volume(volume))
        && has_promotion(view, &claim)
    {
        return refuse(format!("a standby of PV {handle} is being promoted; try again when that has ended"));
    }

    // The hold of an interrupted restore does not count, because the next attempt may need the room.
    let marks = users.volumes.get(handle).map(VolumeMarks::of).unwrap_or_default();
    if marks.operation.is_some() || marks.move_id.is_some() || marks.is_promoting || marks.unverified_since.is_some() {
        return refuse(format!("PV {handle} is being moved or checked; try again when that has ended"));
    }
    Ok(())
}
