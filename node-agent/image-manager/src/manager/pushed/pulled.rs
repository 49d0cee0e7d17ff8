//! Copies a pulled image from another node. That node first makes an offer; the blobs then travel like pushed ones.

use std::time::{Duration, Instant};

use copepod_api::{
    pulled_images::{self, ImageOffer},
    pushed_images::PushedImage,
};
use copepod_images::{BlobPurpose, ImageError, PullProgress, Reference, entitling_login, offered_manifest};
use copepod_interfaces::{ContainerImageConfig, PullProgressCallback, RegistryAuthConfig};
use http::Method;

use super::{CHUNK_MAX, NodePushedImages, Transfer};

/// How long the cluster may take to find a node with the image, before the registry is tried.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);

impl NodePushedImages {
    /// Returns `None` if no node has the image, or these logins may not use it.
    pub(crate) async fn copy_pulled(
        &self,
        namespace: &str,
        reference: &str,
        logins: &[RegistryAuthConfig],
        tell: PullProgressCallback<'_>,
    ) -> Option<ContainerImageConfig> {
        let key = pulled_images::key_of(namespace, reference).filter(|_| self.can_run)?;
        let image: Reference = reference.parse().ok()?;
        let transfer = Transfer {
            images: self,
            key: &key,
            manifest: image.digest()?.clone(),
            purpose: BlobPurpose::Run,
            source: None,
        };

        let copied = transfer.run_pulled(image, logins, tell).await;
        copied.inspect_err(|error| tracing::debug!(reference, %error, "no other node has provided an image")).ok()
    }

    /// Removes the copy of a pulled image if this node no longer keeps it. Otherwise garbage collection could not free its
    /// space until the next sweep.
    pub(super) async fn drop_pulled(&self, namespace: &str, image: &PushedImage) {
        let kept = self.manifests_in(namespace);
        let Some(digest) = image.spec.manifest.parse().ok().filter(|digest| !kept.contains(digest)) else { return };

        let namespace = namespace.to_owned();
        let removed = self.with_blobs(move |blobs| {
            // A transfer that is under way may count on these blobs.
            if blobs.was_written_within(CHUNK_MAX) {
                return Ok(());
            }
            blobs.remove_offered(&namespace, &digest, &kept)
        });
        if let Err(error) = removed.await {
            tracing::warn!(image = image.spec.image, %error, "failed to remove the copy of an image");
        }
    }
}

impl Transfer<'_> {
    /// Fetches this node's copy of a pulled image, and reports it.
    pub(super) async fn keep_pulled(&self, image: &PushedImage) -> Result<(), ImageError> {
        let Some(keeper) = image.keeper(&self.images.node) else { return Ok(()) };

        if self.kept_offer().await?.is_none() {
            self.accept(&self.ask_for_offer().await?, &|_| ()).await?;
        }
        if keeper.manifest != image.spec.manifest {
            self.request(Method::PATCH, "").await?;
        }
        Ok(())
    }

    async fn run_pulled(
        &self,
        image: Reference,
        logins: &[RegistryAuthConfig],
        tell: PullProgressCallback<'_>,
    ) -> Result<ContainerImageConfig, ImageError> {
        let begun = Instant::now();
        let kept = self.kept_offer().await?.filter(|offer| entitling_login(offer, logins).is_ok());
        let was_here = kept.is_some();

        let offer = match kept {
            Some(offer) => offer,
            None => {
                let offer = self.ask_for_offer().await?;
                entitling_login(&offer, logins)?;
                tell(PullProgress::Pulling { bytes: None });
                self.accept(&offer, tell).await?;
                offer
            }
        };

        let logins = logins.to_vec();
        let rights = self.images.rights.clone();
        let unpacked = self.on_disk(move |blobs, namespace, _| {
            let unpacked = blobs.unpack_offered(namespace, &image, &offer, &logins, &rights)?;
            Ok(copepod_images::container_config(unpacked, &image))
        });
        let config = unpacked.await?;

        tell(if was_here {
            PullProgress::Present
        } else {
            PullProgress::Pulled { bytes: None, took: begun.elapsed() }
        });
        Ok(config)
    }

    async fn kept_offer(&self) -> Result<Option<ImageOffer>, ImageError> {
        self.on_disk(|blobs, namespace, digest| Ok(blobs.kept_offer(namespace, digest))).await
    }

    async fn ask_for_offer(&self) -> Result<ImageOffer, ImageError> {
        let answer = tokio::time::timeout(OFFER_TIMEOUT, self.request(Method::GET, "&offer=true")).await;
        let answer = answer.map_err(|_| ImageError::Busy("no node has offered the image in time".into()))??;
        serde_json::from_slice(&answer).map_err(|error| ImageError::Malformed(format!("invalid offer: {error}")))
    }

    async fn accept(&self, offer: &ImageOffer, tell: PullProgressCallback<'_>) -> Result<(), ImageError> {
        let manifest = offered_manifest(&self.manifest, offer)?;
        let blobs = Transfer { manifest, source: Some(&offer.node), ..*self };
        tokio::select! {
            fetched = blobs.fetch() => fetched?,
            never = blobs.report_received(tell) => match never {},
        }

        let offer = offer.clone();
        self.on_disk(move |blobs, namespace, digest| blobs.keep_offer(namespace, digest, &offer)).await
    }
}
