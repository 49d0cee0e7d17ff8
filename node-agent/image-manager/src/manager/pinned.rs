//! Images that a release has pinned. They come from this node's store, from another node, or else from their registry.

use std::collections::BTreeSet;

use copepod_api::{
    pod::obstacles::PullFailureKind,
    pulled_images::{self, ImageOffer, StoredTag},
};
use copepod_images::ImageError;
use copepod_interfaces::{
    ContainerImageConfig, ContainerPullPolicy, PullError, PullProgressCallback, RegistryAuthConfig, pull_credentials,
};
use k8s_openapi::api::core::v1::{Pod, Secret};

use super::{ImageManager, with_login_advice};

/// Returns the late pin of a container that was created with a bare tag.
pub(super) fn late_pin<'a>(pod: &'a Pod, container: &str, image: &str) -> Option<&'a str> {
    let pin = pod.metadata.annotations.as_ref()?.get(&pulled_images::late_pin_key(container))?;
    pulled_images::is_pin_of(pin, image).then_some(pin)
}

impl ImageManager {
    /// Asks the registry for the digest of a tag.
    pub async fn resolve(&self, namespace: &str, reference: &str, secrets: &[Secret]) -> Result<String, PullError> {
        let credentials: Vec<_> = secrets.iter().flat_map(pull_credentials::parse).collect();
        self.backend
            .resolve(reference, &credentials)
            .await
            .map_err(|error| with_login_advice(error, namespace, reference))
    }

    /// Returns what is stored under a tag, if a namespace with these pull Secrets may use it.
    pub async fn find(
        &self,
        namespace: &str,
        reference: &str,
        uids: &BTreeSet<String>,
    ) -> Result<Option<StoredTag>, PullError> {
        self.backend.find(reference, &self.logins_of(namespace, uids)).await
    }

    /// Prepares an image for another node, if a namespace with these pull Secrets may use it.
    pub async fn offer(
        &self,
        namespace: &str,
        reference: &str,
        uids: &BTreeSet<String>,
    ) -> Result<ImageOffer, ImageError> {
        let image = reference.parse()?;
        let logins = self.logins_of(namespace, uids);
        let namespace = namespace.to_owned();
        let rights = self.pushed.rights.clone();
        self.pushed.with_blobs(move |blobs| blobs.offer(&namespace, &image, &logins, &rights)).await
    }

    /// Gets an image that was not pushed. Other nodes send only the images of releases.
    pub(super) async fn pull(
        &self,
        namespace: &str,
        reference: &str,
        policy: ContainerPullPolicy,
        credentials: &[RegistryAuthConfig],
        tell: PullProgressCallback<'_>,
    ) -> Result<ContainerImageConfig, PullError> {
        let is_pinned = pulled_images::unpinned(reference).is_some();
        if is_pinned {
            if let Ok(image) =
                self.backend.ensure(namespace, reference, ContainerPullPolicy::Never, credentials, tell).await
            {
                return Ok(image);
            }
            if let Some(image) = Box::pin(self.pushed.copy_pulled(namespace, reference, credentials, tell)).await {
                return Ok(image);
            }
        }

        match self.backend.ensure(namespace, reference, policy, credentials, tell).await {
            Err(error) if !reference.contains('@') && policy != ContainerPullPolicy::Always => {
                self.stored_pin_of(namespace, reference, credentials, tell).await.ok_or(error)
            }
            // A manifest that states a digest needs no pin, but may be part of a release too.
            Err(error)
                if !is_pinned && ![PullFailureKind::AccessDenied, PullFailureKind::NeverPull].contains(&error.kind) =>
            {
                Box::pin(self.pushed.copy_pulled(namespace, reference, credentials, tell)).await.ok_or(error)
            }
            Err(error) => Err(self.explain_lost_pin(error, namespace, reference, credentials).await),
            pulled => pulled,
        }
    }

    /// Returns the image that this node has pulled for a pin of a tag. The store does not have it under the tag itself.
    async fn stored_pin_of(
        &self,
        namespace: &str,
        tag: &str,
        credentials: &[RegistryAuthConfig],
        tell: PullProgressCallback<'_>,
    ) -> Option<ContainerImageConfig> {
        let stored = self.backend.find(tag, credentials).await.ok()??;
        let pin = pulled_images::pinned(tag, &stored.digest?)?;
        self.backend.ensure(namespace, &pin, ContainerPullPolicy::Never, credentials, tell).await.ok()
    }

    /// Adds the way out if the pinned digest is gone, as after a restore onto nodes on which the image was built again.
    async fn explain_lost_pin(
        &self,
        error: PullError,
        namespace: &str,
        reference: &str,
        credentials: &[RegistryAuthConfig],
    ) -> PullError {
        let Some((tag, _)) = pulled_images::unpinned(reference) else { return error };

        let stored = self.backend.find(tag, credentials).await.ok().flatten();
        let advice = if stored.is_some_and(|stored| stored.is_imported) {
            format!("this node has another import of {tag}, which `copepod apply -n {namespace}` releases")
        } else if error.kind == PullFailureKind::NotFound {
            format!("`copepod apply --pull -n {namespace}` releases the current image of {tag}")
        } else {
            return error;
        };
        PullError::new(error.kind, format!("{error}; a release has pinned this digest; {advice}"))
    }

    /// The store recognizes a Secret by its uid or its password. This node has only the passwords of its own pods.
    fn logins_of(&self, namespace: &str, uids: &BTreeSet<String>) -> Vec<RegistryAuthConfig> {
        let view = self.view.current();
        let known = view.all::<Secret>().filter(|(place, _)| &*place.namespace == namespace);

        let others = uids.iter().map(|uid| RegistryAuthConfig {
            registry: String::new(),
            username: String::new(),
            password: String::new(),
            secret: uid.clone(),
        });
        known.flat_map(|(_, secret)| pull_credentials::parse(&secret)).chain(others).collect()
    }
}
