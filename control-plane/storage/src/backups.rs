//! What the admin API and the leader's schedules share of backups: the way to volumes and objects, and the seal of schedules.

pub mod objects;
pub mod repository_cache;
pub mod seal;
pub mod volumes;

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use copepod_base::lock;
use copepod_membership::key_directory::KeyDirectory;
use copepod_replica::Replica;
use copepod_rpc::NodeTunnels;
use copepod_store::ClusterStore;
use tokio::sync::Notify;

/// What a server needs to take a backup.
pub struct ClusterBackups {
    pub replica: Replica,
    pub store: Arc<dyn ClusterStore>,
    pub keys: KeyDirectory,
    pub tunnels: Arc<NodeTunnels>,
    pub reads: BackupReads,
    /// Where schedules cache the file lists of large volumes.
    pub cache_dir: PathBuf,
    pub repositories: repository_cache::RepositoryCache,
}

/// The nodes that backups have turned to. The survey of volumes asks them again, so that it misses no loss that a backup
/// finds.
#[derive(Default)]
pub struct BackupReads {
    nodes: Mutex<BTreeSet<String>>,
    pub(crate) noted: Notify,
}

impl BackupReads {
    fn note(&self, node: &str) {
        lock(&self.nodes).insert(node.to_owned());
        self.noted.notify_one();
    }

    pub(crate) fn take(&self) -> BTreeSet<String> {
        std::mem::take(&mut *lock(&self.nodes))
    }
}
