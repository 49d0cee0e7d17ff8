//! The pushed images of a backup. No registry has them, so they are lost with the nodes that keep them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read, Write},
};

use copepod_api::{
    Resource,
    json::{list, text},
    pushed_images::{self, CHUNK_BYTES, PIN_OF, PUSHED_IMAGES, PushedBlob, PushedImage},
    releases::RELEASES,
    resource::{DEPLOYMENTS, PODS},
    template_pins::inlined,
};
use copepod_archive::malformed;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{ObjectSource, hex};

/// The kinds that can use an image, each with the place of its pod template.
const USERS: [(Resource, &str); 6] = [
    (PODS, ""),
    (DEPLOYMENTS, "/spec/template"),
    (Resource::known("apps", "statefulsets"), "/spec/template"),
    (Resource::known("apps", "daemonsets"), "/spec/template"),
    (Resource::known("batch", "jobs"), "/spec/template"),
    (Resource::known("batch", "cronjobs"), "/spec/jobTemplate/spec/template"),
];

/// Nodes take no larger manifest.
const MANIFEST_BYTES_MAX: usize = 4 * CHUNK_BYTES;

/// So much of a digest is shown, as by Docker.
const DIGEST_DIGITS: usize = 12;

/// The content of one or more PushedImages of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SavedImage {
    pub namespace: String,
    /// The PushedImage that it was read from.
    pub object: String,
    /// The name that it was pushed under.
    pub image: String,
    /// The digest of its manifest.
    pub manifest: String,
    /// The manifest, the configuration and the layers, each once. Its content is their bytes in this order.
    pub blobs: Vec<PushedBlob>,
    /// Why the backup does not have its content.
    pub failure: Option<String>,
}

impl SavedImage {
    /// With the beginning of its digest, because releases pin several images of one name.
    pub fn label(&self) -> String {
        let digest = self.manifest.get(.."sha256:".len() + DIGEST_DIGITS).unwrap_or(&self.manifest);
        format!("image {} of namespace {} ({digest})", self.image, self.namespace)
    }

    pub fn is_same_as(&self, other: &SavedImage) -> bool {
        self.namespace == other.namespace && self.manifest == other.manifest
    }

    pub fn n_bytes(&self) -> u64 {
        self.blobs.iter().map(|blob| blob.size).fold(0, u64::saturating_add)
    }

    pub fn problem(&self) -> Option<String> {
        self.failure.as_ref().map(|why| format!("{} was not saved: {why}", self.label()))
    }
}

/// The pushed images that a pod, the template of a workload or a release names, without their blobs. Images that only an earlier
/// revision names are not in use.
pub fn images_in_use(source: &dyn ObjectSource, is_wanted: &dyn Fn(&str) -> bool) -> io::Result<Vec<SavedImage>> {
    let pushed = source.objects(&PUSHED_IMAGES, None)?;
    let mut by_namespace = BTreeMap::<&str, BTreeMap<&str, &Value>>::new();
    for object in &pushed {
        let metadata = &object["metadata"];
        by_namespace.entry(text(&metadata["namespace"])).or_default().insert(text(&metadata["name"]), object);
    }
    let previews = crate::objects::previews(source)?;
    by_namespace.retain(|namespace, _| !previews.contains(*namespace));

    let mut found = BTreeMap::new();
    for (namespace, objects) in by_namespace.into_iter().filter(|(namespace, _)| is_wanted(namespace)) {
        for reference in references_in(source, namespace)? {
            let Some(key) = pushed_images::key_of(namespace, &reference) else { continue };
            let Some(object) = objects.get(key.name()) else { continue };
            let stored = PushedImage::deserialize(*object)?;
            let content = (namespace, stored.spec.manifest.clone());
            // A pin goes first: a push during the backup does not replace it.
            let is_pin = object["metadata"]["annotations"][PIN_OF].is_string();
            if stored.is_meant_by(&reference) && (is_pin || !found.contains_key(&content)) {
                let image = SavedImage {
                    namespace: namespace.to_owned(),
                    object: key.name().to_owned(),
                    image: pushed_images::unpinned(&reference).map_or(&*reference, |(image, _)| image).to_owned(),
                    manifest: stored.spec.manifest,
                    ..SavedImage::default()
                };
                found.insert(content, image);
            }
        }
    }
    Ok(found.into_values().collect())
}

