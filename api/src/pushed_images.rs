//! Images that were pushed to a namespace: their objects, the nodes that keep them, and what servers ask of these nodes.
//!
//! A PushedImage says which manifest a name means to the pods of its namespace. Its content is never on a server. It is
//! on the nodes in its status, and on those whose pods name it.

use std::{collections::BTreeSet, sync::Arc};

use k8s_openapi::{ByteString, api::core::v1::PodSpec};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{Key, NodeReadiness, Object, Resource, json};

/// The host in the names of the example images. No registry serves it, so such an image has to be pushed.
pub const PLACEHOLDER_REGISTRY: &str = "copepod.local";

/// The group and the resource that a CustomResourceDefinition defines in every cluster.
pub const PUSHED_IMAGES: Resource = Resource::known("copepod.io", "pushedimages");

/// The subresource through which blobs are written and read.
pub const CONTENT: &str = "content";

/// The annotation of nodes whose agents keep pushed images. Every agent of Copepod does, but a kubelet does not.
pub const KEEPS_IMAGES: &str = "copepod.io/keeps-images";

/// The annotation of a PushedImage that keeps one manifest of another for the revisions that run it: that one's name.
pub const PIN_OF: &str = "copepod.io/pin-of";

/// The annotation of a pin that `apply --build` has pushed: the time of its last push.
pub const BUILT_AT: &str = "copepod.io/built-at";

/// The annotation `MANIFEST:COMMIT` of a tag or pin: the Git commit of its last push, which is empty outside a checkout.
/// It has no meaning once the tag has another manifest.
pub const PUSHED_FROM: &str = "copepod.io/pushed-from";

/// The annotation `MANIFEST:PROJECT` of a tag whose last push a release has used. The next push removes it.
pub const RELEASED: &str = "copepod.io/released";

/// Responds to a node with the digests of the images of all kept releases, as a list.
pub const RELEASED_IMAGES_PATH: &str = "/copepod/v1/released-images";

/// How many digits of the digest the tag of a pin ends in, and how long a tag may be.
const PIN_DIGITS: usize = 12;
pub(crate) const TAG_MAX: usize = 128;

/// How many nodes keep an image, so that it survives the loss of one.
pub const COPIES: usize = 2;

/// How many nodes a status lists at most. Nodes that are away stay listed, as they may have the only copy.
pub const KEEPERS_MAX: usize = 8;

/// How much of a blob one request carries: below the limit of a body, and quick enough not to delay heartbeats.
pub const CHUNK_BYTES: usize = 2 << 20;

/// The size of the pieces into which a client cuts a blob. An interrupted push loses the pieces that are in flight.
pub const PIECE_BYTES: usize = 1 << 20;

/// The part of a PushedImage that is not metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct PushedImage {
    pub spec: PushedImageSpec,
    pub status: PushedImageStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PushedImageSpec {
    /// The name, complete: `docker.io/library/web:1`.
    pub image: String,
    /// The digest of the manifest.
    pub manifest: String,
    pub size: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PushedImageStatus {
    pub nodes: Vec<ImageKeeper>,
    /// How many of them are ready, and have the image as it is now.
    pub copies: usize,
}

/// A node that keeps an image whether or not a pod needs it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageKeeper {
    pub name: String,
    /// The manifest of which it has said that it has all; empty before that.
    pub manifest: String,
}

impl PushedImage {
    pub fn from_json(bytes: &[u8]) -> serde_json::Result<PushedImage> {
        serde_json::from_slice(bytes)
    }

    /// A field of a wrong type does not hide the others: without its keepers, an image would be lost.
    pub fn of(object: &Object) -> PushedImage {
        object.part().unwrap_or_else(|_| {
            let value = object.to_value();
            let text = |holder: &serde_json::Value, path: &str| json::text_at(holder, path).to_owned();
            let keeper = |node| ImageKeeper { name: text(node, "name"), manifest: text(node, "manifest") };
            let size = json::at(&value, "spec.size").as_u64().unwrap_or(0);
            PushedImage {
                spec: PushedImageSpec {
                    image: text(&value, "spec.image"),
                    manifest: text(&value, "spec.manifest"),
                    size,
                },
                status: PushedImageStatus {
                    nodes: json::list_at(&value, "status.nodes").iter().map(keeper).collect(),
                    copies: 0,
                },
            }
        })
    }

