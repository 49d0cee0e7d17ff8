//! Brings the pods of a failed or interrupted move back to their volumes' node, if a drain has cordoned it.
//!
//! The scheduler would leave them `Pending`. The move marks its PVs in the transaction that evicts the pods. The mark is
//! removed once the pods are placed, and the cordon applies again.

use std::time::Duration;

use copepod_api::{
    Object, Request, RequestAction,
    k8s_openapi::api::core::v1::{PersistentVolume, Pod},
    persistent_volumes,
    resource::PODS,
    volume_state::{VolumeEdit, VolumeMarks},
};
use copepod_controllers::storage::claim_users;
use copepod_forecast::{fits_but_for_cordon, local_place};
use serde_json::json;

use crate::{cluster::node_key, requests::mover, turn::Turn};

/// How long all pods must have been placed, because a controller may not have created a replacement yet.
const SETTLED_AFTER: Duration = Duration::from_secs(3);

pub fn bring_back(turn: &mut Turn<'_>, name: &str) {
    let Some(volume) = turn.view.get::<PersistentVolume>("", name) else { return };
    let marks = VolumeMarks::of(&volume);
    let (Some(node), None) = (marks.returns_to, marks.moving_to) else { return };

    if place_pods(turn, &volume, node) {
        turn.submit([VolumeEdit::new().returns_to(None).request(&mover(), volume.object())]);
    }
}

/// Binds one waiting pod to the node. Returns whether all pods are placed, or can be left to the scheduler.
fn place_pods(turn: &mut Turn<'_>, volume: &PersistentVolume, node: &str) -> bool {
    let view = turn.view;
    let Some(claim) = persistent_volumes::claim_of_volume(volume) else { return true };
    let is_cordoned = view.object(&node_key(node)).is_some_and(|node| node.value()["spec"]["unschedulable"] == true);
    if !is_cordoned || local_place(volume).is_none_or(|(own, _)| own != node) {
        return true;
    }

    turn.watch(PODS);
    let pods = Vec::from_iter(claim_users::pods_of(view, claim.namespace(), claim.name()));
    if pods.iter().all(|pod| pod.node.is_some() && !pod.meta.is_terminating()) {
        return turn.has_lasted("settled", SETTLED_AFTER);
    }

    let mut waiting = pods.iter().filter(|pod| pod.node.is_none() && !pod.meta.is_terminating());
    let fitting = waiting.find(|pod| pod.decoded::<Pod>().is_ok_and(|pod| fits_but_for_cordon(view, &pod, node)));
    turn.submit(fitting.map(|pod| bind(pod, node)));
    false
}

fn bind(pod: &Object, node: &str) -> Request {
    let namespace = pod.key.namespace();
    let name = pod.key.name();
    let object = json!({
        "apiVersion": "v1", "kind": "Binding", "metadata": {"namespace": namespace, "name": name, "uid": pod.meta.uid},
        "target": {"apiVersion": "v1", "kind": "Node", "name": node},
    });
    Request::of::<Pod>(&mover(), namespace, name, "binding", RequestAction::Create { object })
}
