//! Layers that a namespace gets before the image that uses them: rebuilt from a delta, or pulled from a registry.
//!
//! Such a layer is an ordinary blob of the namespace, so copies, backups and rollbacks never need its origin again. A
//! marker beside it has its uncompressed digest. Both are removed like the blobs of an unfinished push.

use std::{fs, path::Path, time::Instant};

use copepod_api::pushed_images::{PushedBlob, VerifiedLayer};
use copepod_base::lock;

use super::{BlobPurpose, PushedBlobs, length, marked_digest};
use crate::{ImageError, Layer};

const LAYER: &str = "layer";

impl PushedBlobs {
    /// Gives the namespace a layer of the store. The caller has verified its uncompressed digest, and that the
    /// namespace may have it.
    pub fn keep_layer(&self, namespace: &str, layer: &VerifiedLayer) -> Result<(), ImageError> {
        let layer = parsed(layer)?;
        self.check_space(BlobPurpose::Keep, 0)?;
        self.adopt(namespace, &(layer.blob.clone(), layer.size))?;
        self.mark_layer(namespace, &layer)
    }

    /// Returns how many bytes of these layers a pull has brought to the store.
    pub fn received_bytes(&self, layers: &[VerifiedLayer]) -> Result<u64, ImageError> {
        Ok(self.store.received_bytes(&layers.iter().map(parsed).collect::<Result<Vec<_>, _>>()?))
    }

    pub(super) fn mark_layer(&self, namespace: &str, layer: &Layer) -> Result<(), ImageError> {
        let path = self.path(namespace, &layer.blob)?;
        if length(&path) != Some(layer.size) {
            return Err(ImageError::Missing(format!("layer {} is no longer on this node", layer.blob)));
        }

        lock(&self.needed_at).insert((namespace.to_owned(), layer.blob.hex().to_owned()), Instant::now());
        *lock(&self.written_at) = Some(Instant::now());
        self.write_marker(&path.with_extension(LAYER), &layer.diff_id.to_string())
    }
}

/// Returns the layer whose marker this file is, if its blob exists.
pub(super) fn marked_by(path: &Path) -> Option<Layer> {
    let blob = marked_digest(path, LAYER)?;
    let diff_id = fs::read_to_string(path).ok()?.parse().ok()?;
    Some(Layer { blob, size: length(&path.with_extension(""))?, diff_id })
}

pub(crate) fn described(layer: &Layer) -> VerifiedLayer {
    let blob = PushedBlob { digest: layer.blob.to_string(), size: layer.size };
    VerifiedLayer { blob, diff_id: layer.diff_id.to_string() }
}

pub(crate) fn parsed(layer: &VerifiedLayer) -> Result<Layer, ImageError> {
    Ok(Layer { blob: layer.blob.digest.parse()?, size: layer.blob.size, diff_id: layer.diff_id.parse()? })
}
