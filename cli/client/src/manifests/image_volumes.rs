//! Asks the cluster which volumes and health checks the images of a Compose project declare.

use std::{collections::BTreeSet, time::Duration};

use copepod_api::{compose::lifecycle::ImageMetadata, json::text_at, percent_encoding::encode, pushed_images};
use copepod_compose::MetadataByImage;
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use super::image_digests::ImageDigests;
use crate::client::Client;

const LOOKUPS_AT_ONCE: usize = 8;

/// For all images together. A registry that is down must not keep a project from being applied.
const LOOKUPS_MAX: Duration = Duration::from_secs(30);

/// Images are left out if the server is of a version that cannot say.
pub async fn look_up(
    client: &Client,
    namespace: &str,
    images: BTreeSet<String>,
    digests: &ImageDigests,
    live: &[Value],
) -> MetadataByImage {
    let deadline = Instant::now() + LOOKUPS_MAX;
    let lookups = stream::iter(images).map(|image| async move {
        let reference = digests.pinned(&image).or_else(|| pushed_pin(&image, live)).unwrap_or_else(|| image.clone());
        let answer = timeout_at(deadline, metadata_of(client, namespace, &reference)).await;
        let answer = answer.unwrap_or_else(|_| Err(format!("no response within {} s", LOOKUPS_MAX.as_secs())));
        Some((image, answer.transpose()?))
    });
    lookups.buffer_unordered(LOOKUPS_AT_ONCE).filter_map(std::future::ready).collect().await
}

/// Returns the pin of the push that the release will run, if it exists. After a rollback, that is not the newest push.
fn pushed_pin(image: &str, live: &[Value]) -> Option<String> {
    let find = |image: &str| {
        let key = pushed_images::key_of("", image)?;
        live.iter().find(|it| text_at(it, "kind") == "PushedImage" && text_at(it, "metadata.name") == key.name())
    };
    pushed_images::pinned(image, text_at(find(image)?, "spec.manifest")).filter(|pin| find(pin).is_some())
}

async fn metadata_of(client: &Client, namespace: &str, image: &str) -> Result<Option<ImageMetadata>, String> {
    let path = format!("/copepod/v1/image-volumes?namespace={}&image={}", encode(namespace), encode(image));
    match client.get(&path).await.map_err(|error| error.message)? {
        Ok(answer) => ImageMetadata::deserialize(answer).map(Some).map_err(|error| error.to_string()),
        // Version 0.2.0 has no such path, which only administrators are told. Whoever may not create Deployments will
        // hear that next.
        Err(refusal) if ["NotFound", "Forbidden"].contains(&refusal.reason()) => Ok(None),
        Err(refusal) => Err(refusal.message().to_owned()),
    }
}
