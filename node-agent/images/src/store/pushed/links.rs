//! Gives a namespace an image that was pushed to another one. The blobs become hard links, so they take no space, and
//! each namespace can be deleted without the other.

use super::{PushedBlobs, length};
use crate::{Digest, ImageError};
use copepod_base::lock;

impl PushedBlobs {
    /// Seals an image of `source` for `namespace`, and returns its size. The server has checked that the user may read
    /// the images of `source`. The request may be repeated.
    pub fn link_image(&self, namespace: &str, source: &str, manifest: &Digest) -> Result<u64, ImageError> {
        let missing = || ImageError::Missing(format!("the image {manifest} of {source} is not on this node"));
        if !self.is_sealed(source, manifest) {
            return Err(missing());
        }

        // A pulled image is sealed too, but may need a login, and its layers may not be verified.
        let verified = self.verified_layers(source)?;
        if !self.image(source, manifest)?.layers.iter().all(|layer| verified.contains(layer)) {
            return Err(missing());
        }

        self.link_blobs(namespace, source, manifest)?;
        self.seal(namespace, manifest)
    }

    fn link_blobs(&self, namespace: &str, source: &str, manifest: &Digest) -> Result<(), ImageError> {
        let dir = self.create_directory(namespace)?;
        let blobs = self.blobs_of(source, manifest)?;

        let _shared = self.store.lock_shared()?;
        let _alone = lock(&self.needed_at);
        for digest in blobs.iter().map(|(digest, _)| digest).chain([manifest]) {
            let (theirs, own) = (self.path(source, digest)?, self.path(namespace, digest)?);
            let size = length(&theirs).ok_or_else(|| ImageError::Missing(format!("{digest} was removed")))?;
            if length(&own) != Some(size) {
                self.make_room(&dir, size)?;
                self.link(&theirs, &own)?;
            }
        }
        Ok(())
    }
}
