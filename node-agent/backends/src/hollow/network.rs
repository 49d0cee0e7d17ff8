//! A simulated network, which only assigns addresses.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    sync::{Arc, Mutex},
};

use copepod_base::lock;
use copepod_interfaces::{BackendError, ClusterNetworkState, NetworkBackend, PodNetworkRequest, PodRef};
use k8s_openapi::api::core::v1::Pod;

/// Called with the state of the data path whenever it would be applied.
pub type DataPathObserver = Arc<dyn Fn(&ClusterNetworkState) + Send + Sync>;

pub struct HollowNetwork {
    told: Option<DataPathObserver>,
    given: Mutex<AddressPool>,
    /// Updates of the data path wait while a test holds this.
    pub gate: tokio::sync::Mutex<()>,
}

struct AddressPool {
    next: Ipv4Addr,
    addresses: BTreeMap<String, Ipv4Addr>,
}

impl HollowNetwork {
    pub fn new(first: Ipv4Addr, told: Option<DataPathObserver>) -> HollowNetwork {
        HollowNetwork {
            told,
            gate: Default::default(),
            given: Mutex::new(AddressPool { next: first, addresses: BTreeMap::new() }),
        }
    }
}

#[tonic::async_trait]
impl NetworkBackend for HollowNetwork {
    async fn attach(&self, pod: &PodNetworkRequest, _: &Path) -> Result<Vec<IpAddr>, BackendError> {
        let mut given = lock(&self.given);
        if let Some(address) = given.addresses.get(&pod.pod.uid) {
            return Ok(vec![IpAddr::V4(*address)]);
        }
        let address = given.next;
        given.next = Ipv4Addr::from_bits(address.to_bits().wrapping_add(1));
        given.addresses.insert(pod.pod.uid.clone(), address);
        Ok(vec![IpAddr::V4(address)])
    }

    async fn detach(&self, pod: &PodRef) -> Result<(), BackendError> {
        lock(&self.given).addresses.remove(&pod.uid);
        Ok(())
    }

    async fn adopt(&self, pod: &PodNetworkRequest, addresses: &[IpAddr], _: Option<&Path>) -> Result<(), BackendError> {
        if let Some(IpAddr::V4(address)) = addresses.first() {
            lock(&self.given).addresses.insert(pod.pod.uid.clone(), *address);
        }
        Ok(())
    }

    fn addresses(&self, pod: &PodRef) -> Vec<IpAddr> {
        lock(&self.given).addresses.get(&pod.uid).map(|address| IpAddr::V4(*address)).into_iter().collect()
    }

    async fn apply(&self, cluster: &ClusterNetworkState) -> Result<(), BackendError> {
        let _open = self.gate.lock().await;
        if let Some(told) = &self.told {
            told(cluster);
        }
        Ok(())
    }

    fn resolv_conf(&self, _: &Pod) -> String {
        "nameserver 10.96.0.10\n".into()
    }
}
