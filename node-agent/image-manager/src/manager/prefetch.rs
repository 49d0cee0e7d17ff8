//! Gets the images of pods that are not on this node yet. The view has nothing of them, so the leader sends what the
//! pulls need.

use copepod_api::{
    FromJson,
    pod::obstacles::PullFailureKind,
    pushed_images::{self, PushedImage},
    volume_copies::PrefetchedImage,
};
use copepod_interfaces::{ContainerPullPolicy, PullError, PullProgressCallback, pull_credentials};
use k8s_openapi::api::core::v1::Secret;
use serde::Deserialize;

use super::{ImageManager, with_login_advice};

impl ImageManager {
    pub async fn prefetch(
        &self,
        namespace: &str,
        image: &PrefetchedImage,
        on_progress: PullProgressCallback<'_>,
    ) -> Result<(), PullError> {
        let fetched = self.fetch(namespace, image, on_progress).await;
        if fetched.as_ref().is_err_and(|error| error.kind == PullFailureKind::DiskFull) {
            self.make_room().await;
        }
        fetched.map_err(|error| with_login_advice(error, namespace, &image.reference))
    }

    async fn fetch(
        &self,
        namespace: &str,
        image: &PrefetchedImage,
        on_progress: PullProgressCallback<'_>,
    ) -> Result<(), PullError> {
        let invalid =
            |error: &dyn std::fmt::Display| PullError::new(PullFailureKind::Other, format!("invalid request: {error}"));
        if let Some((pushed, key)) = image.pushed.as_ref().zip(pushed_images::key_of(namespace, &image.reference)) {
            let pushed = PushedImage::deserialize(pushed).map_err(|error| invalid(&error))?;
            return Box::pin(self.pushed.ensure(&key, &pushed, on_progress)).await.map(drop);
        }
        let policy = match image.pull_policy.as_str() {
            "Always" => ContainerPullPolicy::Always,
            "Never" => ContainerPullPolicy::Never,
            _ => ContainerPullPolicy::IfNotPresent,
        };
        let mut credentials = Vec::new();
        for secret in &image.pull_secrets {
            credentials.extend(pull_credentials::parse(&Secret::from_value(secret).map_err(|error| invalid(&error))?));
        }
        self.pull(namespace, &image.reference, policy, &credentials, on_progress).await.map(drop)
    }
}
