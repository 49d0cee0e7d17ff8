//! Logs what the driver's transactions do to operations and PVs, because operations and Events expire.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Status,
    k8s_openapi::api::core::v1::PersistentVolume,
    resource::PERSISTENT_VOLUMES,
    volume_operations::{StoredOperation, VOLUME_OPERATIONS},
    volume_state::VolumeState,
};
use copepod_store::View;

pub(super) fn log_changes(keys: &BTreeSet<Key>, before: &View, after: &View) {
    for key in keys {
        if key.resource == VOLUME_OPERATIONS {
            log_operation(key, before, after);
        } else if key.resource == PERSISTENT_VOLUMES {
            log_volume(key.name(), before, after);
        }
    }
}

/// Warns of server errors. Other refusals, such as conflicts and exhausted budgets, are routine.
pub(super) fn log_refusal(keys: &BTreeSet<Key>, refusal: &Status) {
    let objects = Vec::from_iter(keys.iter().map(Key::name));
    if refusal.code() >= 500 {
        tracing::warn!(?objects, error = refusal.message(), "failed to store a change of volumes");
    } else {
        tracing::debug!(?objects, error = refusal.message(), "a change of volumes was refused");
    }
}

fn log_operation(key: &Key, before: &View, after: &View) {
    let [old, new] = [before, after].map(|view| StoredOperation::of(view.object(key)?));
    let Some(StoredOperation { spec, status, .. }) = new else { return };
    if old.is_some_and(|old| old.status.phase == status.phase) {
        return;
    }

    tracing::info!(
        namespace = key.namespace(),
        name = key.name(),
        claims = ?spec.claims,
        phase = ?status.phase,
        status = status.message,
        "a volume operation has {}",
        if status.phase.has_ended() { "ended" } else { "entered a phase" }
    );
}

fn log_volume(volume: &str, before: &View, after: &View) {
    let [Some(old), Some(new)] = [before, after].map(|view| view.get::<PersistentVolume>("", volume)) else { return };
    let Some((old, new)) = VolumeState::of(&old, None).zip(VolumeState::of(&new, None)) else { return };

    let generation = new.volume.generation;
    if old.node != new.node || old.volume.generation != generation {
        tracing::info!(volume, from = old.node, to = new.node, generation, "pointed a PV to another copy");
    }
    if old.volume.missing_on.is_none()
        && let Some(node) = new.volume.missing_on
    {
        tracing::warn!(volume, node, "the directory of a volume is missing");
    }
    if old.volume.held != new.volume.held {
        match new.volume.held {
            Some(why) => tracing::warn!(volume, why, "holding a volume"),
            None => tracing::info!(volume, "released the hold of a volume"),
        }
    }
}