    /// Returns whether this object stands for the copies of a pulled image. Its `manifest` may then be an index.
    pub fn is_pulled(&self) -> bool {
        self.spec.image.contains('@')
    }

    pub fn keeper(&self, node: &str) -> Option<&ImageKeeper> {
        self.status.nodes.iter().find(|keeper| keeper.name == node)
    }

    /// Returns whether a reference to this tag or pin has its present content.
    pub fn has_content_of(&self, reference: &str) -> bool {
        reference.split_once('@').is_none_or(|(_, digest)| digest == self.spec.manifest)
    }

    /// Whether a container with this `image` means this one. A digest beside the tag has to match too.
    pub fn is_meant_by(&self, image: &str) -> bool {
        complete_name(image).is_some_and(|name| name == self.spec.image) && self.has_content_of(image)
    }
}

/// A name with its registry and its tag; `None` for one that has a digest instead of a tag.
pub fn complete_name(image: &str) -> Option<String> {
    let named = image.split_once('@').map_or(image, |(named, _)| named);
    // A colon before the last slash is a port.
    let (name, tag) = match named.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
        Some(tagged) => tagged,
        None if named.len() < image.len() => return None,
        None => (named, "latest"),
    };
    let (registry, repository) = match name.split_once('/') {
        Some(("index.docker.io" | "registry-1.docker.io", repository)) => ("docker.io", repository),
        Some((first, repository)) if first == "localhost" || first.contains(['.', ':']) => (first, repository),
        _ => ("docker.io", name),
    };
    let library = if registry == "docker.io" && !repository.contains('/') { "library/" } else { "" };
    Some(format!("{registry}/{library}{repository}:{tag}"))
}

/// The object that an image would be if it were pushed to the namespace: `web-1-` and a hash of the complete name.
pub fn key_of(namespace: &str, image: &str) -> Option<Key> {
    const WORDS_MAX: usize = 4;
    const READABLE_MAX: usize = 48;
    let name = complete_name(image)?;
    let last = name.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let words = last.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut readable: String = words.take(WORDS_MAX).flat_map(|word| [word, "-"]).collect();
    readable.truncate(READABLE_MAX);
    Some(Key::new(PUSHED_IMAGES, namespace, format!("{readable}{:012x}", hash(&[&name]) >> 16)))
}

/// The reference that means this manifest whatever is pushed to `image` later: `web:1--0123456789ab@sha256:0123…`. It
/// has a tag of its own, because a tag means one PushedImage to every agent. `None` if `image` has a digest already.
pub fn pinned(image: &str, manifest: &str) -> Option<String> {
    let digits = manifest.strip_prefix("sha256:")?.get(..PIN_DIGITS).filter(|_| !image.contains('@'))?;
    let (name, tag) = image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((image, ""));
    let tag = format!("{tag}{}{digits}", if tag.is_empty() { "" } else { "--" });
    (tag.len() <= TAG_MAX).then(|| format!("{name}:{tag}@{manifest}"))
}

/// The image and the manifest that a reference was `pinned` from.
pub fn unpinned(reference: &str) -> Option<(&str, &str)> {
    let (named, manifest) = reference.split_once('@')?;
    let named = named.strip_suffix(manifest.strip_prefix("sha256:")?.get(..PIN_DIGITS)?)?;
    Some((named.strip_suffix("--").or(named.strip_suffix(':'))?, manifest))
}

/// Returns the project that has last released a tag, unless the tag has changed since.
pub fn released_by(tag: &Object) -> Option<&str> {
    tag.meta.annotations.get(RELEASED)?.strip_prefix(&PushedImage::of(tag).spec.manifest)?.strip_prefix(':')
}

/// Returns the key of the tag that a reference uses, directly or through a pin.
pub fn tag_key_of(namespace: &str, reference: &str) -> Option<Key> {
    key_of(namespace, unpinned(reference).map_or(reference, |(image, _)| image))
}

/// The images of a pod's containers and volumes.
pub fn named_by(spec: &PodSpec) -> impl Iterator<Item = &str> {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers).map(|container| &container.image);
    let ephemeral = spec.ephemeral_containers.iter().flatten().map(|container| &container.image);
    let volumes = spec.volumes.iter().flatten().filter_map(|volume| Some(&volume.image.as_ref()?.reference));
    containers.chain(ephemeral).chain(volumes).filter_map(|image| image.as_deref())
}

