//! Volumes whose directory is missing.

use serde_json::{Value, json};

use super::*;

fn admit(volumes: &LocalVolumes, annotations: Value, has_run: bool) -> Result<(), String> {
    let node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
    let volume = json!({"metadata": {"annotations": annotations}, "spec": {
        "csi": {"driver": persistent_volumes::LOCAL_PROVISIONER, "volumeHandle": "v"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [node]}},
    }});
    volumes
        .admit(&PersistentVolumeClaim::default(), &serde_json::from_value(volume).unwrap(), has_run)
        .map_err(|failure| failure.what)
}

#[test]
fn a_volume_that_has_existed_is_not_created_again() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = LocalVolumes::new(dir.path(), DiskPolicy::default());
    for (annotations, has_run, is_lost) in [
        (json!({"local.copepod.io/created": "true", LIMITED_ANNOTATION: "true"}), false, true),
        (json!({"local.copepod.io/created": "false"}), true, false),
        (json!({}), true, true),
        (json!({}), false, false),
    ] {
        let refusal = admit(&volumes, annotations.clone(), has_run).err();
        assert_eq!(refusal.map(|why| why.contains("is lost")), is_lost.then_some(true), "{annotations} {has_run}");
    }
    assert_eq!(volumes.existing("v").unwrap_err().kind(), io::ErrorKind::NotFound);
}

#[test]
fn a_volume_whose_limit_is_deferred_is_created_like_a_limited_one() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = LocalVolumes::new(dir.path(), DiskPolicy::default());

    admit(&volumes, json!({LIMITED_ANNOTATION: "deferred"}), false).unwrap();
    assert!(volumes.existing("v").unwrap().is_dir());
}

#[test]
fn a_lost_volume_stays_lost_until_a_restore_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = LocalVolumes::new(dir.path(), DiskPolicy::default());
    let is_admitted = || admit(&volumes, json!({"local.copepod.io/created": "true"}), true).is_ok();
    let write = |root: &Path| fs::write(root.join("file"), "data");
    volumes
        .restore_into("v", &Default::default(), |root| write(root).and(Err::<(), _>(io::Error::other("cut off"))))
        .unwrap_err();
    assert!(!is_admitted());
    volumes.restore_into("v", &Default::default(), write).unwrap();
    assert!(is_admitted());
    assert_eq!(fs::read_to_string(volumes.existing("v").unwrap().join("file")).unwrap(), "data");
}
