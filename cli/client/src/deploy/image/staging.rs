//! The directory in which the layers of a push wait until they are sent.
//!
//! It is an OCI layout. Before an engine exports an image into it, each layer that the cluster already has gets an empty
//! file there. A build and a push skip the blobs whose files exist, so only the missing layers are read.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{Read, Write},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use copepod_api::pushed_images::VerifiedLayer;
use copepod_oci::{
    BlobStore, Digest, ImageError, SizedBlob, StoredImage,
    manifest::{INDEX_DEPTH_MAX, ManifestOrIndex, plain_manifest},
};
use tempfile::TempDir;

use super::engine_blobs::EngineBlobs;
use crate::{
    error::{CliResult, ErrorContext},
    os,
};

/// The file that lists a command's temporary tags. It is locked while the command runs.
const TAGS_FILE: &str = "tags";

/// How long a command may take to lock a directory that it has created.
const LOCK_TIME: Duration = Duration::from_secs(10);

/// The staging directory of one command, which is removed when it is dropped.
pub struct ImageStaging {
    pub store: BlobStore,
    /// The blobs that the cluster has, by the digest of their uncompressed content.
    in_cluster: BTreeMap<Digest, SizedBlob>,
    engine_blobs: EngineBlobs,
    placeholders: Vec<PathBuf>,
    tags: File,
    _directory: TempDir,
}

/// A tag in Docker that is removed when it is dropped.
pub struct TemporaryTag(pub String);

impl Drop for TemporaryTag {
    fn drop(&mut self) {
        // The image keeps its other tags. After a failed build there is nothing to remove.
        let _ = Command::new("docker").args(["rmi", "--no-prune", &self.0]).output();
    }
}

impl ImageStaging {
    /// Prefers the user's cache directory, because the temporary directory is in memory on many machines.
    pub fn create(architecture: &str) -> CliResult<ImageStaging> {
        let cache = os::cache_directory("pushes").filter(|parent| os::create_directory(parent, 0o700).is_ok());
        let in_cache = cache.and_then(|parent| {
            remove_abandoned(&parent);
            TempDir::with_prefix_in("copepod-push-", parent).ok()
        });
        let directory = match in_cache {
            Some(directory) => directory,
            None => TempDir::with_prefix("copepod-push-").context("a temporary directory")?,
        };

        let mut staging = ImageStaging::within(directory, architecture)?;
        if let Some(cache) = os::cache_directory("layers").filter(|it| os::create_directory(it, 0o700).is_ok()) {
            staging.engine_blobs = EngineBlobs::read(cache);
        }
        Ok(staging)
    }

    fn within(directory: TempDir, architecture: &str) -> CliResult<ImageStaging> {
        let tags = File::create(directory.path().join(TAGS_FILE)).context(directory.path().display())?;
        // On a file system without locks, other commands cannot lock the file either, and leave the directory alone.
        let _ = tags.try_lock();

        let store = BlobStore::open(&directory.path().join("store")).context(directory.path().display())?;
        let store = store.for_architecture(architecture).without_syncs();
        Ok(ImageStaging {
            store,
            in_cluster: BTreeMap::new(),
            engine_blobs: EngineBlobs::default(),
            placeholders: Vec::new(),
            tags,
            _directory: directory,
        })
    }

    /// Records a tag before it is created, so that the next push removes it if this command is killed.
    pub fn temporary_tag(&self, tag: String) -> CliResult<TemporaryTag> {
        writeln!(&self.tags, "{tag}").context(self.store.dir().display())?;
        Ok(TemporaryTag(tag))
    }

    /// Sets what the next images must be built for.
    pub fn set_architecture(&mut self, architecture: &str) {
        self.store = self.store.clone().for_architecture(architecture);
    }

