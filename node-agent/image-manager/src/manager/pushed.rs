//! Images that were pushed to the cluster: fetches those that this node keeps or that its pods name, and removes the rest.
//!
//! Blobs come from other nodes, through the leader: no agent dials another.

mod needed;
mod previews;
mod pulled;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_api::{
    Backoff, Key,
    pod::obstacles::PullFailureKind,
    pushed_images::{self, CHUNK_BYTES, CONTENT, PUSHED_IMAGES, PushedImage},
};
use copepod_assignments::{AssignedObjectKey, NodeView, NodeViewReader};
use copepod_base::{lock, task};
use copepod_cluster_client::{ApiClient, ApiError};
use copepod_host::is_static;
use copepod_images::{
    BlobPurpose, Digest, ImageAccessPolicy, ImageError, ImageRetention, PullProgress, PushLimits, PushedBlobs,
    SizedBlob, Store, pull_failure_kind,
};
use copepod_interfaces::{ContainerImageConfig, PullError, PullProgressCallback};
use http::Method;
use k8s_openapi::api::core::v1::Pod;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind, Request, Resource};

/// How long blobs stay that nothing needs: a push that broke off goes on, and a deletion can be undone.
const GRACE: Duration = Duration::from_secs(3600);

/// How long they stay on a disk that is short of space.
const SHORT_GRACE: Duration = Duration::from_secs(600);

/// How often such blobs are looked for.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// After an image could not be fetched.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How often a chunk is asked for while servers are busy or change their leader.
const ATTEMPTS_MAX: u32 = 5;

/// A chunk takes this long at less than a megabit per second.
const CHUNK_MAX: Duration = Duration::from_secs(60);

type FetchLock = tokio::sync::Mutex<()>;

pub struct NodePushedImages {
    store_dir: PathBuf,
    pub(crate) retention: ImageRetention,
    pub(crate) rights: ImageAccessPolicy,
    node: String,
    /// A CRI runtime has an image store of its own, and no call that adds to it.
    can_run: bool,
    /// Opened when it is first needed.
    blobs: OnceLock<Arc<PushedBlobs>>,
    /// A lock for each namespace and manifest that is being fetched.
    fetches: Mutex<BTreeMap<(String, Digest), Weak<FetchLock>>>,
    view: NodeViewReader,
    api: ApiClient,
}

impl NodePushedImages {
    pub fn new(
        node: &str,
        store_dir: PathBuf,
        retention: ImageRetention,
        registries: &copepod_images::Registries,
        can_run: bool,
        view: NodeViewReader,
        api: ApiClient,
    ) -> NodePushedImages {
        NodePushedImages {
            store_dir,
            retention,
            rights: ImageAccessPolicy::new(registries),
            node: node.to_owned(),
            can_run,
            blobs: OnceLock::new(),
            fetches: Mutex::default(),
            view,
            api,
        }
    }

