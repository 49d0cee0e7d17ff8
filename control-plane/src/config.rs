//! The settings of a server.

use std::{net::SocketAddr, path::PathBuf};

use copepod_apiserver::StaticFiles;
use copepod_certificates::acme::AcmeSettings;
use copepod_controllers::server_flags::RebalancingDelay;
use copepod_history::HistoryLimits;
use copepod_membership::MemberSettings;

pub struct ServerConfig {
    pub member: MemberSettings,
    /// The name that this server gives its cluster.
    pub cluster_name: Option<String>,
    pub listen: SocketAddr,
    /// Names and addresses under which clients know this server besides the one that it advertises.
    pub names: Vec<String>,
    /// The files of the console.
    pub console: Option<StaticFiles>,
    /// The authority that certificates for applications are ordered from. Without it, the cluster's setting applies.
    pub acme: Option<AcmeSettings>,
    pub history: HistoryLimits,
    /// How long a node must have been ready before pods are moved to it. Without it, the cluster's setting applies.
    pub rebalancing_delay: Option<RebalancingDelay>,
    /// An AuthenticationConfiguration with OIDC issuers.
    pub authentication_config: Option<PathBuf>,
    /// How people sign in at those issuers.
    pub login_config: Option<PathBuf>,
    pub audit: copepod_audit::AuditSettings,
}
