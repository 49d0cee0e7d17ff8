//! Pins of the images that a release takes from a registry, or that were imported on a node.
//!
//! A pin is normally part of the pod template (`template_pins`). Adding it would restart the pods of a workload that
//! already runs under its tag, so such a workload gets a *late pin* instead: an annotation beside the template, which its
//! pods inherit.
//!
//! Nodes keep and exchange these images like pushed ones, through a PushedImage whose `spec.image` has a digest.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Key, Object, pushed_images};

/// Followed by a container's name: the annotation of a workload or pod with that container's late pin.
pub const LATE_PIN_PREFIX: &str = "image.copepod.io/";

/// The annotation of a pod template that `rollout restart` sets.
pub const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// The annotation of a workload that repeats `RESTARTED_AT` if the client has resolved the tags for that restart.
pub const RESOLVED_AT: &str = "copepod.io/images-resolved-at";

/// The annotation of nodes that resolve tags. Its value is `true` if they also share the images that they have pulled.
pub const SHARES_IMAGES: &str = "copepod.io/shares-images";

/// Accepts a `DigestQuery`, and responds with a list of `ImageChoice`.
pub const DIGESTS_PATH: &str = "/copepod/v1/image-digests";

/// Distinguishes a pin from a digest that the user has written, and from the pin of a pushed image.
const MARK: &str = "pinned";

/// Returns `web:1--pinned@sha256:…`. Runtimes ignore the tag beside a digest. Returns `None` if `image` has a digest,
/// if `digest` is invalid, or if the tag would be too long.
pub fn pinned(image: &str, digest: &str) -> Option<String> {
    let hex = digest.strip_prefix("sha256:")?;
    if image.contains('@') || hex.len() != 64 || !hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }

    let (name, tag) = match image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
        Some((name, tag)) => (name, format!("{tag}--{MARK}")),
        None => (image, format!("_{MARK}")),
    };
    (tag.len() <= pushed_images::TAG_MAX).then(|| format!("{name}:{tag}@{digest}"))
}

/// Returns the image and the digest that a reference was `pinned` from.
pub fn unpinned(reference: &str) -> Option<(&str, &str)> {
    let (named, digest) = reference.split_once('@')?;
    let named = named.strip_suffix(MARK)?;
    Some((named.strip_suffix("--").or(named.strip_suffix(":_"))?, digest))
}

/// Returns an image as its manifest has it, without the pin of a pulled or a pushed image.
pub fn without_pin(reference: &str) -> &str {
    unpinned(reference).or_else(|| pushed_images::unpinned(reference)).map_or(reference, |(image, _)| image)
}

/// Returns the name of the annotation with a container's late pin.
pub fn late_pin_key(container: &str) -> String {
    format!("{LATE_PIN_PREFIX}{container}")
}

/// Returns whether `pin` was made from `image`. A late pin has no effect once its container has another image.
pub fn is_pin_of(pin: &str, image: &str) -> bool {
    unpinned(pin).is_some_and(|(origin, _)| origin == image)
}

/// Returns the complete name without a tag or digest: `docker.io/library/web`.
pub fn repository(reference: &str) -> Option<String> {
    let name = pushed_images::complete_name(reference.split('@').next()?)?;
    Some(name.rsplit_once(':')?.0.to_owned())
}

/// Returns the key of the PushedImage through which nodes share an image. `None` unless the reference has a digest.
pub fn key_of(namespace: &str, reference: &str) -> Option<Key> {
    let (_, hex) = reference.split_once("@sha256:").filter(|_| pushed_images::unpinned(reference).is_none())?;
    // No valid tag contains a plus sign, so no push has this key.
    pushed_images::key_of(namespace, &format!("{}:{MARK}+{hex}", repository(reference)?))
}

/// Returns whether a stored pod uses the PushedImage with this key, as a pulled or as a pushed image.
pub fn is_named_by(pod: &Object, key: &Key) -> bool {
    let Some(spec) = pod.decoded::<Pod>().ok().and_then(|pod| pod.spec) else { return false };
    let namespace = pod.key.namespace();

    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let mut late_pins = containers.filter_map(|it| pod.meta.annotations.get(&late_pin_key(&it.name)));
    is_in_spec(namespace, &spec, key) || late_pins.any(|pin| key_of(namespace, pin).as_ref() == Some(key))
}