    /// Works on the files outside of the async runtime's threads.
    pub async fn with_blobs<T: Send + 'static>(
        &self,
        work: impl FnOnce(&PushedBlobs) -> Result<T, ImageError> + Send + 'static,
    ) -> Result<T, ImageError> {
        let blobs = match self.blobs.get() {
            Some(blobs) => blobs.clone(),
            None => {
                let opened =
                    PushedBlobs::new(Store::open(&self.store_dir)?, &self.node, PushLimits::default(), self.retention);
                self.blobs.get_or_init(|| opened.into()).clone()
            }
        };
        let done = task::blocking("pushed image", move || work(&blobs)).await;
        done.unwrap_or_else(|error| Err(ImageError::Busy(format!("a pushed image task failed: {error}"))))
    }

    /// The manifests of the images of a namespace that this node keeps or runs.
    pub fn manifests_in(&self, namespace: &str) -> Vec<Digest> {
        let view = self.view.current();
        let own = view.all::<PushedImage>().filter(|(place, _)| &*place.namespace == namespace);
        own.filter_map(|(_, image)| image.spec.manifest.parse().ok()).collect()
    }

    /// The pushed image that a pod means by a name. A static pod is the machine's, and nothing in the API changes what it runs.
    pub(crate) fn meant_by(&self, pod: &Pod, reference: &str) -> Option<(Key, Arc<PushedImage>)> {
        let key = pushed_images::key_of(pod.metadata.namespace.as_deref()?, reference)?;
        let image = self.view.current().get::<PushedImage>(key.namespace(), key.name())?;
        (image.is_meant_by(reference) && !is_static(pod)).then_some((key, image))
    }

    /// Makes a pushed image ready for a container.
    pub(crate) async fn ensure(
        &self,
        key: &Key,
        image: &PushedImage,
        tell: PullProgressCallback<'_>,
    ) -> Result<ContainerImageConfig, PullError> {
        let failed = |kind, why: &dyn std::fmt::Display| {
            PullError::new(
                kind,
                format!("failed to get {}, which was pushed to namespace {}: {why}", image.spec.image, key.namespace()),
            )
        };
        if !self.can_run {
            return Err(failed(
                PullFailureKind::Other,
                &"this node's CRI runtime supports only images from registries",
            ));
        }
        let (begun, bytes) = (Instant::now(), Some(image.spec.size));
        let unpacked = async {
            let transfer = Transfer {
                images: self,
                key,
                manifest: image.spec.manifest.parse()?,
                purpose: BlobPurpose::Run,
                source: None,
            };
            let was_here = transfer.is_here().await?;
            if !was_here {
                tell(PullProgress::Pulling { bytes });
                tokio::select! {
                    fetched = transfer.fetch() => fetched?,
                    never = transfer.report_received(tell) => match never {},
                }
            }
            let unpacked =
                transfer.on_disk(|blobs, namespace, manifest| blobs.unpack(namespace, manifest, "it")).await?;
            tell(if was_here { PullProgress::Present } else { PullProgress::Pulled { bytes, took: begun.elapsed() } });
            Ok::<_, ImageError>(copepod_images::container_config(unpacked, &image.spec.image.parse()?))
        };
        unpacked.await.map_err(|error| failed(pull_failure_kind(&error), &error))
    }

    /// Fetches every image that the node was told of before a pod asks for it, and says so for those that it keeps. Runs for
    /// as long as the agent does.
    pub async fn keep(&self) {
        let mut retry = RETRY.first;
        let images = |view: &NodeView| -> Vec<(Key, Arc<PushedImage>)> {
            let key = |place: &AssignedObjectKey| Key::new(PUSHED_IMAGES, &*place.namespace, &*place.name);
            view.all().map(|(place, image)| (key(place), image)).collect()
        };
        let mut previews = previews::KnownPreviews::default();
        loop {
            self.remove_deleted_previews(&mut previews).await;
            let told = images(&self.view.current());
            let mut has_failed = false;
            for (key, image) in &told {
                let Ok(manifest) = image.spec.manifest.parse::<Digest>() else { continue };
                let transfer = Transfer { images: self, key, manifest, purpose: BlobPurpose::Keep, source: None };
                if let Err(error) = Box::pin(transfer.keep(image)).await {
                    tracing::warn!(image = image.spec.image, namespace = key.namespace(), %error, "failed to fetch a pushed image; retrying");
                    has_failed = true;
                }
            }
            self.sweep(GRACE).await;
            let pause = if has_failed { retry } else { SWEEP_INTERVAL };
            retry = if has_failed { RETRY.after(retry) } else { RETRY.first };
            let has_changed = |view: &NodeView| images(view) != told || previews.is_outdated(view);
            let _ = tokio::time::timeout(pause, self.view.until(has_changed)).await;

            for (key, image) in told.iter().filter(|(_, image)| image.is_pulled()) {
                self.drop_pulled(key.namespace(), image).await;
            }
        }
    }

    /// Removes the blobs of deleted images and of broken pushes earlier than usual, because the disk is short of space.
    pub async fn remove_abandoned(&self) {
        // A long push does not touch its first blobs again before its end.
        if self.blobs.get().is_some_and(|blobs| !blobs.was_written_within(SHORT_GRACE)) {
            self.sweep(SHORT_GRACE).await;
        }
    }

    async fn sweep(&self, grace: Duration) {
        if !PushedBlobs::exist_in(&self.store_dir) {
            return;
        }

        let mut needed = Vec::new();
        for (place, image) in self.view.current().all::<PushedImage>() {
            if let Ok(manifest) = image.spec.manifest.parse::<Digest>() {
                needed.push((place.namespace.to_string(), manifest));
            }
        }
        if let Err(error) = self.with_blobs(move |blobs| blobs.sweep(&needed, Instant::now(), grace)).await {
            tracing::warn!(%error, "failed to remove unused blobs of pushed images");
        }
    }

    fn lock_of(&self, namespace: &str, manifest: &Digest) -> Arc<FetchLock> {
        let mut fetches = lock(&self.fetches);
        fetches.retain(|_, lock| lock.strong_count() > 0);
        let known = fetches.entry((namespace.to_owned(), manifest.clone())).or_default();
        let lock = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&lock);
        lock
    }
}

/// An image on its way to this node.
struct Transfer<'a> {
    images: &'a NodePushedImages,
    key: &'a Key,
    manifest: Digest,
    purpose: BlobPurpose,
    /// The node that has offered a pulled image.
    source: Option<&'a str>,
}

