//! What the admin API and the leader's schedules share of backups: the way to volumes, repositories, and schedules.

pub(crate) mod destination;
pub(crate) mod schedule;
pub(crate) mod volumes;

use std::sync::Arc;

use copepod_replica::Replica;

use crate::{
    grpc::node_tunnels::NodeTunnels, membership::key_directory::KeyDirectory, raft_cluster_store::RaftClusterStore,
};

/// What a server needs to take a backup.
pub struct ClusterBackups {
    pub replica: Replica,
    pub store: Arc<RaftClusterStore>,
    pub keys: KeyDirectory,
    pub tunnels: Arc<NodeTunnels>,
}
