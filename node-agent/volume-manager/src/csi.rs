//! Connects CSI drivers (`copepod_csi`) with the agent: its pods, and what the cluster is told.

mod expansion;
mod health;
mod node_objects;
mod pod_volumes;
mod publish_options;
mod volume_limits;
mod volume_views;

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use copepod_api::csi::CsiVolumeId;
use copepod_assignments::NodeViewReader;
use copepod_cluster_client::{ApiClient, EventRecorder, ServiceAccountTokens};
use copepod_csi::{CsiDrivers, CsiPublications, KubeletDirectory, proto::NodeGetVolumeStatsResponse};
use copepod_host::NodeInfo;
use copepod_interfaces::PodRef;
use tokio::sync::Notify;

/// How often volumes are measured, published again where their drivers ask for it, and grown if that has failed.
const REFRESH_EVERY: Duration = Duration::from_secs(60);

pub struct NodeCsi {
    node: String,
    view: NodeViewReader,
    api: ApiClient,
    events: Arc<EventRecorder>,
    tokens: Arc<ServiceAccountTokens>,
    directory: KubeletDirectory,
    /// False for a hollow node.
    takes_drivers: bool,
    drivers: Arc<CsiDrivers>,
    publications: CsiPublications,

    in_use: node_objects::VolumesInUse,
    /// Signalled when a pod has left a volume that is still staged.
    lingers: Notify,
    sizes: expansion::ExpandedSizes,
    stats: health::LastVolumeStats,
}

impl NodeCsi {
    /// Without `kubelet_dir`, the node takes no drivers. `markers` says which volumes were mounted since the machine started.
    pub fn new(
        node: &NodeInfo,
        kubelet_dir: Option<&Path>,
        markers: PathBuf,
        view: NodeViewReader,
        api: ApiClient,
        events: Arc<EventRecorder>,
        tokens: Arc<ServiceAccountTokens>,
    ) -> NodeCsi {
        let path = kubelet_dir.map_or_else(|| node.data_dir.join("kubelet"), Path::to_owned);
        let directory = KubeletDirectory::at(path);
        NodeCsi {
            takes_drivers: kubelet_dir.is_some(),
            drivers: Arc::new(CsiDrivers::new(directory.clone())),
            publications: CsiPublications::open(&node.name, directory.clone(), markers),
            directory,
            node: node.name.clone(),
            view,
            api,
            events,
            tokens,
            in_use: Default::default(),
            lingers: Notify::new(),
            sizes: Default::default(),
            stats: Default::default(),
        }
    }

    /// Where a `hostPath` is on this machine. A pod that names the kubelet's directory may be a driver.
    pub fn host_path(&self, named: &Path) -> io::Result<PathBuf> {
        let Some(path) = self.directory.translate(named).filter(|_| self.takes_drivers) else {
            return Ok(named.to_owned());
        };
        self.directory.create()?;
        self.directory.share_mounts()?;
        Ok(path)
    }

    /// Where the volumes of drivers are mounted for a pod.
    pub fn mounts_of(&self, uid: &str) -> Vec<PathBuf> {
        self.publications.of_pod(uid).iter().map(|record| self.publications.path(record)).collect()
    }

    /// What the driver last reported of a volume.
    pub fn volume_stats(&self, id: &CsiVolumeId) -> Option<NodeGetVolumeStatsResponse> {
        self.stats.get(id)
    }

    /// Runs for as long as the agent does. Calls `refresh_pods` when a driver may have work for their volumes.
    pub async fn serve(&self, refresh_pods: impl Fn(), pod_by_uid: impl Fn(&str) -> Option<PodRef>) {
        if !self.takes_drivers {
            return std::future::pending().await;
        }
        let wake_pods = async {
            loop {
                let _ = tokio::time::timeout(REFRESH_EVERY, self.drivers.changed()).await;
                if self.directory.has_known_drivers() {
                    refresh_pods();
                }
            }
        };
        tokio::join!(
            self.drivers.watch(),
            node_objects::keep(self),
            wake_pods,
            health::keep_measured(self, pod_by_uid),
            pod_volumes::keep_unstaging(self)
        );
    }

    /// The uids of the pods that have volumes of drivers.
    pub fn pods(&self) -> BTreeSet<String> {
        self.publications.all().into_iter().map(|record| record.pod_uid).collect()
    }
}
