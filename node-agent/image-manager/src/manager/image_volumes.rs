//! Image volumes (KEP-4639), which show the files of an image read-only.

use std::{collections::BTreeMap, path::PathBuf};

use copepod_interfaces::{BackendError, ContainerPullPolicy, PullError};
use copepod_volumes::VolumeError;
use k8s_openapi::api::core::v1::{ImageVolumeSource, Pod};

use super::ImageManager;

/// The directories of a pod's image volumes, by volume name.
pub type ImageVolumePaths = BTreeMap<String, PathBuf>;

fn sources(pod: &Pod) -> impl Iterator<Item = (&str, &ImageVolumeSource)> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| Some((volume.name.as_str(), volume.image.as_ref()?)))
}

/// The id under which the image is in use. Ids of containers never contain a dot.
fn id(pod: &Pod, volume: &str) -> String {
    format!("{}.{volume}", pod.metadata.uid.as_deref().unwrap_or_default())
}

impl ImageManager {
    /// Pulls missing images like those of containers, and mounts them.
    pub async fn mount_volumes(&self, pod: &Pod) -> Result<ImageVolumePaths, VolumeError> {
        let mut images = ImageVolumePaths::new();
        for (volume, source) in sources(pod) {
            let missing = |what: String| VolumeError::Missing { volume: volume.to_owned(), what };
            let reference = source.reference.as_deref().unwrap_or_default();
            let policy = match source.pull_policy.as_deref() {
                Some("Always") => ContainerPullPolicy::Always,
                Some("Never") => ContainerPullPolicy::Never,
                _ => ContainerPullPolicy::IfNotPresent,
            };
            let store = &self.backend;
            let image = self.ensure(pod, reference, policy, &|_| ()).await.map_err(|error| match error {
                PullError::InvalidName(why) | PullError::NeverPull(why) | PullError::Failed(why) => missing(why),
            })?;
            let path = store.volume(&image, &id(pod, volume)).await.map_err(|error| missing(error.0))?;
            if path.as_os_str().is_empty() {
                return Err(missing("this node's container runtime does not support image volumes".to_owned()));
            }
            images.insert(volume.to_owned(), path);
        }
        Ok(images)
    }

    pub async fn release_volumes(&self, pod: &Pod) -> Result<(), BackendError> {
        for (volume, _) in sources(pod) {
            self.backend.release(&id(pod, volume)).await?;
        }
        Ok(())
    }
}
