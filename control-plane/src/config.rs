//! The settings of a server.

use std::{net::SocketAddr, path::PathBuf};

use copepod_api::cluster_network::NetworkSettings;
use copepod_apiserver::StaticFiles;
use copepod_history::HistoryLimits;

use crate::leader::certificates::acme::AcmeSettings;

pub struct ServerConfig {
    /// Unique among the servers.
    pub name: String,
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
    /// `host:port` under which nodes, clients and other servers reach this one.
    pub advertise: String,
    /// The cluster to join. Without it, a server with an empty disk begins a new cluster. A member looks for
    /// the others there if their addresses have changed.
    pub join: Option<JoinTarget>,
    /// Network settings for a new cluster, as far as they differ from the defaults. Those of an existing cluster must
    /// agree with them.
    pub network: NetworkSettings,
    /// Names and addresses under which clients know this server besides the one that it advertises.
    pub names: Vec<String>,
    /// The files of the console.
    pub console: Option<StaticFiles>,
    /// The authority that certificates for applications are ordered from. Without it, the cluster's own signs them.
    pub acme: Option<AcmeSettings>,
    pub history: HistoryLimits,
    /// An AuthenticationConfiguration with OIDC issuers.
    pub authentication_config: Option<PathBuf>,
    /// The first protects the data keys, and each may decrypt them. If empty, the source of the last start applies.
    pub encryption_keys: Vec<crate::key_source::EncryptionKeySource>,
    pub audit: copepod_audit::AuditSettings,
}

#[derive(Clone, Debug)]
pub struct JoinTarget {
    /// `host:port` of any server of the cluster.
    pub server: String,
    /// A member needs none.
    pub token: Option<String>,
}