fn hash(parts: &[&str]) -> u64 {
    let digest = parts.iter().fold(Sha256::new(), |hash, part| hash.chain_update(part).chain_update([0])).finalize();
    digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Whether a node can be asked for blobs.
pub fn serves(node: &Object) -> bool {
    node.node_facts().health == NodeReadiness::Ready && node.meta.annotations.contains_key(KEEPS_IMAGES)
}

/// Whether a node counts as a place for a copy. One that is cordoned may be about to leave for good.
pub fn may_keep(node: &Object) -> bool {
    let is_cordoned = node.node_facts().taints.iter().any(|taint| taint.key == "node.kubernetes.io/unschedulable");
    serves(node) && !is_cordoned && !node.meta.is_terminating()
}

/// The node that should get an image of a namespace. Nodes that keep its other `images` go first, as images share layers.
/// Among equals a hash decides (rendezvous hashing), so namespaces are spread and every server chooses alike.
pub fn best_keeper<'a, 'b>(
    namespace: &str,
    images: impl Iterator<Item = &'b Arc<Object>>,
    nodes: impl Iterator<Item = &'a Arc<Object>>,
) -> Option<&'a Arc<Object>> {
    let keepers = images.flat_map(|image| PushedImage::of(image).status.nodes);
    let keepers: BTreeSet<String> = keepers.map(|keeper| keeper.name).collect();
    nodes.filter(|node| may_keep(node)).max_by_key(|node| {
        let name = node.key.name();
        (node.node_facts().taints.is_empty(), keepers.contains(name), hash(&[namespace, name]))
    })
}

/// A blob as a manifest describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushedBlob {
    pub digest: String,
    pub size: u64,
}

/// A blob whose pieces were sent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PiecedBlob {
    pub blob: PushedBlob,
    /// The digests of the pieces, in order.
    pub pieces: Vec<String>,
    /// The only piece of a small blob, compressed. It replaces `pieces`, and saves a round trip.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inline: Option<ByteString>,
}

/// Asks a node to rebuild a layer from a delta against other layers of the namespace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LayerRebuild {
    /// The digest and the size of the uncompressed archive that must result.
    pub archive: PushedBlob,
    /// The blobs that the delta refers to by their position. One that it does not use is `None`.
    pub sources: Vec<Option<String>>,
    pub delta: PiecedBlob,
}

/// Tells a node which registry may have layers of an image that is about to be pushed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BaseImageHint {
    pub image: String,
    /// The uncompressed digests of the layers that are needed, if they are known.
    pub diff_ids: Option<BTreeSet<String>>,
}

/// The state of the layers that a node pulls for a `BaseImageHint`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BasePullReport {
    /// The layers that are not verified yet.
    pub pending: Vec<VerifiedLayer>,
    /// The layers that the namespace now has.
    pub stored: Vec<VerifiedLayer>,
    /// How many bytes of all these layers have arrived.
    pub received: u64,
}

/// What a namespace has on a node, and a push therefore does not have to read or send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PushInventory {
    pub layers: Vec<VerifiedLayer>,
    /// The digests of the pieces that unfinished pushes have left.
    pub pieces: Vec<String>,
}

/// A layer whose uncompressed digest a node has verified for the namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VerifiedLayer {
    pub blob: PushedBlob,
    /// The digest of the uncompressed archive.
    pub diff_id: String,
}

/// The response to the request that begins a push.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PushReceiver {
    pub node: String,
    pub architecture: Option<String>,
    /// For each blob of the request, the offset at which it continues, or `None` if it is complete.
    pub offsets: Vec<Option<u64>>,
    /// Present if the client asked for it, and both the server and the node accept pieces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inventory: Option<PushInventory>,
    /// Whether the cluster has reached `Gate::SmallerPushes`.
    pub accepts_deltas: bool,
}

