//! Releases the volumes of moves that have ended early, finishes promotions, and has nodes set aside the copies that are
//! not in use.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use copepod_api::{
    Key,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes::{HELD_ANNOTATION, LEFTOVERS_ANNOTATION, MOVE_ANNOTATION, MOVING_TO_ANNOTATION},
    resource::{NODES, PERSISTENT_VOLUMES},
    standby::PROMOTING_ANNOTATION,
    volume_copies::{CopyOrder, CopySuccessor, VolumeRecord},
};
use copepod_archive::{NodeGreeting, VolumeOperation};
use copepod_base::lock;
use futures::{StreamExt, stream::FuturesUnordered};
use serde_json::json;

use super::{OrderError, VolumeMoves, finish_promotion, leftovers, leftovers_with, patch_volume, returns};

/// After a write was refused. Pods may be waiting for it.
const RELEASE_RETRY: Duration = Duration::from_millis(500);

/// After a node could not be reached.
const RETIRE_RETRY: Duration = Duration::from_secs(5);

/// Runs on the leader until dropped.
pub async fn clean_up(moves: Arc<VolumeMoves>) {
    tokio::join!(tend_all(&moves), returns::run(&moves));
}

async fn tend_all(moves: &VolumeMoves) {
    let (store, mut under_way, mut tended) = (&moves.backups.store, FuturesUnordered::new(), BTreeSet::new());
    loop {
        let view = store.view();
        let mut events = store.watch(Some(PERSISTENT_VOLUMES), view.revision());
        for volume in view.objects(&PERSISTENT_VOLUMES, None) {
            let (name, annotations) = (volume.key.name(), &volume.meta.annotations);
            let is_marked = annotations.contains_key(MOVE_ANNOTATION) || annotations.contains_key(MOVING_TO_ANNOTATION);
            let is_due =
                is_marked || [LEFTOVERS_ANNOTATION, PROMOTING_ANNOTATION].iter().any(|it| annotations.contains_key(it));
            if is_due && !lock(&moves.busy).contains(name) && tended.insert((name.to_owned(), is_marked)) {
                under_way.push(tend(moves, name.to_owned(), is_marked));
            }
        }
        drop(view);
        tokio::select! {
            Some(done) = under_way.next(), if !under_way.is_empty() => drop(tended.take(&done)),
            _ = events.next() => (),
            () = moves.freed.notified() => (),
        }
    }
}

async fn tend(moves: &VolumeMoves, name: String, is_marked: bool) -> (String, bool) {
    let tended = copepod_base::task::contain_async("moved volume", &name, tend_now(moves, &name)).await;
    if let Err(why) = tended.unwrap_or_else(|_| Err("a panic".to_owned())) {
        tracing::debug!(volume = name, error = why, "failed to clean up after a move; it is tried again");
        tokio::time::sleep(if is_marked { RELEASE_RETRY } else { RETIRE_RETRY }).await;
    }
    (name, is_marked)
}

async fn tend_now(moves: &VolumeMoves, name: &str) -> Result<(), String> {
    let Some(_reserved) = moves.reserve(&[name.to_owned()]) else { return Ok(()) };
    let store = &moves.backups.store;
    let view = store.linearizable_view().await.map_err(|status| status.message().to_owned())?;
    let volume = view.get::<PersistentVolume>("", name).ok_or("the PV is gone")?;
    let record = VolumeRecord::of(&volume).ok_or("the PV is not a local one")?;
    if volume.meta().annotations.contains_key(PROMOTING_ANNOTATION) {
        return finish_promotion(moves, name, &|_| ()).await.map_err(|status| status.message().to_owned());
    }
    let (object, own) = (volume.object(), record.node);
    let annotations =
        if [MOVE_ANNOTATION, MOVING_TO_ANNOTATION].iter().any(|it| object.meta.annotations.contains_key(it)) {
            tracing::info!(volume = name, node = own, "a move has ended early; the volume stays on its node");
            json!({MOVE_ANNOTATION: null, MOVING_TO_ANNOTATION: null})
        } else if object.meta.annotations.contains_key(HELD_ANNOTATION) {
            return Err("it is not known which copy is the newest".to_owned());
        } else {
            let (nodes, mut outcome) = (Vec::from_iter(leftovers(object)), Err("no copy is left".to_owned()));
            for node in nodes {
                outcome = Ok(node);
                if node != own && view.object(&Key::new(NODES, "", node)).is_some() {
                    outcome = retire(moves, &record, node).await.map(|()| node);
                }
                if outcome.is_ok() {
                    break;
                }
            }
            let rest = leftovers_with(object, outcome?, None);
            json!({LEFTOVERS_ANNOTATION: rest})
        };
    let request = patch_volume(object, json!({"metadata": {"annotations": annotations}}));
    store.submit(vec![request]).await.map(drop).map_err(|status| status.message().to_owned())
}

/// Has `node` set its copy aside, once the PV's own node has recorded a generation that supersedes it.
pub(super) async fn retire(moves: &VolumeMoves, record: &VolumeRecord<'_>, node: &str) -> Result<(), String> {
    let VolumeRecord { node: own, handle, generation, .. } = *record;
    let stamped = moves.order(own, CopyOrder::Stamp { handle: handle.to_owned(), generation, claim: None }).await;
    or_ask(moves, stamped, (own, handle), VolumeOperation::Confirm).await?;
    let successor = CopySuccessor { node: own.to_owned(), generation };
    let retired = moves.order(node, CopyOrder::Supersede { handle: handle.to_owned(), successor, retire: true }).await;
    or_ask(moves, retired, (node, handle), VolumeOperation::Retire).await
}

/// Falls back on the operation that agents of version 0.2.0 have in place of an order.
async fn or_ask(
    moves: &VolumeMoves,
    outcome: Result<serde_json::Value, OrderError>,
    (node, handle): (&str, &str),
    operation: VolumeOperation,
) -> Result<(), String> {
    match outcome {
        Err(OrderError::Unsupported(_)) => {
            moves.ask::<NodeGreeting>(node, handle, operation).await.map(drop).map_err(|error| error.to_string())
        }
        outcome => outcome.map(drop).map_err(|error| error.to_string()),
    }
}