    /// Makes exports skip these layers instead of the previous ones. Of several blobs with the same content, the first
    /// is used.
    pub fn skip(&mut self, layers: &[VerifiedLayer]) -> CliResult {
        for path in self.placeholders.drain(..) {
            fs::remove_file(&path).context(path.display())?;
        }
        self.in_cluster.clear();

        for layer in layers {
            let blob: Digest = layer.blob.digest.parse().context("the cluster's list of layers")?;
            let diff_id: Digest = layer.diff_id.parse().context("the cluster's list of layers")?;

            for digest in [&blob, &diff_id].into_iter().chain(self.engine_blobs.of(&diff_id)) {
                let path = self.store.blob_path(digest);
                if !path.exists() {
                    File::create(&path).context(path.display())?;
                    self.placeholders.push(path);
                }
            }
            self.in_cluster.entry(diff_id).or_insert((blob, layer.blob.size));
        }
        Ok(())
    }

    /// Lets later exports skip these layers, even if the cluster has them in another compression.
    pub fn remember_blobs(&mut self, exported: &StoredImage) {
        self.engine_blobs.remember(&exported.layers);
    }

    pub fn is_in_cluster(&self, diff_id: &Digest) -> bool {
        self.in_cluster.contains_key(diff_id)
    }

    /// Returns the file in which a build names its result.
    pub fn index_path(&self) -> PathBuf {
        self.store.dir().join("index.json")
    }

    /// Reads the image that a build has exported.
    pub fn built_image(&self) -> Result<StoredImage, ImageError> {
        let path = self.index_path();
        let what = path.display().to_string();
        let index = fs::read(&path).map_err(ImageError::io(what.clone()))?;
        self.exported_image(&self.store.put(&index)?, &what)
    }

    /// Reads the image that a manifest or an index has for the cluster's architecture. Its layers may be missing.
    pub fn exported_image(&self, root: &Digest, what: &str) -> Result<StoredImage, ImageError> {
        let mut digest = root.clone();
        for _ in 0..INDEX_DEPTH_MAX {
            let ManifestOrIndex::Index(entries) = ManifestOrIndex::parse(&self.store.read_document(&digest)?, what)?
            else {
                break;
            };
            digest = match entries.as_slice() {
                [only] => only.digest.clone(),
                several => self.store.platform.select_manifest(several, what)?.digest.clone(),
            };
        }
        self.store.image_for_this_machine(&digest, what)
    }

    /// Returns the blobs of an exported image whose content neither the cluster nor this directory has.
    pub fn unread_layers(&self, exported: &StoredImage) -> Vec<Digest> {
        let needed = exported.layers.iter().filter(|layer| !self.is_in_cluster(&layer.diff_id));
        needed.map(|layer| layer.blob.clone()).filter(|blob| size_in(&self.store, blob) == 0).collect()
    }

    /// Gives an exported image a manifest that names the cluster's blob for each layer that the cluster has. Engines
    /// compress differently, so the engine's own manifest may name other blobs with the same content.
    pub fn with_layers_of_cluster(&self, exported: &StoredImage) -> Result<StoredImage, ImageError> {
        let staged = |digest: &Digest| (digest.clone(), size_in(&self.store, digest));

        let mut chosen = self.in_cluster.clone();
        let mut layers = Vec::new();
        for layer in &exported.layers {
            layers.push(chosen.entry(layer.diff_id.clone()).or_insert_with(|| staged(&layer.blob)).clone());
        }

        let manifest = self.store.put(&plain_manifest(&staged(&exported.id), &layers))?;
        self.store.image(&manifest)
    }
}

/// Returns 0 for a blob that is missing, or that was skipped.
pub fn size_in(store: &BlobStore, blob: &Digest) -> u64 {
    store.blob_path(blob).metadata().map_or(0, |metadata| metadata.len())
}