/// What a server asks of a node. The node reveals only what this namespace may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageContentRequest {
    pub namespace: String,
    /// Tells the namespace from earlier ones of its name.
    #[serde(default)]
    pub namespace_uid: Option<String>,
    pub operation: ImageContentOperation,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ImageContentOperation {
    /// The body is a list of `PushedBlob`. The answer has for each the offset at which it goes on, or `null` if it is whole.
    Offsets,
    /// The body is a chunk. The answer is the offset at which the blob goes on, or `null`.
    Write { blob: PushedBlob, offset: u64 },
    /// The answer is a `PushInventory`.
    Inventory,
    /// The body is a piece of a blob, compressed with zstd.
    Piece,
    /// Verifies that an image is whole. The answer is its size. The body is empty, or a list of `PiecedBlob` to join first.
    Seal { manifest: String },
    /// The answer is a chunk of a blob of a sealed image.
    Read { manifest: String, digest: String, offset: u64 },
    /// The answer is the `ImageMetadata` of an image. With `manifest`, it is a sealed image. Otherwise it is the
    /// one that a pod would get from the node or a registry, and the body is a list of pull Secrets.
    Volumes {
        image: String,
        manifest: Option<String>,
        /// Sent only for `Gate::ImpliedCapabilities`.
        #[serde(default)]
        metadata: bool,
    },
    /// The body is a list of pull Secrets. The answer is the digest that the registry has for the tag.
    Resolve { image: String },
    /// The answer is the node's `StoredTag`, or `null`. `secrets` are the uids of the namespace's pull Secrets.
    Find { image: String, secrets: BTreeSet<String> },
    /// Seals a pulled image for the namespace, if one of these Secrets permits that. The answer is an `ImageOffer`.
    Offer { image: String, secrets: BTreeSet<String> },
    /// Gets the `PrefetchedImage` in the body. Each part of the answer is one byte with the
    /// percentage that has arrived.
    Prefetch,
    /// The answer is the list of the `VerifiedLayer`s of a pushed image, which is empty if the node does not have it.
    Layers { manifest: String },
    /// The answer is the block list of a verified layer, against which a client computes a delta.
    Blocks { digest: String },
    /// The body is a `LayerRebuild`. The answer is the `VerifiedLayer`.
    Rebuild,
    /// The body is a list of pull Secrets. Each line of the answer is a `BasePullReport`.
    PullBase { hint: BaseImageHint },
    /// Seals an image that was pushed to the namespace `source`. The answer is its size. Needs `Gate::PromotedImages`.
    Link { source: String, manifest: String },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_ways_to_write_a_name_lead_to_one_object() {
        let name = |image: &str| key_of("a", image).map(|key| key.name().to_owned());
        // Objects are stored under this name, so it may never change.
        assert_eq!(name("web").as_deref(), Some("web-latest-8903f23c2dde"));
        for same in ["web:latest", "library/web", "index.docker.io/web", "docker.io/library/web:latest@sha256:0"] {
            assert_eq!(name(same), name("web"), "{same}");
        }
        for other in ["web:Latest", "team/web", "localhost/web", "example.org:5000/web"] {
            assert_ne!(name(other), name("web"), "{other}");
        }
        assert_eq!(name("example.org:5000/web@sha256:0"), None);
        assert!(name(&format!("{}:é", "x".repeat(300))).is_some_and(|name| name.len() == 60));
    }

    #[test]
    fn a_pin_is_another_object_and_tells_its_origin() {
        let manifest = format!("sha256:{}", "0123456789abcdef".repeat(4));
        for image in ["web", "web:1", "example.org:5000/web", "web:a--b"] {
            let pin = pinned(image, &manifest).unwrap();
            assert_eq!(unpinned(&pin), Some((image, &*manifest)));
            assert!(key_of("a", &pin).is_some_and(|key| Some(key) != key_of("a", image)));
            assert_eq!(pinned(&pin, &manifest), None);
        }
        assert_eq!(unpinned(&format!("web:1@{manifest}")), None);
    }

    #[test]
    fn a_digest_beside_the_tag_has_to_match() {
        let spec = PushedImageSpec { image: "docker.io/library/web:1".into(), manifest: "sha256:1".into(), size: 0 };
        let image = PushedImage { spec, ..PushedImage::default() };
        assert!(image.is_meant_by("web:1") && image.is_meant_by("web:1@sha256:1"));
        assert!(!image.is_meant_by("web:1@sha256:2") && !image.is_meant_by("web:2"));
    }
}
