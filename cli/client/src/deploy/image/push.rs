//! Pushes images to a namespace, and reads and sends only the layers that the namespace does not have.
//!
//! A push begins with an inventory of the receiving node. An engine then exports the other layers into the staging
//! directory, by the first route that works:
//!
//! 1. A build in Docker's containerd store writes them there directly (`builders`).
//! 2. The engine pushes them to a port of this process (`loopback_registry`).
//! 3. The engine saves the complete image to a pipe.
//!
//! The layers travel in pieces (`pieces`). On the second route they do so while the engine is still compressing them.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use copepod_api::pushed_images::{self, PIECE_BYTES, PushReceiver, PushedBlob};
use copepod_oci::{BlobStore, Digest, ImageError, Reference, StoredImage};
use futures::{StreamExt, channel::mpsc, future};
use tokio_util::sync::CancellationToken;

use super::{
    engine::{EngineLookup, ImageEngine},
    pieces::PieceSender,
    progress::{PushProgress, PushStage},
    staging::{ImageStaging, size_in},
    upload::{CommittedImage, ImageCopies, ImageUpload, interrupted},
};
use crate::{
    connection::Client,
    error::{CliResult, ErrorContext, FailureCause},
    output::with_progress,
};

/// How often an image is sent while its pieces disappear. A concurrent push removes the pieces that it has joined.
const ATTEMPTS_MAX: u32 = 3;

/// The pushes of one command.
pub struct ImagePush<'a> {
    client: &'a Client,
    namespace: &'a str,
    pub staging: ImageStaging,
    /// The commit that `image push` runs at, which is empty outside Git. The release of a build has its own.
    pub git_commit: Option<String>,
    /// What the receiving node had at the last request.
    receiver: PushReceiver,
    sender: PieceSender,
}

impl<'a> ImagePush<'a> {
    /// Fails if the user may not push an image of this name. `architecture` is by default that of the receiving node.
    pub async fn begin(
        client: &'a Client,
        namespace: &'a str,
        name: &str,
        architecture: Option<&str>,
    ) -> CliResult<ImagePush<'a>> {
        let receiver = ask_receiver(&ImageUpload::of(client, namespace, name)?).await?;
        let architecture = architecture.or(receiver.architecture.as_deref()).unwrap_or(std::env::consts::ARCH);
        let staging = ImageStaging::create(architecture)?;