/// Removes the directories and tags of commands that were killed.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let age = entry.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|at| at.elapsed().ok());
        if age.is_some_and(|age| age > LOCK_TIME)
            && let Some(tags) = abandoned_tags(&entry.path())
        {
            tags.lines().for_each(|tag| drop(TemporaryTag(tag.to_owned())));
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Returns the lines of a directory's `TAGS_FILE`, unless its command still runs.
fn abandoned_tags(directory: &Path) -> Option<String> {
    let mut file = File::options().read(true).append(true).create(true).open(directory.join(TAGS_FILE)).ok()?;
    file.try_lock().ok()?;

    let mut tags = String::new();
    file.read_to_string(&mut tags).ok()?;
    Some(tags)
}

#[cfg(test)]
mod tests {
    use copepod_api::pushed_images::PushedBlob;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_directory_is_abandoned_only_when_its_command_has_ended() {
        let directory = TempDir::new().unwrap();
        let path = directory.path().to_owned();
        let staging = ImageStaging::within(directory, "amd64").unwrap();
        std::mem::forget(staging.temporary_tag("copepod-build:build-1".to_owned()).unwrap());
        assert_eq!(abandoned_tags(&path), None);

        staging.tags.unlock().unwrap();
        assert_eq!(abandoned_tags(&path).as_deref(), Some("copepod-build:build-1\n"));
    }

    #[test]
    fn a_later_command_skips_the_engines_blob_only_if_the_cluster_has_its_content() {
        let [kept, lost, rebuilt, kept_gzip, lost_gzip] = ["a", "b", "c", "d", "e"].map(|it| Digest::of(it.as_bytes()));
        let layer = |diff_id: &Digest, blob: &Digest| copepod_oci::Layer {
            diff_id: diff_id.clone(),
            blob: blob.clone(),
            size: 9,
        };
        let cache = TempDir::new().unwrap();
        EngineBlobs::read(cache.path().to_owned()).remember(&[layer(&kept, &kept_gzip), layer(&lost, &lost_gzip)]);

        let mut staging = ImageStaging::within(TempDir::new().unwrap(), "amd64").unwrap();
        staging.engine_blobs = EngineBlobs::read(cache.path().to_owned());
        let blob = PushedBlob { digest: rebuilt.to_string(), size: 500 };
        staging.skip(&[VerifiedLayer { blob, diff_id: kept.to_string() }]).unwrap();
        assert!(staging.store.has_blob(&kept_gzip) && !staging.store.has_blob(&lost_gzip));
    }

    #[test]
    fn a_layer_that_the_cluster_has_in_any_compression_is_not_needed() {
        let mut staging = ImageStaging::within(TempDir::new().unwrap(), "amd64").unwrap();
        let [base, edit, in_cluster, in_engine] = ["base", "edit", "zstd", "gzip"].map(|it| Digest::of(it.as_bytes()));
        let blob = PushedBlob { digest: in_cluster.to_string(), size: 500 };
        staging.skip(&[VerifiedLayer { blob, diff_id: base.to_string() }]).unwrap();
        assert!(staging.store.has_blob(&base) && staging.store.has_blob(&in_cluster));

        let config = json!({"rootfs": {"diff_ids": [base, edit]}}).to_string();
        let config = (staging.store.put(config.as_bytes()).unwrap(), config.len() as u64);
        let manifest = staging.store.put(&plain_manifest(&config, &[(in_engine, 0), (edit.clone(), 0)])).unwrap();
        let exported = staging.exported_image(&manifest, "it").unwrap();
        assert_eq!(staging.unread_layers(&exported), std::slice::from_ref(&edit));

        staging.store.put(b"edit").unwrap();
        assert!(staging.unread_layers(&exported).is_empty());
        let layers = staging.with_layers_of_cluster(&exported).unwrap().layers;
        assert_eq!(layers.into_iter().map(|it| (it.blob, it.size)).collect::<Vec<_>>(), [(in_cluster, 500), (edit, 4)]);

        // Another node receives the push.
        staging.skip(&[]).unwrap();
        assert!(!staging.store.has_blob(&base) && staging.unread_layers(&exported).len() == 1);
    }
}