fn references_in(source: &dyn ObjectSource, namespace: &str) -> io::Result<BTreeSet<String>> {
    let mut references = BTreeSet::new();
    for (resource, place) in &USERS {
        let users = source.objects(resource, Some(namespace))?;
        for template in users.iter().filter(|user| !has_ended(user)).filter_map(|user| user.pointer(place)) {
            let template = inlined(template);
            let spec = &template["spec"];
            let containers = ["initContainers", "containers"].into_iter().flat_map(|field| list(&spec[field]));
            let mounted = list(&spec["volumes"]).iter().map(|volume| &volume["image"]["reference"]);
            let named = containers.map(|container| &container["image"]).chain(mounted);
            references.extend(named.filter_map(Value::as_str).map(str::to_owned));
        }
    }
    for release in source.objects(&RELEASES, Some(namespace))? {
        let images = list(&release["spec"]["objects"]).iter().flat_map(|object| list(&object["images"]));
        references.extend(images.filter_map(Value::as_str).map(str::to_owned));
    }
    Ok(references)
}

/// Of a pod or a Job.
fn has_ended(user: &Value) -> bool {
    let is_end = |it: &Value| matches!(text(&it["type"]), "Complete" | "Failed") && it["status"] == "True";
    matches!(text(&user["status"]["phase"]), "Succeeded" | "Failed")
        || list(&user["status"]["conditions"]).iter().any(is_end)
}

/// Gives at most `CHUNK_BYTES` of the blob with a digest, from an offset.
pub(crate) type ChunkLookup<'a> = &'a dyn Fn(&str, u64) -> io::Result<Vec<u8>>;

/// Reads an image's manifest, and returns it with the blobs that it names.
pub(crate) fn list_blobs(manifest: &str, read: ChunkLookup<'_>) -> io::Result<Vec<PushedBlob>> {
    #[derive(Deserialize)]
    struct Descriptors {
        config: PushedBlob,
        #[serde(default)]
        layers: Vec<PushedBlob>,
    }
    let mut document = Vec::new();
    loop {
        let chunk = read(manifest, document.len() as u64)?;
        document.extend_from_slice(&chunk);
        if chunk.len() < CHUNK_BYTES || document.len() > MANIFEST_BYTES_MAX {
            break;
        }
    }
    let Descriptors { config, layers } =
        serde_json::from_slice(&document).map_err(|_| malformed(format!("the manifest {manifest} is damaged")))?;
    let own = PushedBlob { digest: manifest.to_owned(), size: document.len() as u64 };
    let mut seen = BTreeSet::new();
    Ok([own, config].into_iter().chain(layers).filter(|blob| seen.insert(blob.digest.clone())).collect())
}

/// Copies a blob and verifies it. The inner error is the node's, which costs one image; the outer one is the writer's.
pub(crate) fn copy_blob(blob: &PushedBlob, read: ChunkLookup<'_>, out: &mut dyn Write) -> io::Result<io::Result<()>> {
    let mut hash = Context::new(&SHA256);
    let mut offset = 0;
    while offset < blob.size {
        let chunk = match read(&blob.digest, offset) {
            Ok(chunk) if chunk.is_empty() || chunk.len() as u64 > blob.size - offset => return Ok(Err(damaged(blob))),
            Ok(chunk) => chunk,
            Err(error) => return Ok(Err(error)),
        };
        hash.update(&chunk);
        out.write_all(&chunk)?;
        offset += chunk.len() as u64;
    }
    Ok(check_digest(blob, hash))
}

/// Reads the content of an image, and verifies each blob.
pub fn check_image(image: &SavedImage, content: &mut dyn Read) -> io::Result<()> {
    let mut buffer = vec![0; 1 << 16];
    for blob in &image.blobs {
        let mut hash = Context::new(&SHA256);
        let mut own = (&mut *content).take(blob.size);
        while let n_read @ 1.. = own.read(&mut buffer)? {
            hash.update(&buffer[..n_read]);
        }
        check_digest(blob, hash)?;
    }
    Ok(())
}

fn check_digest(blob: &PushedBlob, hash: Context) -> io::Result<()> {
    let is_same = blob.digest.strip_prefix("sha256:") == Some(&hex(hash.finish().as_ref()));
    if is_same { Ok(()) } else { Err(damaged(blob)) }
}

fn damaged(blob: &PushedBlob) -> io::Error {
    malformed(format!("the blob {} is damaged", blob.digest))
}
