//! Compares the stored form with the annotations of version 0.3.0, which are spelled out here.

use serde_json::{Value, json};

use super::*;

fn volume_with(annotations: Value) -> Value {
    json!({"metadata": {"annotations": annotations}, "spec": {
        "csi": {"driver": "local.copepod.io", "volumeHandle": "pv"},
        "nodeAffinity": persistent_volumes::affinity_to("n1"),
    }})
}

#[test]
fn a_volume_is_busy_during_an_operation_but_not_while_it_only_waits() {
    for (on_volume, on_claim, expected) in [
        (json!({"local.copepod.io/move": "1f"}), json!({}), Some(VolumeActivity::Moving)),
        (json!({"local.copepod.io/moving-to": "n2"}), json!({}), Some(VolumeActivity::Moving)),
        (json!({"local.copepod.io/promoting": "true"}), json!({}), Some(VolumeActivity::Promoting)),
        (json!({"local.copepod.io/operation": "op"}), json!({}), Some(VolumeActivity::Reserved)),
        (json!({}), json!({"local.copepod.io/adopt": "pvc-1"}), Some(VolumeActivity::Adopting)),
        (json!({}), json!({"copepod.io/awaits-restore": "until-done"}), Some(VolumeActivity::Restoring)),
        (json!({}), json!({"copepod.io/awaits-restore": "unknown"}), Some(VolumeActivity::Restoring)),
        (json!({}), json!({"copepod.io/awaits-restore": "if-lost"}), None),
        (json!({"local.copepod.io/held": "why", "local.copepod.io/leftovers": "n2"}), json!({}), None),
        (json!({}), json!({"local.copepod.io/operation": "forged", "local.copepod.io/move": "1f"}), None),
    ] {
        let volume: PersistentVolume = serde_json::from_value(volume_with(on_volume.clone())).unwrap();
        let claim = json!({"metadata": {"annotations": on_claim}});
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
        assert_eq!(VolumeState::of(&volume, Some(&claim)).unwrap().activity(), expected, "{on_volume} {on_claim}");
    }
}

#[test]
fn a_promotion_is_stored_in_the_released_form() {
    let mut volume = volume_with(json!({"local.copepod.io/standby-node": "n2", "local.copepod.io/leftovers": "n2,n3"}));
    let edit = VolumeEdit::new().switch_to("n2", 7).begin_promotion("n2");
    let edit = edit.leftovers_with(&VolumeMarks::of(&volume), "n2", Some("n1"));
    assert!(edit.changes(&serde_json::from_value(volume.clone()).unwrap()));

    edit.apply(&mut volume);
    let expected = json!({
        "local.copepod.io/created": "true",
        "local.copepod.io/generation": "7",
        "local.copepod.io/held": "its copy on n2 is being promoted; `copepod volume list` shows all copies",
        "local.copepod.io/leftovers": "n1,n3",
        "local.copepod.io/promoting": "true",
    });
    assert_eq!(volume["metadata"]["annotations"], expected);

    let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
    assert_eq!(VolumeState::of(&volume, None).unwrap().node, "n2");
    assert!(!edit.changes(&volume));
}

#[test]
fn a_restored_state_forgets_the_operation_and_holds_the_volume() {
    let mut volume = volume_with(json!({
        "local.copepod.io/operation": "op", "local.copepod.io/move": "1f", "local.copepod.io/moving-to": "n2",
        "local.copepod.io/promoting": "true", "local.copepod.io/leftovers": "n2",
    }));
    VolumeEdit::new().state_restored(9).apply(&mut volume);

    let annotations = volume["metadata"]["annotations"].as_object().unwrap();
    assert_eq!(Vec::from_iter(annotations.keys()), ["local.copepod.io/held", "local.copepod.io/unverified"]);
    assert_eq!(VolumeMarks::of(&volume).unverified_since, Some(9));
}
