//! The images of pods: from registries, pushed to the cluster, and as volumes.

mod base_layers;
pub(crate) mod image_volumes;
mod pinned;
mod prefetch;
pub(crate) mod pushed;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use copepod_api::{
    compose::lifecycle::ImageMetadata, config_copies::ConfigPins, pod::obstacles::PullFailureKind,
    registry_logins::login_command,
};
use copepod_assignments::NodeViewReader;
use copepod_cluster_client::EventRecorder;
use copepod_host::pod_ref;
use copepod_interfaces::{
    ContainerImageConfig, ContainerPullPolicy, ImageBackend, LayerDamage, PullError, PullProgress,
    PullProgressCallback, pull_credentials,
};
use copepod_pods::{ImageDownload, spec};
use k8s_openapi::api::core::v1::{Container, Pod, Secret};

use self::pushed::NodePushedImages;

/// Gets the images that pods name.
pub struct ImageManager {
    backend: Arc<dyn ImageBackend>,
    pushed: Arc<NodePushedImages>,
    view: NodeViewReader,
    events: Arc<EventRecorder>,
    /// The image volumes that are mounted, by their ids.
    mounted: Mutex<BTreeMap<String, PathBuf>>,
}

impl ImageManager {
    pub fn new(
        backend: Arc<dyn ImageBackend>,
        pushed: Arc<NodePushedImages>,
        view: NodeViewReader,
        events: Arc<EventRecorder>,
    ) -> ImageManager {
        ImageManager { backend, pushed, view, events, mounted: Mutex::default() }
    }

    pub fn pushed(&self) -> &NodePushedImages {
        &self.pushed
    }

    /// Reads the metadata of the image that a pod with these pull Secrets would get from this node or a registry.
    pub async fn metadata(
        &self,
        namespace: &str,
        reference: &str,
        secrets: &[Secret],
    ) -> Result<ImageMetadata, PullError> {
        let credentials: Vec<_> = secrets.iter().flat_map(pull_credentials::parse).collect();
        self.backend
            .metadata(reference, &credentials)
            .await
            .map_err(|error| with_login_advice(error, namespace, reference))
    }

    /// Resolves an image, and pulls it if it is missing. With `ask`, the registry is asked even if there is a local image
    /// of that name. `on_received` gets the progress of a long download. Dropping the future cancels the pull.
    pub async fn ensure_image(
        &self,
        pod: &Pod,
        container: &Container,
        ask: bool,
        on_received: impl Fn(ImageDownload) + Send + Sync,
    ) -> Result<ContainerImageConfig, PullError> {
        let policy = match spec::pull_policy(container) {
            "Never" => ContainerPullPolicy::Never,
            _ if ask => ContainerPullPolicy::Always,
            _ => ContainerPullPolicy::IfNotPresent,
        };
        let reference = spec::image(container);
        if reference.trim().is_empty() {
            return Err(PullError::new(PullFailureKind::InvalidName, "the container has no image"));
        }
        let reference = pinned::late_pin(pod, &container.name, reference).unwrap_or(reference);
        let (pod_ref, place) = (pod_ref(pod), spec::field_path(pod, &container.name));
        let tell = |progress: PullProgress| {
            if let PullProgress::Received { bytes, total } = progress {
                on_received(ImageDownload { bytes, total });
            }
            if let Some((reason, text)) = told(reference, progress) {
                self.events.normal(&pod_ref, Some(&place), reason, text);
            }
        };
        let ensured = self.ensure(pod, reference, policy, &tell).await;
        if ensured.as_ref().is_err_and(|error| error.kind == PullFailureKind::DiskFull) {
            self.make_room().await;
        }
        ensured
    }

    /// Removes unused images before the next attempt of a pull. A large image may not fit although the disk is not short
    /// of space otherwise. All of them are removed, because a manifest does not state how large its layers are unpacked.
    async fn make_room(&self) {
        if let Err(error) = self.backend.collect(self.pushed.retention.request_room(u64::MAX)).await {
            tracing::warn!(%error, "failed to remove unused images");
        }
    }

    /// Checks whether a container has failed because its image is damaged on disk. Returns whether that was repaired.
    pub async fn repair(&self, pod: &Pod, container: &str, image: &ContainerImageConfig) -> bool {
        let found = self.backend.verify(image).await.unwrap_or_default();
        let place = spec::field_path(pod, container);
        for damage in &found {
            self.events.warning(&pod_ref(pod), Some(&place), "ImageDamaged", format!("Image {}: {damage}", image.id));
        }
        found.iter().any(|damage| matches!(damage, LayerDamage::Repaired { .. }))
    }

    /// The image that a name means to a pod: what was pushed to its namespace, or else what the node or a registry has.
    async fn ensure(
        &self,
        pod: &Pod,
        reference: &str,
        policy: ContainerPullPolicy,
        tell: PullProgressCallback<'_>,
    ) -> Result<ContainerImageConfig, PullError> {
        if let Some((key, image)) = self.pushed.meant_by(pod, reference) {
            return Box::pin(self.pushed.ensure(&key, &image, tell)).await;
        }
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let names = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
        let secrets = names
            .filter_map(|reference| self.view.current().secret(namespace, &reference.name, &ConfigPins::default()));
        let credentials: Vec<_> = secrets.flat_map(|secret| pull_credentials::parse(&secret)).collect();
        let pulled = self.pull(namespace, reference, policy, &credentials, tell).await;
        pulled.map_err(|error| with_login_advice(error, namespace, reference))
    }
}

/// Adds the command that stores a login, if one may help.
fn with_login_advice(error: PullError, namespace: &str, reference: &str) -> PullError {
    let purpose = match error.kind {
        PullFailureKind::AccessDenied => "if the image is private",
        PullFailureKind::RateLimited => "for a higher limit",
        _ => return error,
    };
    PullError { message: format!("{error}; {purpose}, run `{}`", login_command(reference, namespace)), ..error }
}

/// The event for the progress of a pull, worded as by kubelets.
fn told(image: &str, progress: PullProgress) -> Option<(&'static str, String)> {
    Some(match progress {
        PullProgress::Received { .. } => return None,
        PullProgress::Present => ("Pulled", format!("Container image \"{image}\" already present on machine")),
        PullProgress::Pulling { .. } => ("Pulling", format!("Pulling image \"{image}\"")),
        PullProgress::Pulled { bytes, took } => {
            let millis = took.as_millis();
            let took = match millis {
                0..1000 => format!("{millis}ms"),
                1000..60_000 => format!("{}s", millis as f64 / 1000.0),
                _ => format!("{}m{}s", millis / 60_000, (millis % 60_000) as f64 / 1000.0),
            };
            let size = bytes.map_or_else(String::new, |bytes| format!(" Image size: {bytes} bytes."));
            let text = format!("Successfully pulled image \"{image}\" in {took} ({took} including waiting).{size}");
            ("Pulled", text)
        }
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn how_long_an_image_took_is_said_as_people_read_it() {
        let told = |millis| {
            let (reason, text) =
                told("x:1", PullProgress::Pulled { bytes: Some(7), took: Duration::from_millis(millis) }).unwrap();
            assert_eq!(reason, "Pulled");
            text
        };
        let first = "Successfully pulled image \"x:1\" in 140ms (140ms including waiting). Image size: 7 bytes.";
        assert_eq!(told(140), first);
        assert!(told(2_500).contains(" in 2.5s (") && told(61_020).contains(" in 1m1.02s ("));
    }
}
