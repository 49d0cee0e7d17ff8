//! Extracts from an image's configuration what the conversion of a Compose file needs.

use copepod_api::compose::lifecycle::ImageMetadata;
use copepod_oci::{ImageError, ImageRunConfig};

pub(crate) fn of(config: ImageRunConfig) -> Result<ImageMetadata, ImageError> {
    let health_check = config
        .health_check
        .map(serde_json::from_value)
        .transpose()
        .map_err(|error| ImageError::Malformed(format!("the image's HEALTHCHECK is invalid: {error}")))?;
    Ok(ImageMetadata { volumes: config.volumes, health_check })
}
