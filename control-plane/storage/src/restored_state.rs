//! What a restored state must not take for granted: where its volumes are, and that its operations and its upgrade continue.

use copepod_api::{
    ClusterLevel, EncodedObject, Key, Object, Op, Precondition, Timestamp, Txn,
    json::set_field,
    k8s_openapi::api::core::v1::PersistentVolume,
    reboots::RollingReboot,
    resource::{CONFIG_MAPS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
    volume_copies::VolumeRecord,
    volume_operations::VOLUME_OPERATIONS,
    volume_state::{ClaimEdit, ClaimMarks, RestoreHold, VolumeEdit, VolumeMarks},
};
use copepod_store::{TxnError, View};
use copepod_upgrades::{UpgradePhase, UpgradeState};
use serde_json::{Value, json};

/// Deletes all volume operations. They may have ended long ago, and repeating one would replace newer data.
/// Also stops a reboot.
pub(crate) fn forget_operations(view: View) -> Result<View, TxnError> {
    let mut ops = Vec::from_iter(view.objects(&VOLUME_OPERATIONS, None).map(|operation| delete(operation)));
    for volume in view.objects(&PERSISTENT_VOLUMES, None) {
        if VolumeMarks::of(volume).operation.is_some() {
            let mut value = volume.value().clone();
            VolumeEdit::new().operation(None).apply(&mut value);
            ops.push(put(volume, &value));
        }
    }

    // The mark of an adoption would start it again. If the copy never arrived, the pods must not start without it.
    for claim in view.objects(&PERSISTENT_VOLUME_CLAIMS, None) {
        let marks = ClaimMarks::of(claim);
        if marks.adopts.is_some() {
            let mut value = claim.value().clone();
            ClaimEdit::new().adopts(None).restore(marks.restore.or(Some(RestoreHold::IfLost))).apply(&mut value);
            ops.push(put(claim, &value));
        }
    }

    ops.extend(stop_reboot(&view));
    amended(view, ops)
}

/// Holds the pods of every local volume until the leader has found its newest copy.
pub(crate) fn hold_volumes(view: &View, now: Timestamp) -> Vec<Op> {
    let hold = |volume: copepod_api::TypedObject<PersistentVolume>| {
        let since = VolumeRecord::of(&volume)?.next_generation(now);
        let mut value = volume.object().value().clone();
        VolumeEdit::new().state_restored(since).apply(&mut value);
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

/// Stops a reboot that was active, because its remaining machines must not go down after a restore.
fn stop_reboot(view: &View) -> Option<Op> {
    let object = view.object(&Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP))?;
    let mut reboot = RollingReboot::stored_in(object).filter(RollingReboot::is_active)?;
    reboot.stop("the cluster's state was restored from a backup that was taken meanwhile");

    let mut value = object.value().clone();
    set_field(&mut value, ["data", RollingReboot::KEY], json!(json!(reboot).to_string()));
    Some(put(object, &value))
}

fn stored_upgrade(view: &View) -> Option<(&Object, UpgradeState)> {
    let object = view.object(&Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP))?;
    Some((object, serde_json::from_str(object.value()["data"][UpgradeState::KEY].as_str()?).ok()?))
}

/// Applies all changes or none. A restore must not continue without them, because they are its safeguards.
pub(crate) fn amended(view: View, ops: Vec<Op>) -> Result<View, TxnError> {
    if ops.is_empty() {
        return Ok(view);
    }
    view.apply(&Txn { ops }, view.at()).map(|(amended, _)| amended)
}

pub(crate) fn delete(object: &Object) -> Op {
    Op::Delete { key: object.key.clone(), expect: Precondition::Present }
}

pub(crate) fn put(object: &Object, value: &Value) -> Op {
    Op::Put { key: object.key.clone(), body: EncodedObject::encode(value), expect: Precondition::Present }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_change_is_an_error() {
        let key = Key::new(PERSISTENT_VOLUMES, "", "missing");
        let ops = vec![Op::Delete { key: key.clone(), expect: Precondition::Present }];

        assert_eq!(amended(View::default(), ops).err(), Some(TxnError::Absent(key)));
    }

    #[test]
    fn a_reboot_does_not_continue_in_a_restored_state() {
        let key = Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP);
        let running = RollingReboot::new(Default::default(), Vec::new(), Timestamp::UNIX_EPOCH);
        let value = json!({
            "metadata": {"namespace": key.namespace(), "name": key.name(), "uid": "1"},
            "data": {RollingReboot::KEY: json!(running).to_string()},
        });
        let ops = vec![Op::Put { key: key.clone(), body: EncodedObject::encode(&value), expect: Precondition::Absent }];

        let view = forget_operations(amended(View::default(), ops).unwrap()).unwrap();

        assert!(RollingReboot::stored_in(view.object(&key).unwrap()).unwrap().has_stopped());
    }

    #[test]
    fn an_adoption_does_not_continue_in_a_restored_state() {
        let claim = Key::new(PERSISTENT_VOLUME_CLAIMS, "shop", "data");
        let volume = Key::new(PERSISTENT_VOLUMES, "", "pv");
        let objects = [
            (Key::new(VOLUME_OPERATIONS, "shop", "adoption-1"), json!({})),
            (claim.clone(), ClaimEdit::new().adopts(Some("copy")).patch()),
            (volume.clone(), VolumeEdit::new().operation(Some("adoption-1")).patch()),
        ];
        let ops = objects.map(|(key, mut value)| {
            for (field, text) in [("namespace", key.namespace()), ("name", key.name()), ("uid", key.name())] {
                set_field(&mut value, ["metadata", field], json!(text));
            }
            Op::Put { key, body: EncodedObject::encode(&value), expect: Precondition::Absent }
        });

        let view = forget_operations(amended(View::default(), ops.into()).unwrap()).unwrap();

        let marks = ClaimMarks::of(view.object(&claim).unwrap());
        assert_eq!((marks.adopts, marks.restore), (None, Some(RestoreHold::IfLost)));
        assert_eq!(VolumeMarks::of(view.object(&volume).unwrap()).operation, None);
        assert_eq!(view.count(&VOLUME_OPERATIONS), 0);
    }
}
