//! What a backend is asked to remove of the images that no container uses.

use std::time::Duration;

/// One round of image garbage collection. The images that were unused for the longest time are removed first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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
}

impl ImageGcRequest {
    /// Returns whether the request cannot remove any image.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0 && self.maximum_age.is_zero()
    }
}
