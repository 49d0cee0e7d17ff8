//! Finds a node that can send a pulled image to another one.
//!
//! Knowing a digest is not enough. A node offers an image that it pulled with a Secret only to that Secret's namespace.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use copepod_api::{
    Key, Object, Status, StatusResult,
    json::{list_at, text_at},
    pulled_images::{self, ImageOffer},
    pushed_images::{ImageContentOperation, PushedImage},
    resource::{NODES, SECRETS},
};
use copepod_store::View;
use serde::{Deserialize, de::IgnoredAny};

use super::image_chunks::{PushedImageReader, SOURCES_MAX, ask};

/// The keys under which a Secret has registry logins.
pub(super) const LOGIN_KEYS: [&str; 2] = [".dockerconfigjson", ".dockercfg"];

/// How long a node may take to look into its store.
pub(super) const STORE_TIMEOUT: Duration = Duration::from_secs(4);

impl PushedImageReader<'_> {
    /// Returns the first offer for the asking node. That may be its own, if it keeps a copy.
    pub(super) async fn offer(&self) -> StatusResult<ImageOffer> {
        let namespace = self.key.namespace();
        let image = self.pulled_image()?;
        let secrets = pull_secret_uids(self.view, namespace);
        let operation = ImageContentOperation::Offer { image: image.spec.image.clone(), secrets };

        for node in self.sources(&image) {
            let answer = ask(self.tunnels, self.view, namespace, node, operation.clone(), Bytes::new(), STORE_TIMEOUT);
            if let Some(offer) = answer.await.ok().and_then(|answer| serde_json::from_slice(&answer).ok()) {
                return Ok(ImageOffer { node: node.key.name().to_owned(), ..offer });
            }
        }
        Err(Status::new(404, "NotFound", "no reachable node has the image"))
    }

    /// Returns a chunk of a blob from the node that has offered the image.
    pub(super) async fn read_offered(&self, node: String, digest: String, offset: u64) -> StatusResult<Bytes> {
        let read = ImageContentOperation::Read { manifest: self.pulled_image()?.spec.manifest, digest, offset };

        let mut reasons = Vec::new();
        let chunk = self.read_from(&[node], &read, &mut reasons).await;
        chunk.ok_or_else(|| Status::new(404, "NotFound", reasons.join("; ")))
    }

    fn pulled_image(&self) -> StatusResult<PushedImage> {
        let image = self.view.object(self.key).map(|stored| PushedImage::of(stored)).filter(PushedImage::is_pulled);
        image.ok_or_else(|| Status::not_found(&self.key.resource, self.key.name()))
    }

    /// Returns the nodes with the asker's architecture, beginning with those that most likely have the image.
    fn sources(&self, image: &PushedImage) -> Vec<&Object> {
        let Some(asker) = self.asker.and_then(|name| self.view.object(&Key::new(NODES, "", name))) else {
            return Vec::new();
        };

        let nodes = self.view.objects(&NODES, None).map(|node| &**node).filter(|node| pulled_images::shares(node));
        let mut nodes: Vec<&Object> = nodes.filter(|node| architecture(node) == architecture(asker)).collect();
        nodes.sort_by_cached_key(|node| {
            let mut names = list_at(node.value(), "status.images").iter().flat_map(|it| list_at(it, "names"));
            (node.key != asker.key, image.keeper(node.key.name()).is_none(), !names.any(|it| *it == image.spec.image))
        });
        nodes.truncate(SOURCES_MAX);
        nodes
    }
}

pub(super) fn architecture(node: &Object) -> &str {
    text_at(node.value(), "status.nodeInfo.architecture")
}

/// Returns the uids of a namespace's Secrets that have registry logins.
pub(super) fn pull_secret_uids(view: &View, namespace: &str) -> BTreeSet<String> {
    #[derive(Deserialize)]
    struct SecretKeys {
        data: std::collections::BTreeMap<String, IgnoredAny>,
    }

    let secrets = view.objects(&SECRETS, Some(namespace)).filter(|it| !copepod_api::releases::is_record(&it.key));
    secrets
        .filter(|secret| {
            secret.part().is_ok_and(|it: SecretKeys| LOGIN_KEYS.iter().any(|key| it.data.contains_key(*key)))
        })
        .map(|secret| secret.meta.uid.clone())
        .collect()
}
