//! The API server: Kubernetes' REST API over the cluster store and its views.
//!
//! One handler serves all kinds. The path of a request names an entry of the registry's catalog, and that entry says
//! which verbs exist, how tables look and which fields selectors may name. Reads are written from stored bytes without
//! decoding them. A write becomes one `Request` to the cluster store; a follower forwards it to the leader.

mod admin_routes;
mod audit;
mod audit_query;
mod auth;
mod callers;
mod certificates;
mod client_version;
mod connections;
mod discovery;
mod extension_proxy;
mod extensions;
mod flow_control;
mod frontend;
mod handler;
mod log_search;
mod login;
mod monitoring;
mod nodes;
mod objects;
mod openapi;
mod previews;
mod project_changes;
mod reboots;
mod request_line;
mod requests;
mod reviews;
mod route;
mod running_nodes;
#[cfg(test)]
mod tests;
mod token_request;
mod transactions;
mod tunnels;
mod upgrades;
mod volume_backups;
mod volume_commands;
mod watch_event_cache;
mod when_woken;

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use copepod_api::{
    Key, Request, StatusResult, Timestamp,
    acme::AcmeSetting,
    backups::{VolumeBackupQuery, VolumeBackupRoute},
    forecasts::ForecastReply,
    hazards::Hazard,
};
use copepod_store::{ClusterStore, View, cluster_store::BoxFuture};
use http::{HeaderMap, Method};

pub use audit::{AuditNotes, audited};
pub use audit_query::AuditSource;
pub use auth::browsers::check_origin;
pub use auth::oidc::OidcIssuers;
pub use auth::open_streams::deny_revoked_certificates;
pub use auth::revocations::{COMPLETE_LIST, REVOCATIONS, revocation_of, revocations_to_follow};
pub use auth::tokens::{AccountKeysCache, user::USERS};
pub use connections::client_issuers::ClientIssuers;
pub use connections::routes::ServerRoutes;
pub use connections::serve::{ClientAddress, listen, serve};
pub use extensions::aggregation::{API_SERVICES, availability, front_proxy};
pub use extensions::own_requests;
pub use extensions::own_write_reviews::{OwnWrite, OwnWriteReview, WebhookVerdict};
pub use extensions::webhooks::Webhooks;
pub use flow_control::defaults::all as flow_defaults;
pub use nodes::image_chunks::{ImageResponse, PushedImageReader};
pub use nodes::pull_secrets::PullSecretLookup;
pub use objects::node_leases::LeaseReaderHook;
pub use requests::leader_forwarding::Forwarder;
pub use running_nodes::still_runs;
pub use token_request::pod_token;
pub use transactions::{
    diagnostics::{DiagnosticsSource, DiskQuestion, ProblemsForm, ProblemsQuestion, ReceiverTrial},
    history::HistorySource,
};
pub use tunnels::{
    ChannelFrame, ExecQuery, LogQuery, LogSearchQuery, LogStream, PortForwardQuery, RequestLogQuery, TunnelChannels,
    Tunnels,
};
pub use volume_commands::VolumeCaller;

/// The first argument with which a server starts its own binary to change a Compose project.
pub const PROJECT_CHANGE_COMMAND: &str = "project-change";

/// What the API server needs besides the cluster store.
#[derive(Clone, Default)]
pub struct ApiServerConfig {
    /// Forwards writes to the leader. Without it (a single server, a test) a follower refuses them.
    pub forwarder: Option<Forwarder>,
    /// Is called before the Leases of nodes are read, and periodically while they are watched.
    pub lease_readers: Option<LeaseReaderHook>,
    /// The console, at `/console/`.
    pub console: Option<StaticFiles>,
    /// Without it, `/copepod/v1/project-changes` is not served.
    pub self_connection: Option<SelfConnection>,
    /// Without it, questions about the past are refused.
    pub history: Option<HistorySource>,
    /// Without it, no write has hazards.
    pub review: Option<Reviewer>,
    /// Without it, `/copepod/v1/plan` is not served.
    pub plan: Option<Forecaster>,
    /// Without it, `/copepod/v1/diagnosis`, `/copepod/v1/alerts` and `/copepod/v1/disks` are not served.
    pub diagnostics: Option<Arc<dyn DiagnosticsSource>>,
    pub oidc: Arc<OidcIssuers>,
    /// Without it, `/copepod/v1/audit` is not served.
    pub audit: Option<AuditSource>,
    /// Without it, `/copepod/v1/acme` and `/copepod/v1/site` are not served.
    pub certificates: Option<Arc<dyn CertificateEndpoint>>,
    /// Without it, `/copepod/v1/upgrade` and `/copepod/v1/reboot` are not served.
    pub upgrades: Option<Arc<dyn UpgradeEndpoint>>,
    /// Without it, `/copepod/v1/volume-backups` is not served.
    pub volume_backups: Option<Arc<dyn VolumeBackupEndpoint>>,
    /// The handlers of the volume commands. They get authorized requests with a `VolumeCaller`, on the leader.
    pub volume_commands: Option<axum::Router>,
    /// Further routes. They get only the requests of administrators, on the server that has received them.
    pub admin_routes: Option<axum::Router>,
}

