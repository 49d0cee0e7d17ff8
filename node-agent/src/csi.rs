//! Connects CSI drivers (`copepod_csi`) with the agent: its pods, and what the cluster is told.

mod expansion;
mod health;
mod node_objects;
mod pod_volumes;
mod publish_options;
mod volume_limits;

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use copepod_csi::{CsiDrivers, CsiPublications, KubeletDirectory};
use tokio::sync::{Notify, watch};

pub use self::pod_volumes::{mount, unmount};
use crate::{AgentConfig, agent::NodeAgent, pods::worker::WorkerMessage};

/// How often volumes are measured, published again where their drivers ask for it, and grown if that has failed.
const REFRESH_EVERY: Duration = Duration::from_secs(60);

pub struct NodeCsi {
    directory: KubeletDirectory,
    /// False for a hollow node.
    takes_drivers: bool,
    drivers: Arc<CsiDrivers>,
    pub publications: CsiPublications,
    /// Signalled when an attachment of this node has changed.
    pub attachments: watch::Sender<()>,
    in_use: node_objects::VolumesInUse,
    /// Signalled when a pod has left a volume that is still staged.
    lingers: Notify,
    sizes: expansion::ExpandedSizes,
    pub stats: health::LastVolumeStats,
}

impl NodeCsi {
    pub fn new(config: &AgentConfig) -> NodeCsi {
        let path = config.kubelet_dir.clone().unwrap_or_else(|| config.data_dir.join("kubelet"));
        let directory = KubeletDirectory::at(path);
        NodeCsi {
            takes_drivers: config.kubelet_dir.is_some(),
            drivers: Arc::new(CsiDrivers::new(directory.clone())),
            publications: CsiPublications::open(&config.name, directory.clone(), crate::csi_markers(&config.run_dir)),
            directory,
            attachments: watch::Sender::default(),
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

    /// The uids of the pods that have volumes of drivers.
    pub fn pods(&self) -> BTreeSet<String> {
        self.publications.all().into_iter().map(|record| record.pod_uid).collect()
    }
}

/// Runs for as long as the agent does.
pub async fn serve(agent: &NodeAgent) {
    let csi = &agent.machine.csi;
    if !csi.takes_drivers {
        return std::future::pending().await;
    }
    let wake_pods = async {
        loop {
            let _ = tokio::time::timeout(REFRESH_EVERY, csi.drivers.changed()).await;
            let workers = if csi.directory.has_known_drivers() { agent.handles() } else { Vec::new() };
            for worker in workers.iter().filter(|it| copepod_volumes::may_need_driver(&it.view.borrow().spec)) {
                let _ = worker.messages.send(WorkerMessage::RefreshVolumes);
            }
        }
    };
    tokio::join!(
        csi.drivers.watch(),
        node_objects::keep(&agent.machine),
        wake_pods,
        health::keep_measured(agent),
        pod_volumes::keep_unstaging(&agent.machine)
    );
}
