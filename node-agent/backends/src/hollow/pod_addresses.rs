//! The network of a simulated local cluster: pods get addresses from their node's pod CIDR, and no packet flows.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
    sync::Mutex,
};

use copepod_api::cidr::IpNet;
use copepod_base::lock;
use copepod_interfaces::{BackendError, ClusterNetworkState, NetworkBackend, PodNetworkRequest, PodRef};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

#[derive(Default)]
pub struct PodCidrAddresses {
    /// The node's pod CIDR, once the cluster has assigned it.
    range: watch::Sender<Option<IpNet>>,
    /// The address of each pod, by its uid.
    given: Mutex<BTreeMap<String, IpAddr>>,
}

#[tonic::async_trait]
impl NetworkBackend for PodCidrAddresses {
    async fn attach(&self, pod: &PodNetworkRequest, _: &Path) -> Result<Vec<IpAddr>, BackendError> {
        let range = self.range.subscribe().wait_for(Option::is_some).await.ok().and_then(|range| *range);
        let range = range.ok_or("the node has no pod CIDR")?;

        let mut given = lock(&self.given);
        if let Some(address) = given.get(&pod.pod.uid) {
            return Ok(vec![*address]);
        }

        // On a real node, the first address is the pods' gateway.
        let taken: BTreeSet<IpAddr> = given.values().copied().collect();
        let free = range.hosts().skip(1).find(|address| !taken.contains(address));
        let address = free.ok_or_else(|| format!("no address is free in the node's pod CIDR {range}"))?;
        given.insert(pod.pod.uid.clone(), address);

        Ok(vec![address])
    }

    async fn detach(&self, pod: &PodRef) -> Result<(), BackendError> {
        lock(&self.given).remove(&pod.uid);
        Ok(())
    }

    /// Does nothing, because simulated pods end with their agent.
    async fn adopt(&self, _: &PodNetworkRequest, _: &[IpAddr], _: Option<&Path>) -> Result<(), BackendError> {
        Ok(())
    }

    fn addresses(&self, pod: &PodRef) -> Vec<IpAddr> {
        lock(&self.given).get(&pod.uid).copied().into_iter().collect()
    }

    async fn apply(&self, cluster: &ClusterNetworkState) -> Result<(), BackendError> {
        self.range.send_replace(cluster.peers.own.map(|(range, _)| range.into()));
        Ok(())
    }

    fn resolv_conf(&self, _: &Pod) -> String {
        String::new()
    }
}
