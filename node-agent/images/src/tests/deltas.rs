//! Layers that a namespace gets without sending them: from a delta, or from a registry.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_api::{
    k8s_openapi::ByteString,
    pushed_images::{LayerRebuild, PiecedBlob, PushedBlob, VerifiedLayer},
};
use copepod_interfaces::PulledLayerConsumer;
use copepod_oci::{compress_piece, delta, manifest::plain_manifest};

use super::{
    ImageFixture, archive, no_logins,
    scripted::{ScriptedImage, ScriptedRegistry},
};
use crate::{Digest, ImageError, ImageRetention, Puller, PushLimits, PushedBlobs};

fn blob_of(content: &[u8]) -> PushedBlob {
    PushedBlob { digest: Digest::of(content).to_string(), size: content.len() as u64 }
}

fn request(layer: &[u8], source: Option<(&VerifiedLayer, &[u8])>) -> LayerRebuild {
    let mut encoded = Vec::new();
    delta::encode(layer, source.map(|(_, list)| list).as_slice(), &mut encoded).unwrap();

    let inline = Some(ByteString(compress_piece(&encoded).unwrap()));
    LayerRebuild {
        archive: blob_of(layer),
        sources: source.iter().map(|(source, _)| Some(source.blob.digest.clone())).collect(),
        delta: PiecedBlob { blob: blob_of(&encoded), pieces: Vec::new(), inline },
    }
}

#[test]
fn a_delta_needs_the_right_digest_and_sources_of_its_own_namespace() {
    let node = ImageFixture::new();
    let limits = PushLimits { unpacked_bytes: 1 << 20, ..PushLimits::default() };
    let blobs = PushedBlobs::new(node.store.clone(), "n1", limits, ImageRetention::default());
    let layers = |namespace: &str| blobs.inventory(namespace).unwrap().layers;

    let old = blobs.rebuild("a", &request(&archive("file key secret | file app 1"), None)).unwrap();
    let digest: Digest = old.blob.digest.parse().unwrap();
    let list = blobs.block_list("a", &digest).unwrap();
    let good = request(&archive("file key secret | file app 2"), Some((&old, &list)));

    assert!(matches!(blobs.block_list("b", &digest), Err(ImageError::Missing(_))));
    assert!(matches!(blobs.rebuild("b", &good), Err(ImageError::Missing(_))));
    assert_eq!(layers("b"), []);

    let other = LayerRebuild { archive: blob_of(&archive("file key secret | file app 3")), ..good.clone() };
    assert!(blobs.rebuild("a", &other).unwrap_err().to_string().contains("wrong result"));
    let large = LayerRebuild { archive: PushedBlob { size: 2 << 20, ..good.archive.clone() }, ..good.clone() };
    assert!(matches!(blobs.rebuild("a", &large), Err(ImageError::NoRoom(_))));
    assert_eq!(layers("a"), [old]);

    let new = blobs.rebuild("a", &good).unwrap();
    assert_eq!(new.diff_id, good.archive.digest);
    assert_eq!(blobs.rebuild("a", &good).unwrap(), new, "a repeated request");
    assert!(layers("a").contains(&new));

    let hour = Duration::from_secs(3600);
    blobs.sweep(&[], Instant::now() + hour, hour).unwrap();
    assert_eq!(layers("a"), [], "no image uses them");
}

#[test]
fn a_seal_restarts_the_grace_period_of_a_reused_layer() {
    let node = ImageFixture::new();
    let blobs = PushedBlobs::new(node.store.clone(), "n1", PushLimits::default(), ImageRetention::default());
    let layer = blobs.rebuild("a", &request(&archive("file app 1"), None)).unwrap();
    let send = |content: &[u8]| {
        let blob = (Digest::of(content), content.len() as u64);
        blobs.write("a", &blob, 0, content).unwrap();
        blob
    };

    let before_push = Instant::now();
    let config = send(serde_json::json!({"rootfs": {"diff_ids": [layer.diff_id]}}).to_string().as_bytes());
    let (manifest, _) = send(&plain_manifest(&config, &[(layer.blob.digest.parse().unwrap(), layer.blob.size)]));
    blobs.seal("a", &manifest).unwrap();

    let hour = Duration::from_secs(3600);
    blobs.sweep(&[], before_push + hour, hour).unwrap();
    assert!(blobs.is_sealed("a", &manifest));
}

struct RecordingConsumer {
    selects: bool,
    accepted: Mutex<Vec<VerifiedLayer>>,
}

impl PulledLayerConsumer for RecordingConsumer {
    fn select(&self, layers: Vec<VerifiedLayer>) -> Vec<VerifiedLayer> {
        if self.selects { layers } else { Vec::new() }
    }

    fn accept(&self, layer: VerifiedLayer) {
        self.accepted.lock().unwrap().push(layer);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_selected_layers_are_pulled_and_their_image_gets_no_name() {
    let node = ImageFixture::new();
    let blobs = PushedBlobs::new(node.store.clone(), "n1", PushLimits::default(), ImageRetention::default());
    let base = archive("file os 1");
    let content = ScriptedImage::image(&base).behind_index();
    let registry = ScriptedRegistry::start(move |request| content.answer(request)).await;
    let puller = Puller::new(node.store.clone(), &[], &node.registries(), no_logins()).unwrap();

    let pull = async |selects| {
        let consumer = Arc::new(RecordingConsumer { selects, accepted: Mutex::default() });
        puller.pull_layers("a", &format!("{}/app:1", registry.address), &[], consumer.clone()).await.unwrap();
        consumer.accepted.lock().unwrap().clone()
    };
    assert_eq!(pull(false).await, []);
    assert_eq!(registry.asked().len(), 3, "the index, the manifest and the configuration");

    let pulled = pull(true).await;
    assert_eq!(pulled[0].diff_id, Digest::of(&base).to_string());
    blobs.keep_layer("a", &pulled[0]).unwrap();
    assert_eq!(node.store.list().unwrap(), []);

    node.store.collect_garbage().unwrap();
    assert_eq!(blobs.inventory("a").unwrap().layers, pulled);
    assert_eq!(blobs.inventory("b").unwrap().layers, []);
}
