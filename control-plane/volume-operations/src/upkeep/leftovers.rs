//! Cleans up after operations: releases their volumes, finishes their promotions, and retires the copies they have left.
//!
//! Only the marks of the PV count. So the same code takes over from an operation that has ended or was deleted, as by
//! a restore or a conversion of the state.

use std::time::Duration;

use copepod_api::{
    Timestamp, TypedObject,
    k8s_openapi::api::core::v1::PersistentVolume,
    volume_copies::{CopyOrder, CopyRole, CopySuccessor, StoredCopy, VolumeRecord},
    volume_state::{VolumeActivity, VolumeEdit, VolumeMarks},
};
use copepod_store::View;

use crate::{
    cluster::{bound_claim, check_free, is_reporting, node_key},
    inventory::list_copies,
    orders::{OrderFailure, VolumeOrder},
    promoting,
    requests::{mover, operations},
    turn::Turn,
};

/// How long to wait after a node has failed to write a marker.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub fn clean_up(turn: &mut Turn<'_>, name: &str) {
    let Some(volume) = turn.view.get::<PersistentVolume>("", name) else { return };
    if is_owned(turn.view, name) {
        return;
    }

    let marks = VolumeMarks::of(&volume);
    let release = VolumeEdit::new().operation(None).end_move();
    if release.changes(&volume) {
        turn.submit([release.request(&mover(), volume.object())]);
    } else if marks.is_promoting {
        promoting::finish(turn, &volume);
    } else if marks.held.is_none() && !is_in_adoption(turn.view, &volume) {
        // While a volume is held, a leftover may turn out to be its newest copy.
        retire_leftovers(turn, &volume);
    }
}

fn is_owned(view: &View, volume: &str) -> bool {
    operations(view, None).any(|operation| {
        operation.status.members.iter().any(|member| member.volume == volume && operation.owns(&member.claim))
    })
}

/// Returns whether an adoption may need one of the volume's copies. An interrupted restore needs none.
fn is_in_adoption(view: &View, volume: &PersistentVolume) -> bool {
    let Some(claim) = bound_claim(view, volume) else { return false };
    check_free(view, claim.key().namespace(), claim.key().name(), &[VolumeActivity::Restoring]).is_err()
}

fn retire_leftovers(turn: &mut Turn<'_>, volume: &TypedObject<PersistentVolume>) {
    let Some(record) = VolumeRecord::of(volume) else { return };
    let label = format!("retire {}", volume.object().revision);

    let mut remaining = Vec::new();
    for node in VolumeMarks::of(volume).leftovers() {
        let may_have_copy = node != record.node && turn.view.object(&node_key(node)).is_some();
        if may_have_copy && !retire(turn, &label, &record, node, is_replaced(volume, node)) {
            remaining.push(node);
        }
    }

    let edit = VolumeEdit::new().leftovers(remaining);
    if edit.changes(volume) {
        turn.submit([edit.request(&mover(), volume.object())]);
    }
}

/// Has `node` set its copy aside, once the PV's own node has confirmed the generation that supersedes it. Returns
/// whether that is done.
fn retire(turn: &mut Turn<'_>, label: &str, record: &VolumeRecord<'_>, node: &str, is_replaced: bool) -> bool {
    if !is_reporting(turn.view, record.node) || !is_reporting(turn.view, node) {
        return false;
    }

    let VolumeRecord { handle, generation, .. } = *record;
    let label = format!("{label} {node}");
    let stamp = VolumeOrder::copy(record.node, CopyOrder::Stamp { handle: handle.to_owned(), generation, claim: None });

    let mut outcome = turn.ask::<()>(&label, stamp.clone());
    if outcome == Some(Ok(()))
        && let Some(stamped) = turn.given(&label, &stamp).map(|given| given.id)
    {
        outcome = set_aside(turn, &format!("after {}", stamped.0), record, node, is_replaced);
    }

    // The volume may be lost by the next attempt, so each one begins with a new stamp.
    if let Some(Err(_)) = outcome {
        turn.repeat_after(&label, &stamp, RETRY_INTERVAL);
    }
    outcome == Some(Ok(()))
}

/// Returns whether the volume's present generation began with a move from `node`, or its files are those of another
/// volume. A generation is the time at which it began.
fn is_replaced(volume: &TypedObject<PersistentVolume>, node: &str) -> bool {
    let marks = VolumeMarks::of(volume);
    let began = i64::try_from(marks.generation).ok().and_then(|second| Timestamp::from_second(second).ok());
    marks.adopted_from.is_some()
        || began.is_some_and(|began| !VolumeEdit::new().moved_from(node, began).changes(volume))
}

/// Retires the copy on a node. One that pods have used may have writes of its own unless it `is_replaced`, so it is
/// superseded first, which keeps it from expiring.
fn set_aside(
    turn: &mut Turn<'_>,
    label: &str,
    record: &VolumeRecord<'_>,
    node: &str,
    is_replaced: bool,
) -> Option<Result<(), OrderFailure>> {
    if !is_replaced {
        let copies = match list_copies(turn, label, node, false)? {
            Ok(copies) => copies,
            Err(failure) => return Some(Err(failure)),
        };
        if copies.iter().any(|copy| copy.handle == record.handle && was_used(copy))
            && let Err(failure) = turn.ask::<()>(label, supersede(record, node, false))?
        {
            return Some(Err(failure));
        }
    }

    turn.ask(label, supersede(record, node, true))
}

fn was_used(copy: &StoredCopy) -> bool {
    copy.marker.role == CopyRole::Live && copy.marker.generation.is_some()
}

fn supersede(record: &VolumeRecord<'_>, node: &str, retire: bool) -> VolumeOrder {
    let successor = CopySuccessor { node: record.node.to_owned(), generation: record.generation };
    VolumeOrder::copy(node, CopyOrder::Supersede { handle: record.handle.to_owned(), successor, retire })
}