impl Transfer<'_> {
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&PushedBlobs, &str, &Digest) -> Result<T, ImageError> + Send + 'static,
    ) -> Result<T, ImageError> {
        let (namespace, manifest) = (self.key.namespace().to_owned(), self.manifest.clone());
        self.images.with_blobs(move |blobs| work(blobs, &namespace, &manifest)).await
    }

    async fn is_here(&self) -> Result<bool, ImageError> {
        self.on_disk(|blobs, namespace, manifest| Ok(blobs.is_sealed(namespace, manifest))).await
    }

    async fn report_received(&self, tell: PullProgressCallback<'_>) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(PullProgress::INTERVAL).await;
            let progress = self.on_disk(|blobs, namespace, manifest| {
                let all = blobs.blobs_of(namespace, manifest)?;
                let received = all.iter().map(|blob| Ok(blobs.offset(namespace, blob)?.unwrap_or(blob.1)));
                let bytes = received.sum::<Result<u64, ImageError>>()?;
                Ok(PullProgress::Received { bytes, total: all.iter().map(|blob| blob.1).sum() })
            });
            // Until the manifest is here, nothing is known.
            if let Ok(progress) = progress.await {
                tell(progress);
            }
        }
    }

    async fn keep(&self, image: &PushedImage) -> Result<(), ImageError> {
        if image.is_pulled() {
            return self.keep_pulled(image).await;
        }

        let keeper = image.keeper(&self.images.node);
        if keeper.is_none() && !self.images.can_run {
            return Ok(());
        }
        self.fetch().await?;
        if keeper.is_some_and(|keeper| keeper.manifest != image.spec.manifest) {
            self.request(Method::PATCH, "").await?;
        }
        let name = image.spec.image.clone();
        self.on_disk(move |blobs, namespace, manifest| blobs.note_name(namespace, manifest, &name)).await
    }

    async fn fetch(&self) -> Result<(), ImageError> {
        let lock = self.images.lock_of(self.key.namespace(), &self.manifest);
        let _alone = lock.lock().await;
        if self.is_here().await? {
            return Ok(());
        }
        // Asked for even if it is here: only a node that has sealed the image gives it out, and that proves that the
        // namespace owns all that it names.
        let mut document = Vec::new();
        while document.len() % CHUNK_BYTES == 0 && document.len() <= 4 * CHUNK_BYTES {
            let chunk = self.chunk(&self.manifest, document.len() as u64).await?;
            if chunk.is_empty() {
                break;
            }
            document.extend_from_slice(&chunk);
        }
        let purpose = self.purpose;
        let named = self.on_disk(move |blobs, namespace, manifest| {
            blobs.write_for(purpose, namespace, &(manifest.clone(), document.len() as u64), 0, &document)?;
            blobs.blobs_of(namespace, manifest)
        });
        for blob in named.await? {
            self.fetch_blob(blob).await?;
        }
        self.on_disk(|blobs, namespace, manifest| blobs.seal(namespace, manifest)).await.map(drop)
    }

    async fn fetch_blob(&self, blob: SizedBlob) -> Result<(), ImageError> {
        let own = blob.clone();
        let first = self.on_disk(move |blobs, namespace, _| {
            blobs.adopt(namespace, &own)?;
            blobs.offset(namespace, &own)
        });
        let purpose = self.purpose;
        let mut next = first.await?;
        while let Some(offset) = next {
            let (chunk, own) = (self.chunk(&blob.0, offset).await?, blob.clone());
            if chunk.is_empty() && offset < blob.1 {
                return Err(ImageError::Malformed(format!(
                    "{} is truncated after {offset} of {} bytes",
                    blob.0, blob.1
                )));
            }
            next = self
                .on_disk(move |blobs, namespace, _| blobs.write_for(purpose, namespace, &own, offset, &chunk))
                .await?;
        }
        Ok(())
    }

    async fn chunk(&self, digest: &Digest, offset: u64) -> Result<Bytes, ImageError> {
        let source = self.source.map(|node| format!("&node={node}")).unwrap_or_default();
        self.request(Method::GET, &format!("&digest={digest}&offset={offset}{source}")).await
    }

    async fn request(&self, method: Method, query: &str) -> Result<Bytes, ImageError> {
        let (namespace, name, manifest) = (self.key.namespace(), self.key.name(), &self.manifest);
        let kind = GroupVersionKind::gvk(&PUSHED_IMAGES.group, "v1", "PushedImage");
        let resource = ApiResource::from_gvk_with_plural(&kind, &PUSHED_IMAGES.plural);
        let images = Request::new(DynamicObject::url_path(&resource, Some(namespace)));
        let mut attempt = 1;
        loop {
            let request =
                images.get_subresource(&format!("{CONTENT}?manifest={manifest}{query}"), name).map(|mut request| {
                    *request.method_mut() = method.clone();
                    request
                });
            match self.images.api.send(request, CHUNK_MAX).await {
                Err(ApiError::Unanswered(_) | ApiError::Refused { code: 429 | 503 | 504, .. })
                    if attempt < ATTEMPTS_MAX =>
                {
                    attempt += 1;
                    tokio::time::sleep(RETRY.first).await;
                }
                answer => return answer.map_err(|error| ImageError::Registry(error.to_string())),
            }
        }
    }
}
