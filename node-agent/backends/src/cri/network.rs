//! The network with a CRI runtime: it attaches pods, and the agent still does services and DNS.

use std::{net::IpAddr, path::Path};

use copepod_interfaces::{BackendError, ClusterNetworkState, NetworkBackend, ObjectWarning, PodNetworkRequest, PodRef};
use k8s_openapi::api::core::v1::Pod;

use crate::embedded::network::EmbeddedNetworkBackend;

pub struct CriNetworkBackend(pub EmbeddedNetworkBackend);

#[tonic::async_trait]
impl NetworkBackend for CriNetworkBackend {
    async fn attach(&self, pod: &PodNetworkRequest, _: &Path) -> Result<Vec<IpAddr>, BackendError> {
        Err(BackendError(format!(
            "the network of pod {} is managed by the runtime's CNI, not by the agent",
            pod.pod.name
        )))
    }

    async fn detach(&self, _: &PodRef) -> Result<(), BackendError> {
        Ok(())
    }

    async fn adopt(&self, _: &PodNetworkRequest, _: &[IpAddr]) -> Result<(), BackendError> {
        Ok(())
    }

    async fn apply(&self, cluster: &ClusterNetworkState) -> Result<(), BackendError> {
        self.0.apply(cluster).await
    }

    async fn warnings(&self) -> Vec<ObjectWarning> {
        self.0.warnings().await
    }

    fn resolv_conf(&self, pod: &Pod) -> String {
        self.0.resolv_conf(pod)
    }

    /// But no `condition`: the runtime's network reports its state itself.
    async fn keep(&self) {
        self.0.keep().await;
    }
}