        let mut push =
            ImagePush { client, namespace, staging, git_commit: None, receiver, sender: PieceSender::default() };
        push.note_pieces();
        Ok(push)
    }

    pub fn progress(&self) -> PushProgress {
        self.sender.progress.clone()
    }

    /// Makes the next export skip the layers that the node has.
    pub fn skip_known_layers(&mut self) -> CliResult {
        self.staging.skip(self.receiver.inventory.as_ref().map_or(&[], |inventory| &inventory.layers))
    }

    /// Asks again which layers can be skipped. A build may take long, and earlier images may have brought more layers.
    pub async fn refresh(&mut self, name: &Reference) -> CliResult {
        self.receiver = ask_receiver(&self.upload(&name.to_string())?).await?;
        self.note_pieces();
        self.skip_known_layers()
    }

    /// Brings an engine's image into the staging directory, and may begin to send it under `name`.
    pub async fn export(&mut self, engine: ImageEngine, image: &str, name: &Reference) -> CliResult<EngineLookup> {
        let name = name.to_string();
        let read = async {
            match self.push_from(engine, image, &name).await? {
                Some(exported) => Ok(Ok(exported)),
                None => engine.save_into(&self.staging, image).await,
            }
        };

        match self.progress().show(&name, read).await? {
            Ok(exported) => Ok(Ok(self.staging.with_layers_of_cluster(&exported).context(name)?)),
            Err(reason) => Ok(Err(reason)),
        }
    }

    async fn push_from(&self, engine: ImageEngine, image: &str, name: &str) -> CliResult<Option<StoredImage>> {
        let (queue, pieces) = mpsc::unbounded();
        let progress = self.progress();
        let forward = move |piece| {
            progress.add_waiting(PIECE_BYTES as u64);
            let _ = queue.unbounded_send(piece);
        };

        // The pieces that still wait when the export ends are left to `send`, which knows whether they are needed.
        let exported = CancellationToken::new();
        let export = async {
            let _guard = exported.drop_guard_ref();
            engine.push_into(&self.staging, image, forward).await
        };
        let upload = self.upload(name)?;
        let send = self.sender.send_pieces(&upload, pieces.take_until(exported.cancelled()));

        Ok(future::try_join(export, send).await?.0)
    }

    /// Sends what the node is missing, and waits for the second copy. `target` is `name`, or its pinned reference.
    pub async fn send(&mut self, store: &BlobStore, image: &StoredImage, name: &Reference, target: &str) -> CliResult {
        let store = store.clone().for_architecture(&self.staging.store.platform.architecture);
        let blobs = blobs_of(&store, image).context(name)?;
        let upload = self.upload(target)?;
        let progress = self.progress();

        let work = async {
            let mut attempt = 1;
            let committed = loop {
                match self.send_and_commit(&upload, target, image, &blobs).await {
                    Err(error) if error.cause == Some(FailureCause::UploadLost) && attempt < ATTEMPTS_MAX => {
                        attempt += 1
                    }
                    outcome => break outcome?,
                }
            };

            progress.enter(PushStage::Copying);
            CliResult::Ok(upload.keepers(image, &committed).await)
        };
        let ImageCopies { nodes, has_timed_out } = progress.show(&name.to_string(), work).await?;
        progress.reset();

        if has_timed_out {
            eprintln!(
                "warning: only one node has the image so far; `copepod get pushedimages` shows the number of copies"
            );
        }

        let sent: Vec<_> = blobs.keys().zip(&self.receiver.offsets).filter(|(_, offset)| offset.is_some()).collect();
        let n_sent = image.layers.iter().filter(|layer| sent.iter().any(|(blob, _)| blob.0 == layer.blob)).count();
        println!(
            "{name}@{} pushed to {}: {n_sent} of {} layers sent ({:.1} MB), stored on {}",
            image.manifest,
            self.namespace,
            image.layers.len(),
            self.sender.take_bytes_sent() as f64 / 1e6,
            if nodes.is_empty() { self.receiver.node.clone() } else { nodes.join(", ") }
        );
        Ok(())
    }

    async fn send_and_commit(
        &mut self,
        upload: &ImageUpload<'_>,
        target: &str,
        image: &StoredImage,
        blobs: &ImageBlobs,
    ) -> CliResult<CommittedImage> {
        let listed: Vec<PushedBlob> =
            blobs.keys().map(|(digest, size)| PushedBlob { digest: digest.to_string(), size: *size }).collect();
        self.receiver = upload.begin_with_inventory(&listed).await?;
        self.note_pieces();

        let mut missing: Vec<(PushedBlob, &Path)> = Vec::new();
        for ((blob, path), offset) in listed.into_iter().zip(blobs.values()).zip(&self.receiver.offsets) {
            if offset.is_some() {
                let path = path.as_deref().ok_or_else(|| interrupted("the node no longer has a layer that it had"))?;
                missing.push((blob, path));
            }
        }

        let progress = self.progress();
        progress.enter(PushStage::Sending);
        let pieced = self.sender.send_blobs(upload, &missing).await?;

        progress.enter(PushStage::Verifying);
        upload.commit(target, &image.manifest.to_string(), &pieced, self.git_commit.as_deref()).await
    }

    fn note_pieces(&mut self) {
        self.sender.set_pieces_on_node(self.receiver.inventory.as_ref().map_or(&[], |inventory| &inventory.pieces));
    }

    fn upload(&self, name: &str) -> CliResult<ImageUpload<'a>> {
        ImageUpload::of(self.client, self.namespace, name)
    }
}

/// Moves a tag to the image that was pushed as this pin.
pub async fn move_tag(client: &Client, namespace: &str, pin: &str) -> CliResult {
    let Some((image, manifest)) = pushed_images::unpinned(pin) else { return Ok(()) };
    ImageUpload::of(client, namespace, image)?.commit(image, manifest, &[], None).await.map(drop)
}

async fn ask_receiver(upload: &ImageUpload<'_>) -> CliResult<PushReceiver> {
    let doing = || "waiting for a server, and a node that can store the image".to_owned();
    with_progress(doing, upload.begin_with_inventory(&[])).await
}

/// The manifest, the configuration and the layers of an image, each with its file unless the export has skipped it.
type ImageBlobs = BTreeMap<(Digest, u64), Option<PathBuf>>;

fn blobs_of(store: &BlobStore, image: &StoredImage) -> Result<ImageBlobs, ImageError> {
    store.image_for_this_machine(&image.manifest, "it")?;

    let mut blobs = ImageBlobs::new();
    let layers = image.layers.iter().map(|layer| (&layer.blob, layer.size));
    for (digest, declared_size) in [(&image.manifest, 0), (&image.id, 0)].into_iter().chain(layers) {
        match size_in(store, digest) {
            0 if declared_size > 0 => blobs.insert((digest.clone(), declared_size), None),
            size => blobs.insert((digest.clone(), size), Some(store.blob_path(digest))),
        };
    }
    Ok(blobs)
}
