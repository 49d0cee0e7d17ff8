//! Extracts from an image's configuration what an apply needs.

use copepod_api::compose::lifecycle::ImageMetadata;
use copepod_oci::{ImageError, StoredImage};

pub(crate) fn of(image: StoredImage) -> Result<ImageMetadata, ImageError> {
    let health_check = image
        .config
        .health_check
        .map(serde_json::from_value)
        .transpose()
        .map_err(|error| ImageError::Malformed(format!("the image's HEALTHCHECK is invalid: {error}")))?;

    Ok(ImageMetadata {
        volumes: image.config.volumes,
        health_check,
        id: Some(image.id.to_string()),
        created: image.created.and_then(|time| time.parse().ok()),
        architecture: image.architecture,
    })
}
