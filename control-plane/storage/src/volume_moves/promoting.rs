//! The second half of a promotion, or of a move to the standby's node.
//!
//! One transaction has pointed the PVs to that node, with a new generation and a hold. From then on there is no way back,
//! and any leader finishes: it ends the pods on other nodes, has the node make its standby the volume, and lifts the hold.

use std::{sync::Arc, time::Duration};

use copepod_api::{
    DeleteOptions, Object, Request, Status, StatusResult,
    json::set_field,
    k8s_openapi::api::core::v1::{PersistentVolume, Pod},
    persistent_volumes::{self, HELD_ANNOTATION},
    standby::{PROMOTING_ANNOTATION, STANDBY_NODE_ANNOTATION},
    volume_copies::{CopyOrder, GENERATION_ANNOTATION, VolumeRecord},
};
use copepod_controllers::storage::claim_users;
use copepod_forecast::StandbyNodeState;
use copepod_store::View;
use serde_json::{Value, json};

use super::{VolumeMoves, delete_pod, mover, patch_volume};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Adds the hold to the patch that points a PV to `node`.
pub(crate) fn hold_for_promotion(patch: &mut Value, node: &str) {
    let why = format!("its copy on {node} is being promoted; `copepod volume list` shows all copies");
    for (name, value) in
        [(PROMOTING_ANNOTATION, json!("true")), (HELD_ANNOTATION, json!(why)), (STANDBY_NODE_ANNOTATION, Value::Null)]
    {
        set_field(patch, ["metadata", "annotations", name], value);
    }
}

/// The caller has reserved the PV. `tell` gets what this waits for.
pub(crate) async fn finish_promotion(
    moves: &VolumeMoves,
    name: &str,
    tell: &(dyn Fn(String) + Sync),
) -> StatusResult<()> {
    let store = moves.store();
    let mut told = String::new();
    loop {
        let view = store.linearizable_view().await?;
        let volume = view.get::<PersistentVolume>("", name);
        let Some(volume) = volume.filter(|it| it.meta().annotations.contains_key(PROMOTING_ANNOTATION)) else {
            return Ok(());
        };
        let record = VolumeRecord::of(&volume).ok_or_else(|| Status::internal("the PV is not a local one"))?;
        let (mut requests, running) = end_former_pods(&view, &volume, record.node);
        match running {
            Some(pod) if pod != told => {
                tell(format!("waiting for pod {pod} to stop"));
                told = pod;
            }
            None if requests.is_empty() => {
                let order = CopyOrder::Promote { handle: record.handle.to_owned(), generation: record.generation };
                let generation = moves.order::<u64>(record.node, order).await?;
                let annotations = json!({
                    PROMOTING_ANNOTATION: null, HELD_ANNOTATION: null, GENERATION_ANNOTATION: generation.to_string(),
                });
                requests.push(patch_volume(volume.object(), json!({"metadata": {"annotations": annotations}})));
            }
            _ => (),
        }
        if !requests.is_empty() {
            match store.submit(requests).await {
                Ok(_) => continue,
                Err(status) if [404, 409].contains(&status.code()) => (),
                Err(status) => return Err(status),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The deletions that are due, and a pod that still has to stop. A node that does not report cannot confirm that, and the
/// person who promotes has given it up. It kills the pod when it learns that it is gone.
fn end_former_pods(view: &View, volume: &PersistentVolume, node: &str) -> (Vec<Request>, Option<String>) {
    let Some(claim) = persistent_volumes::claim_of_volume(volume) else { return (Vec::new(), None) };
    let pods = claim_users::pods_of(view, claim.namespace(), claim.name());
    let is_reported = |pod: &&Arc<Object>| {
        let state = pod.node.as_deref().and_then(|node| StandbyNodeState::of(view, node));
        state.is_some_and(|state| state != StandbyNodeState::Silent)
    };
    let (reported, lost): (Vec<_>, Vec<_>) =
        pods.filter(|pod| pod.node.as_deref().is_some_and(|own| own != node)).partition(is_reported);
    let stopped = reported.iter().filter(|pod| !pod.meta.is_terminating()).map(|pod| delete_pod(pod));
    let removed = lost.iter().filter(|pod| pod.meta.deletion_grace_period_seconds() != Some(0)).map(|pod| {
        let options = DeleteOptions {
            uid: Some(pod.meta.uid.clone()),
            grace_period_seconds: Some(0),
            ..DeleteOptions::default()
        };
        Request::delete::<Pod>(&mover(), pod.key.namespace(), pod.key.name(), options)
    });
    (stopped.chain(removed).collect(), reported.first().map(|pod| pod.key.name().to_owned()))
}