/// How a client on this machine connects to this server.
#[derive(Clone)]
pub struct SelfConnection {
    pub listen: SocketAddr,
    /// Returns the CA certificates that are trusted at the moment.
    pub authority_pem: Arc<dyn Fn() -> String + Send + Sync>,
}

/// Answers authorized calls about the certificates of applications, on the leader.
pub trait CertificateEndpoint: Send + Sync {
    /// Returns the `AcmeStatus`.
    fn status(&self) -> BoxFuture<'_, StatusResult<serde_json::Value>>;
    /// Stores or removes the cluster's setting, and returns the new `AcmeStatus`.
    fn change(&self, setting: Option<AcmeSetting>) -> BoxFuture<'_, StatusResult<serde_json::Value>>;
    /// Returns the `SiteReport` of an Ingress.
    fn report<'a>(&'a self, namespace: &'a str, name: &'a str) -> BoxFuture<'a, StatusResult<serde_json::Value>>;
    /// Retries the failed orders of an Ingress.
    fn retry<'a>(&'a self, namespace: &'a str, name: &'a str) -> BoxFuture<'a, StatusResult<serde_json::Value>>;
}

/// Answers `copepod upgrade` and `copepod reboot`, for users who are authorized.
pub trait UpgradeEndpoint: Send + Sync {
    /// Called on any server, and with `asks_nodes` on the leader.
    fn status(&self, asks_nodes: bool) -> BoxFuture<'_, serde_json::Value>;
    /// Called on the leader.
    fn command(&self, message: Bytes) -> BoxFuture<'_, StatusResult<serde_json::Value>>;
    /// Returns the latest reboot. Called on any server.
    fn reboot_status(&self) -> BoxFuture<'_, StatusResult<serde_json::Value>>;
    /// Carries out a `RebootCommand`. Called on the leader.
    fn reboot_command(&self, message: Bytes, user: String) -> BoxFuture<'_, StatusResult<serde_json::Value>>;
}

/// Answers authorized questions about the backups of PVCs, on the leader.
pub trait VolumeBackupEndpoint: Send + Sync {
    /// `view` is the one that authorized the user, who has the permission in all namespaces if `is_cluster_wide`.
    fn answer(
        &self,
        view: View,
        user: String,
        route: VolumeBackupRoute,
        query: VolumeBackupQuery,
        is_cluster_wide: bool,
    ) -> BoxFuture<'_, StatusResult<axum::response::Response>>;
}

/// Says what requests would lead to, given which objects the user may read and whether the user still waits. It may
/// block. A function, because it takes the controllers.
pub type Forecaster = Arc<
    dyn Fn(&View, &[Request], &dyn Fn(&Key) -> bool, &dyn Fn() -> bool) -> StatusResult<ForecastReply> + Send + Sync,
>;

/// Returns the hazards of requests, given the objects that they leave unchanged, those that they restore from a backup,
/// and those that the user may read. It fails if the requests cannot work. It may block.
pub type Reviewer = fn(
    &View,
    &[Request],
    &BTreeSet<Key>,
    &BTreeSet<Key>,
    Timestamp,
    &dyn Fn(&Key) -> bool,
) -> StatusResult<Vec<Hazard>>;

/// Answers requests for files that are the same for everybody. A function, so that whoever changes a file compiles the
/// binary and not the server.
pub type StaticFiles = fn(&Method, &str, &HeaderMap) -> http::Response<Bytes>;

/// The routes of the whole API.
pub fn router(store: Arc<dyn ClusterStore>, tunnels: Arc<dyn Tunnels>, config: ApiServerConfig) -> ServerRoutes {
    handler::routes(frontend::ApiFrontend::new(store, tunnels, config))
}
