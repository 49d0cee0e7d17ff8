//! What a backend is asked to remove of the images that no container uses.

use std::{collections::BTreeSet, time::Duration};

use copepod_api::pushed_images::complete_name;

/// One round of image garbage collection. The images that were unused for the longest time are removed first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageGcRequest {
    /// How many bytes to free.
    pub bytes: u64,
    /// Whether to keep the image that was used before the one in use of the same repository. A rollback needs it, and
    /// on a full disk it could not be fetched or unpacked again.
    pub keeps_previous: bool,
    /// `imageMinimumGCAge`: an image that was used within this time stays in any case.
    pub minimum_age: Duration,
    /// `imageMaximumGCAge`: an image that was unused for this time is removed, however much space is free. Zero means
    /// never.
    pub maximum_age: Duration,
    /// These images stay in any case.
    pub needed: NeededImages,
}

/// The images that kept releases or the node's pods refer to, as digests and complete names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NeededImages(BTreeSet<String>);

impl ImageGcRequest {
    /// Returns whether the request cannot remove any image.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0 && self.maximum_age.is_zero()
    }
}

impl NeededImages {
    /// Accepts digests and references.
    pub fn new<'a>(images: impl IntoIterator<Item = &'a str>) -> NeededImages {
        NeededImages(images.into_iter().filter_map(identity).collect())
    }

    /// Returns whether a digest or a reference is that of a needed image.
    pub fn contains(&self, image: &str) -> bool {
        identity(image).is_some_and(|identity| self.0.contains(&identity))
    }
}

/// Returns the digest of a reference if it has one, because a tag beside it has no effect.
fn identity(image: &str) -> Option<String> {
    match image.split_once('@') {
        Some((_, digest)) => Some(digest.to_owned()),
        None if image.starts_with("sha256:") => Some(image.to_owned()),
        None => complete_name(image),
    }
}
