//! The metrics and statistics that monitoring reads of a node.

mod agent_metrics;
mod cadvisor;
mod disks;
mod ephemeral_storage;
pub(crate) mod stats;
mod summary;
mod volume_stats;

use std::sync::Arc;

use copepod_api::MetricsPage;
use copepod_assignments::NodeViewReader;
use copepod_host::{AgentBackends, Host, NodeInfo};
use copepod_interfaces::{NetworkBackend, RuntimeBackend};
use copepod_pod_workers::PodWorkers;
use copepod_volume_manager::NodeCsi;
use serde_json::Value;

pub use self::disks::{ImageStoreDisk, NodeDisks};
use self::{disks::ScanPrecision, stats::NodeStatsSnapshot};

/// Measures the node and its pods. It keeps almost nothing between requests.
pub struct NodeMetrics {
    node: Arc<NodeInfo>,
    view: NodeViewReader,
    workers: Arc<PodWorkers>,
    csi: Arc<NodeCsi>,
    runtime: Arc<dyn RuntimeBackend>,
    network: Arc<dyn NetworkBackend>,
    host: Arc<dyn Host>,
    disks: Arc<NodeDisks>,
    rates: summary::CpuRates,
    walks: ephemeral_storage::EphemeralStorageScanner,
    silent: volume_stats::PendingStatfs,
}

impl NodeMetrics {
    pub fn new(
        node: Arc<NodeInfo>,
        view: NodeViewReader,
        workers: Arc<PodWorkers>,
        csi: Arc<NodeCsi>,
        disks: Arc<NodeDisks>,
        backends: &AgentBackends,
    ) -> NodeMetrics {
        NodeMetrics {
            node,
            view,
            workers,
            csi,
            runtime: backends.runtime.clone(),
            network: backends.network.clone(),
            host: backends.host.clone(),
            disks,
            rates: Default::default(),
            walks: Default::default(),
            silent: Default::default(),
        }
    }

    /// `/metrics` itself.
    pub(crate) async fn agent_page(&self, certificate_expiry: Option<copepod_api::Timestamp>) -> String {
        agent_metrics::page(self, certificate_expiry).await
    }

    /// The page below `/metrics` with this path, in Prometheus' text format.
    pub(crate) async fn page(&self, path: &[&str]) -> Option<String> {
        Some(match path {
            ["slis"] => agent_metrics::health_page(),
            ["cadvisor"] => cadvisor::page(self, &NodeStatsSnapshot::of(self).await),
            ["resource"] => summary::page(&NodeStatsSnapshot::of(self).await),
            ["gateway"] => self.network.gateway_metrics().await,
            ["probes"] => self.workers.counters().0.page(),
            ["disks"] => self.disk_page(None).await,
            ["disks", "rough"] => self.disk_page(Some(ScanPrecision::Rough)).await,
            ["disks", "exact"] => self.disk_page(Some(ScanPrecision::Exact)).await,
            ["disks", "volumes"] => self.disk_page(Some(ScanPrecision::ExactVolumes)).await,
            _ => return None,
        })
    }

    async fn disk_page(&self, precision: Option<ScanPrecision>) -> String {
        let mut page = MetricsPage::default();
        match precision {
            Some(precision) => self.disks.write_usage(precision, &mut page).await,
            None => self.disks.write_space(&mut page).await,
        }

        // The leader polls these pages and reads only the samples, which are shorter than their descriptions.
        page.finish().split_inclusive('\n').filter(|line| !line.starts_with('#')).collect()
    }

    pub(crate) async fn peers(&self) -> Value {
        self.network.peers().await
    }

    pub(crate) async fn reaches_peer(&self, name: &str) -> bool {
        self.network.reaches_peer(name).await
    }

    pub(crate) async fn summary(&self, is_short: bool) -> Value {
        summary::document(self, &NodeStatsSnapshot::of(self).await, is_short).await
    }
}
