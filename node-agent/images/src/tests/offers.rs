//! Offers of pulled images: who gets one, and what the receiver verifies.

use std::time::{Duration, Instant};

use copepod_api::pulled_images::ImageOffer;
use serde_json::json;

use super::ImageFixture;
use crate::{
    Digest, ImageAccessPolicy, ImageRetention, Platform, PushLimits, PushedBlobs, Reference, RegistryAuthConfig,
    StoredImage, offered_manifest,
};

fn logins(secret: &str) -> [RegistryAuthConfig; 1] {
    [RegistryAuthConfig {
        registry: "r.test".into(),
        username: "u".into(),
        password: secret.into(),
        secret: secret.into(),
    }]
}

fn index_of(manifest: &Digest) -> String {
    let entries =
        [(&Digest::of(b"other"), "s390x"), (manifest, &*Platform::here().architecture)].map(|(digest, arch)| {
            json!({
                "mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": digest, "size": 1,
                "platform": {"os": "linux", "architecture": arch},
            })
        });
    json!({"schemaVersion": 2, "manifests": entries}).to_string()
}

#[test]
#[ignore = "needs root"]
fn a_private_image_is_offered_and_unpacked_only_for_its_secret_and_survives_collection() {
    let node = ImageFixture::new();
    let rights = ImageAccessPolicy::default();
    let blobs = PushedBlobs::new(node.store.clone(), "n1", PushLimits::default(), ImageRetention::default());

    let image = node.image("source:1", &["file app 1"]);
    let digest = node.store.pull_lock(index_of(&image.manifest).as_bytes()).unwrap().0;
    let image = StoredImage { index: Some(digest.clone()), ..image };
    let name: Reference = format!("r.test/app@{digest}").parse().unwrap();
    node.store.record_pulled(&name, &image, logins("own").first(), &rights).unwrap();

    assert!(blobs.offer("other", &name, &logins("foreign"), &rights).is_err());
    assert!(blobs.read("other", &digest, &image.manifest, 0, 1).is_err());
    let offer = blobs.offer("shop", &name, &logins("own"), &rights).unwrap();

    assert!(blobs.link_image("other", "shop", &image.manifest).is_err(), "only a pushed image is promoted");

    node.store.remove(&name).unwrap();
    node.store.collect_garbage().unwrap();
    for hours in [0, 2] {
        let now = Instant::now() + Duration::from_secs(hours * 3600);
        blobs.sweep(&[("shop".into(), digest.clone())], now, Duration::from_secs(3600)).unwrap();
    }
    assert_eq!(blobs.read("shop", &digest, &image.manifest, 0, 1).unwrap(), b"{");
    assert!(blobs.offer("shop", &name, &logins("foreign"), &rights).is_err());
    assert!(blobs.unpack_offered("shop", &name, &offer, &[], &rights).is_err());

    blobs.unpack_offered("shop", &name, &offer, &logins("own"), &rights).unwrap();
    let (found, access) = node.store.find_with_access(&name).unwrap().unwrap();
    assert_eq!(found, image);
    assert!(!rights.allow(&name, access.as_ref(), &[]));

    blobs.remove_offered("shop", &digest, std::slice::from_ref(&image.manifest)).unwrap();
    assert!(blobs.kept_offer("shop", &digest).is_none() && blobs.is_sealed("shop", &image.manifest));
}

#[test]
fn an_index_with_another_digest_is_refused() {
    let manifest = Digest::of(b"manifest");
    let index = index_of(&manifest);
    let offer = ImageOffer { index: Some(index.clone()), ..ImageOffer::default() };

    assert_eq!(offered_manifest(&Digest::of(index.as_bytes()), &offer).unwrap(), manifest);
    assert!(offered_manifest(&Digest::of(b"pinned"), &offer).is_err());
}
