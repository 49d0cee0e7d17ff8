//! Takes volumes away from a node that is down, or has lost them, and gives up the writes that only it has.
//!
//! A plan says what each group of volumes would go on with: its standby, or a scheduled backup if that is newer. Once a
//! person has agreed, one transaction points the PVs to the new node, and `volume_moves/promoting.rs` does the rest. The
//! former copy has an earlier generation from then on, and stays on its node until somebody deletes it.

mod backups;
mod plan;

use std::{sync::Arc, time::Duration};

use copepod_api::{
    Key, Plan, Status, StatusResult, Timestamp,
    json::set_field,
    persistent_volumes::{LEFTOVERS_ANNOTATION, RETURNS_TO_ANNOTATION},
    resource::PERSISTENT_VOLUME_CLAIMS,
    standby::{PlannedPromotion, PromotionSource, STANDBY_LEVEL},
    time::rfc3339,
    volume_copies::VolumeRecord,
};
use copepod_base::task;
use copepod_controllers::{ControllerEvent, record_repeated_event};
use copepod_forecast::VolumeGroup;
use copepod_store::View;
pub use plan::plan_promotions;
use serde_json::json;
use tokio::time::Instant;

use super::{inventory::conflict, treatment::switch_patch};
use crate::volume_moves::{VolumeMoves, finish_promotion, hold_for_promotion, leftovers_with, mover, patch_volume};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// For a survey or a move that is still waiting for the dead node.
const RESERVATION_MAX: Duration = Duration::from_secs(30);

/// Returns what has happened. `tell` gets the steps.
pub async fn promote(
    moves: &Arc<VolumeMoves>,
    planned: &PlannedPromotion,
    tell: &(dyn Fn(String) + Sync),
) -> StatusResult<String> {
    let source = planned.source.as_ref().ok_or_else(|| Status::bad_request("the plan names no copy"))?;
    let began = Instant::now();
    let _reserved = loop {
        match moves.reserve(&planned.volumes) {
            Some(reserved) => break reserved,
            None if began.elapsed() > RESERVATION_MAX => {
                return Err(conflict("the volume is being moved or checked; try again when that has ended".to_owned()));
            }
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    let group = group_of(&moves.store().linearizable_view().await?, planned)?;
    let records = group.volumes.values().filter_map(|volume| VolumeRecord::of(volume));
    let mut generation = records.map(|record| record.next_generation(Timestamp::now())).max().unwrap_or(1);
    let taken = match source.backup.clone() {
        Some(backup) => {
            tell(format!("restoring backup {} on {}", backup.1, source.node));
            let (moves, node) = (moves.clone(), source.node.clone());
            let restored = task::blocking("volume promotion", move || {
                backups::restore(&moves, &group, &backup, &node, generation)
            });
            restored.await.map_err(Status::internal)?.map_err(|error| Status::unavailable(error.to_string()))?;
            source.taken
        }
        None => {
            let standbys = moves.standbys(&group, &source.node).await?;
            generation = generation.max(standbys.next_generation());
            let taken = standbys.taken(&group).filter(|taken| *taken >= source.taken);
            taken
                .ok_or_else(|| conflict(format!("{} no longer has that standby; run the command again", source.node)))?
        }
    };
    switch(moves, planned, source, generation).await?;
    let outcome = format!("is now on {}, without the writes since {}", source.node, rfc3339(taken));
    tracing::warn!(namespace = planned.namespace, claims = ?planned.claims, from = planned.from, "a volume {outcome}");
    for volume in &planned.volumes {
        finish_promotion(moves, volume, tell).await.map_err(|status| {
            Status::unavailable(format!("{}; the leader keeps trying to finish on {}", status.message(), source.node))
        })?;
    }
    record_events(moves, planned, &outcome).await;
    Ok(outcome)
}

/// Fails unless the group is still the one that was planned for.
fn group_of(view: &View, planned: &PlannedPromotion) -> StatusResult<VolumeGroup> {
    view.level().require(STANDBY_LEVEL, "promoting a volume").map_err(conflict)?;
    let group = VolumeGroup::of(view, &planned.namespace, &planned.claims).map_err(conflict)?;
    if group.node != planned.from || !group.volumes.values().map(|it| it.key().name()).eq(&planned.volumes) {
        return Err(conflict("the volumes of the pods have changed meanwhile; run the command again".to_owned()));
    }
    group.busy_with(view).map_or(Ok(group), |why| Err(conflict(why)))
}

async fn switch(
    moves: &VolumeMoves,
    planned: &PlannedPromotion,
    source: &PromotionSource,
    generation: u64,
) -> StatusResult<()> {
    let began = Instant::now();
    loop {
        let group = group_of(&moves.store().view(), planned)?;
        let requests = group.volumes.values().map(|volume| {
            let mut patch = switch_patch(&source.node, generation);
            hold_for_promotion(&mut patch, &source.node);
            // The former node does not become a leftover, whose copy would expire. A cordon must not keep the pods down.
            let leftovers = leftovers_with(volume.object(), &source.node, None);
            set_field(&mut patch, ["metadata", "annotations", LEFTOVERS_ANNOTATION], json!(leftovers));
            set_field(&mut patch, ["metadata", "annotations", RETURNS_TO_ANNOTATION], json!(source.node));
            patch_volume(volume.object(), patch)
        });
        let requests = requests.collect();
        match moves.store().submit(requests).await {
            Err(status) if status.code() == 409 && began.elapsed() < RESERVATION_MAX => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            submitted => return submitted.map(drop),
        }
    }
}

/// Tells the owners of the claims, who see only their namespace.
async fn record_events(moves: &VolumeMoves, planned: &PlannedPromotion, outcome: &str) {
    let (view, mut plan) = (moves.store().view(), Plan::nothing());
    let key = |claim: &String| Key::new(PERSISTENT_VOLUME_CLAIMS, planned.namespace.as_str(), claim.as_str());
    for claim in planned.claims.iter().filter_map(|claim| view.object(&key(claim))) {
        let event = ControllerEvent { kind: "Warning", reason: "Promoted", message: format!("the volume {outcome}") };
        record_repeated_event(&mut plan, &view, &mover(), claim, event, Timestamp::now());
    }
    if !plan.requests.is_empty() {
        drop(moves.store().submit(plan.requests).await);
    }
}
