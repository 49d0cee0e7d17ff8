//! An image, as its manifest and configuration describe it.

use crate::{
    Digest, ImageError, Reference,
    manifest::{Configuration, ImageManifest, architecture},
};

/// An image whose blobs are all in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredImage {
    /// The digest of the configuration: what `docker images` calls the image's id.
    pub id: Digest,
    pub manifest: Digest,
    /// The image index through which its name leads to the manifest, if there is one.
    pub index: Option<Digest>,
    /// From the lowest to the uppermost.
    pub layers: Vec<Layer>,
    pub config: ImageRunConfig,
    /// Go's name for the architecture, if the image states one.
    pub architecture: Option<String>,
    /// The time of the build, as the image states it.
    pub created: Option<String>,
}

impl StoredImage {
    /// The image as its registry identifies it: `docker.io/library/nginx@sha256:…`, with the digest that the registry
    /// gives for the tag.
    pub fn repo_digest(&self, name: &Reference) -> Reference {
        name.by_digest(name.digest().or(self.index.as_ref()).unwrap_or(&self.manifest))
    }

    /// The size of its layers in the registry, mostly compressed.
    pub fn size(&self) -> u64 {
        self.layers.iter().map(|layer| layer.size).fold(0, u64::saturating_add)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Layer {
    /// The layer as the registry stores it, mostly compressed.
    pub blob: Digest,
    pub size: u64,
    /// The digest of the uncompressed archive.
    pub diff_id: Digest,
}

/// The defaults for running a container, from the image's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageRunConfig {
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    /// `NAME=value`.
    pub env: Vec<String>,
    pub working_dir: String,
    pub user: String,
    pub stop_signal: Option<String>,
    /// The paths of `VOLUME`, parents first.
    pub volumes: Vec<String>,
    /// The `HEALTHCHECK`. It is not parsed here, because an invalid one must not keep the image from running.
    pub health_check: Option<serde_json::Value>,
}

pub fn assemble(
    digest: Digest,
    manifest: ImageManifest,
    configuration: Configuration,
) -> Result<StoredImage, ImageError> {
    let diff_ids = configuration.rootfs.diff_ids.unwrap_or_default();
    if diff_ids.len() != manifest.layers.len() {
        return Err(ImageError::Malformed(format!(
            "the manifest {digest} has {} layers, but its configuration {} has {}",
            manifest.layers.len(),
            manifest.config.digest,
            diff_ids.len()
        )));
    }
    let layers = manifest.layers.into_iter().zip(diff_ids);
    let layers = layers.map(|(layer, diff_id)| Layer { blob: layer.digest, size: layer.size, diff_id }).collect();
    let run = configuration.config.unwrap_or_default();
    let config = ImageRunConfig {
        volumes: run.volume_paths(),
        health_check: run.healthcheck,
        entrypoint: run.entrypoint.unwrap_or_default(),
        cmd: run.cmd.unwrap_or_default(),
        env: run.env.unwrap_or_default(),
        working_dir: run.working_dir.unwrap_or_default(),
        user: run.user.unwrap_or_default(),
        stop_signal: run.stop_signal.filter(|signal| !signal.is_empty()),
    };
    Ok(StoredImage {
        id: manifest.config.digest,
        manifest: digest,
        index: None,
        layers,
        config,
        architecture: configuration.architecture.filter(|name| !name.is_empty()).map(|name| architecture(&name)),
        created: configuration.created.as_str().map(str::to_owned),
    })
}
