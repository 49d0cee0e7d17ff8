//! What a restored state must not take for granted: where its volumes are, and that its moves and its upgrade go on.

use copepod_api::{
    ClusterLevel, EncodedObject, Key, Object, Op, Precondition, Timestamp, Txn,
    json::set_field,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes::{HELD_ANNOTATION, LEFTOVERS_ANNOTATION, MOVE_ANNOTATION, MOVING_TO_ANNOTATION},
    resource::CONFIG_MAPS,
    standby::PROMOTING_ANNOTATION,
    volume_copies::{UNVERIFIED_ANNOTATION, VolumeRecord},
};
use copepod_store::View;
use copepod_upgrades::{UpgradePhase, UpgradeState};
use serde_json::{Value, json};

const NOT_VERIFIED: &str = "the cluster's state was restored, and the nodes have not reported their copies yet";

/// Holds the pods of every local volume until the leader has found its newest copy.
pub(crate) fn hold_volumes(view: &View, now: Timestamp) -> Vec<Op> {
    let hold = |volume: copepod_api::TypedObject<PersistentVolume>| {
        let since = VolumeRecord::of(&volume)?.next_generation(now);
        let mut value = volume.object().value().clone();
        set_field(&mut value, ["metadata", "annotations", UNVERIFIED_ANNOTATION], json!(since.to_string()));
        set_field(&mut value, ["metadata", "annotations", HELD_ANNOTATION], json!(NOT_VERIFIED));
        // What was a leftover then may be the newest copy now.
        let of_moves = [MOVE_ANNOTATION, MOVING_TO_ANNOTATION, LEFTOVERS_ANNOTATION, PROMOTING_ANNOTATION];
        value.pointer_mut("/metadata/annotations")?.as_object_mut()?.retain(|name, _| !of_moves.contains(&&**name));
        Some(put(volume.object(), &value))
    };
    view.list::<PersistentVolume>(None).filter_map(hold).collect()
}

/// The upgrade may have been rolled back since.
pub(crate) fn end_upgrade(view: &View) -> Option<Op> {
    let (object, mut state) = stored_upgrade(view)?;
    let why = "the cluster's state was restored from a backup that was taken meanwhile".to_owned();
    state.rollout = Some(state.running()?.ended(UpgradePhase::Failed, why));
    let mut value = object.value().clone();
    set_field(&mut value, ["data", UpgradeState::KEY], json!(json!(state).to_string()));
    Some(put(object, &value))
}

pub(crate) fn stored_upgrade(view: &View) -> Option<(&Object, UpgradeState)> {
    let object = view.object(&Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP))?;
    Some((object, serde_json::from_str(object.value()["data"][UpgradeState::KEY].as_str()?).ok()?))
}

/// Applies changes to objects that were just read from this view, so that none can be refused.
pub(crate) fn amended(view: View, ops: Vec<Op>) -> View {
    if ops.is_empty() {
        return view;
    }
    view.apply(&Txn { ops }, view.at()).map_or(view.clone(), |(amended, _)| amended)
}

pub(crate) fn delete(object: &Object) -> Op {
    Op::Delete { key: object.key.clone(), expect: Precondition::Present }
}

pub(crate) fn put(object: &Object, value: &Value) -> Op {
    Op::Put { key: object.key.clone(), body: EncodedObject::encode(value), expect: Precondition::Present }
}