/// Returns whether a pod spec uses the PushedImage with this key, as a pulled or as a pushed image.
pub fn is_in_spec(namespace: &str, spec: &PodSpec, key: &Key) -> bool {
    let keys_of = |image| [key_of(namespace, image), pushed_images::key_of(namespace, image)];
    pushed_images::named_by(spec).flat_map(keys_of).any(|named| named.as_ref() == Some(key))
}

/// Returns whether a node can be asked for the digest of a tag.
pub fn resolves(node: &Object) -> bool {
    pushed_images::serves(node) && node.meta.annotations.contains_key(SHARES_IMAGES)
}

/// Returns whether a node can send and keep pulled images.
pub fn shares(node: &Object) -> bool {
    pushed_images::serves(node) && node.meta.annotations.get(SHARES_IMAGES) == Some("true")
}

/// Which tags a command resolves again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TagRefresh {
    /// `env set` resolves only tags that are new to the project.
    Nothing,
    /// `apply` follows the pull policy.
    #[default]
    ByPolicy,
    /// `--pull` resolves every tag that may be pulled.
    All,
}

/// Asks which digests a release of these objects would run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DigestQuery {
    pub namespace: String,
    pub project: String,
    pub refresh: TagRefresh,
    /// The workloads, and the ServiceAccounts and pull Secrets that are applied with them.
    pub objects: Vec<Value>,
    /// Whether the response also has the tags that a push hides. A client of 0.5.0 would take them for unpinned ones.
    pub compares_pushes: bool,
}

/// The digest that a release would run for one tag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageChoice {
    /// The complete name.
    pub image: String,
    /// The digest that the project has now.
    pub current: Option<String>,
    /// The digest that the tag was resolved to, if it was resolved.
    pub resolved: Option<String>,
    /// The node on which the image was imported, if that import was chosen.
    pub imported_on: Option<String>,
    pub failure: Option<TagFailure>,
    /// Set instead of the digests if the tag was pushed to the namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub push: Option<PushComparison>,
}

/// How a pushed image compares with the image that it hides in its registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PushComparison {
    /// The registry has the same image, or an older one.
    Current,
    /// The registry has supplied no image, for this reason.
    Unmatched(String),
    /// The registry has a newer image.
    Outdated,
    /// The registry has an image, and nothing shows which of the two is newer.
    Unordered,
}

/// Why a tag was not resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TagFailure {
    /// No Ready node resolves tags.
    NoNode,
    Failed(String),
}

/// What a node's store has under a tag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StoredTag {
    /// `None` if the node's runtime cannot find the image by a digest.
    pub digest: Option<String>,
    pub is_imported: bool,
    /// When the tag was stored, in milliseconds since 1970.
    pub stored_at: u64,
}

/// A node's offer to send a pulled image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageOffer {
    pub node: String,
    /// The text of the image index, if the pinned digest is that of an index.
    pub index: Option<String>,
    /// The uids of the pull Secrets of which a pod needs one. Empty if the image needs no credentials.
    pub secrets: BTreeSet<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pin_differs_from_a_written_digest_and_from_a_pushed_pin() {
        let digest = format!("sha256:{}", "0123456789abcdef".repeat(4));

        for image in ["web", "web:1", "example.org:5000/web", "web:a--pinned"] {
            let pin = pinned(image, &digest).unwrap();
            let written = format!("{image}@{digest}");
            let pushed = pushed_images::pinned(image, &digest).unwrap();

            assert_eq!(unpinned(&pin), Some((image, &*digest)));
            assert_eq!((pushed_images::unpinned(&pin), unpinned(&pushed)), (None, None));
            assert_eq!(key_of("a", &pin).unwrap(), key_of("a", &written).unwrap());
            assert_eq!((key_of("a", image), key_of("a", &pushed)), (None, None));
        }
        assert_eq!(unpinned(&format!("web:pinned@{digest}")), None);
        assert_eq!(pinned("web", "sha256:web"), None);
    }
}
