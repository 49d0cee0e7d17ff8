//! Keeps each local PV on the newest copy of its volume, and lists, adopts, promotes and deletes the other copies.
//!
//! The leader asks nodes what they have (`inventory`), judges each volume (`copepod_api::volume_copies`), and acts on
//! that (`treatment`, `survey`). It remembers nothing that it could not ask for again.

mod adoption;
mod inventory;
mod promotion;
mod survey;
mod treatment;

use std::sync::Arc;

pub use adoption::{AdoptionOptions, adopt_for_admin};
use copepod_api::{
    Request, StatusResult,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes::MOVE_ANNOTATION,
    standby::{PROMOTING_ANNOTATION, STANDBY_NODE_ANNOTATION},
    volume_copies::{CopyOrder, CopyQuery, CopyReport, CopyState, UNVERIFIED_ANNOTATION, VolumeRecord},
};
use copepod_forecast::VolumeGroup;
pub use promotion::{plan_promotions, promote};
use serde_json::json;

use self::inventory::{CopyInventory, CopyUsers, conflict};
use crate::volume_moves::{GroupStandbys, VolumeMoves, mover};

/// Runs on the leader until dropped.
pub async fn run(moves: Arc<VolumeMoves>) {
    tokio::join!(survey::run(&moves), adoption::run(&moves));
}

/// Asks all nodes afresh.
pub async fn report(moves: &VolumeMoves, query: &CopyQuery) -> StatusResult<CopyReport> {
    let view = moves.store().linearizable_view().await?;
    let inventory = CopyInventory::of_all(moves, &view, query).await;
    Ok(inventory.report(&moves.store().view(), &query.without))
}

/// Lets the standbys of earlier generations expire whose writes exist elsewhere. A round keeps those that it finds for
/// good, so this comes before it.
pub(crate) async fn drop_covered_standbys(moves: &VolumeMoves, group: &VolumeGroup, target: &GroupStandbys) {
    for (volume, copy) in group.volumes.values().zip(&target.copies) {
        let Some(copy) = copy else { continue };
        let generation = VolumeRecord::of(volume).map_or(0, |record| record.generation);
        let Some(standby) = copy.marker.standby.as_ref().filter(|it| it.generation < generation) else { continue };
        let mut inventory = CopyInventory::default();
        let view = moves.store().view();
        inventory.ask(moves, &view, [standby.source.clone()].into(), false).await;
        if treatment::is_covered(copy, inventory.by_volume().of(&copy.handle)) {
            let order = CopyOrder::DropStandby { handle: copy.handle.clone(), taken: Some(standby.taken) };
            if let Err(error) = moves.order::<()>(&target.node, order).await {
                tracing::debug!(node = target.node, %error, "failed to set an outdated standby aside");
            }
        }
    }
}

/// Deletes a copy that nothing uses, for good.
pub async fn delete(moves: &VolumeMoves, id: &str) -> StatusResult<()> {
    let view = moves.store().linearizable_view().await?;
    let copy = CopyInventory::of_all(moves, &view, &CopyQuery::default()).await.find(id)?.clone();
    let busy = || conflict(format!("PV {} is being moved or checked; try again when that has ended", copy.handle));
    let _reserved = moves.reserve(std::slice::from_ref(&copy.handle)).ok_or_else(busy)?;
    let view = moves.store().linearizable_view().await?;
    match CopyUsers::of(&view).state_of(&copy) {
        CopyState::InUse => {
            return Err(conflict(format!("PV {} uses copy {id}; delete its PVC or the PV instead", copy.handle)));
        }
        CopyState::Snapshot => return Err(conflict(format!("copy {id} is a snapshot; delete its VolumeSnapshot"))),
        _ => (),
    }
    let is_undecided = |name: &&str| {
        view.get::<PersistentVolume>("", &copy.handle).is_some_and(|it| it.meta().annotations.contains_key(name))
    };
    if [MOVE_ANNOTATION, UNVERIFIED_ANNOTATION, PROMOTING_ANNOTATION].iter().any(is_undecided) {
        return Err(busy());
    }
    moves.order::<()>(&copy.node, CopyOrder::Delete { id: id.to_owned() }).await?;
    // So that the status says at once that there is no standby, and another is placed.
    let volume = view.get::<PersistentVolume>("", &copy.handle).filter(|_| copy.marker.standby.is_some());
    if volume.is_some_and(|volume| volume.meta().annotations.get(STANDBY_NODE_ANNOTATION) == Some(&copy.node)) {
        let patch = json!({"metadata": {"annotations": {STANDBY_NODE_ANNOTATION: null}}});
        moves.store().submit(vec![Request::merge::<PersistentVolume>(&mover(), "", &copy.handle, patch)]).await?;
    }
    Ok(())
}
