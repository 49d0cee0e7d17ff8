//! Damage to unpacked layers.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
};

use super::{ImageFixture, tree};
use crate::{LayerDamage, LayerVerifier};

const LAYER: &str = "dir etc | file etc/motd first | file etc/motd hello | link bin usr/bin | hard copy etc/motd \
                     | gone etc/old | opaque var | file was/a/directory x | file was y | node null 1:3";

#[test]
#[ignore = "needs root"]
fn each_kind_of_damage_is_found_and_repaired() {
    type Damage = fn(&Path);
    let damages: [(&str, Damage); 8] = [
        ("/etc/motd", |diff| fs::write(diff.join("etc/motd"), "").unwrap()),
        ("/etc/motd", |diff| fs::write(diff.join("etc/motd"), "jello").unwrap()),
        ("/was", |diff| fs::set_permissions(diff.join("was"), fs::Permissions::from_mode(0o600)).unwrap()),
        ("/copy", |diff| fs::remove_file(diff.join("copy")).unwrap()),
        ("/etc/.wh.old", |diff| fs::remove_file(diff.join("etc/old")).unwrap()),
        ("/bin", |diff| fs::remove_file(diff.join("bin")).and_then(|()| symlink("x", diff.join("bin"))).unwrap()),
        ("/null", |diff| fs::remove_file(diff.join("null")).unwrap()),
        ("/", |diff| fs::remove_dir_all(diff).unwrap()),
    ];
    let fixture = ImageFixture::new();
    let image = fixture.image("app:1", &["file etc/old 1 | file var/old 2", LAYER]);
    let layer = &image.layers[1].diff_id;
    let whole = fixture.seen(&image, "first");
    fixture.containers.release("first").unwrap();
    let verify = || LayerVerifier::new(fixture.store.clone()).verify(&image.manifest).unwrap();
    for (file, damage) in damages {
        assert_eq!(verify(), [], "before {file}");
        damage(&fixture.store.layer_dir(layer).join("diff"));
        assert_eq!(verify(), [LayerDamage::Repaired { layer: layer.to_string(), file: file.into() }]);
        assert_eq!(fixture.seen(&image, "next"), whole, "after {file}");
        fixture.containers.release("next").unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn a_running_container_keeps_its_files_through_a_repair() {
    let fixture = ImageFixture::new();
    let image = fixture.image("app:1", &["file damaged 1 | file intact 2"]);
    let root = fixture.containers.rootfs(&image.manifest, "running", None).unwrap();
    fs::write(fixture.store.layer_dir(&image.layers[0].diff_id).join("diff/damaged"), "").unwrap();
    let mut verifier = LayerVerifier::new(fixture.store.clone());
    assert_eq!(verifier.verify(&image.manifest).unwrap().len(), 1);
    verifier.remove_replaced().unwrap();
    fixture.store.collect_garbage().unwrap();
    assert_eq!(fs::read_to_string(root.join("intact")).unwrap(), "2", "{}", tree(&root));
}

#[test]
#[ignore = "needs root"]
fn a_damaged_archive_is_named_and_leaves_the_layer_alone() {
    let fixture = ImageFixture::new();
    let image = fixture.image("app:1", &["file a content"]);
    let whole = fixture.seen(&image, "first");
    let path = fixture.store.blob_path(&image.layers[0].blob);
    let mut archive = fs::read(&path).unwrap();
    archive[512] ^= 1;
    fs::write(&path, archive).unwrap();
    let found = LayerVerifier::new(fixture.store.clone()).verify(&image.manifest).unwrap();
    assert_eq!(found, [LayerDamage::Archive { path }]);
    assert_eq!(fixture.seen(&image, "next"), whole);
}
