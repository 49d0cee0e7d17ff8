//! The images of the node, credentials for registries, pushed images, and image volumes.

pub(crate) mod image_volumes;
pub(crate) mod node_images;
pub(crate) mod pull_credentials;
pub(crate) mod pushed;

use k8s_openapi::api::core::v1::Pod;

use crate::{
    backends::interfaces::{ContainerImageConfig, ContainerPullPolicy, PullError, PullProgressCallback},
    machine_context::MachineContext,
};

/// The image that a name means to a pod: what was pushed to its namespace, or else what the node or a registry has.
pub async fn ensure(
    machine: &MachineContext,
    pod: &Pod,
    reference: &str,
    policy: ContainerPullPolicy,
    tell: PullProgressCallback<'_>,
) -> Result<ContainerImageConfig, PullError> {
    if let Some((key, image)) = pushed::meant_by(machine, pod, reference) {
        return Box::pin(pushed::ensure(machine, &key, &image, tell)).await;
    }
    let credentials = pull_credentials::pod_credentials(machine, pod);
    machine.backends.images.ensure(reference, policy, &credentials, tell).await
}
