//! Aggregation: requests for the groups of extension API servers are proxied to them.
//!
//! An extension API server runs behind a service of the cluster. Like a webhook it is reached through a tunnel to the
//! node of one of its pods. Both sides authenticate by certificate. This server's certificate names the front proxy, so
//! the extension API server may trust the headers that name the user.

mod aggregated_path;
pub mod api_services;
pub mod availability;
pub mod discovery_cache;
pub mod discovery_v2;
pub mod openapi_documents;

use std::sync::Arc;

use copepod_api::{Key, Timestamp, resource::SECRETS};
use copepod_identity::FrontProxyAuthority;
use copepod_store::View;
use copepod_transport::{Stream, tls::ServerTrust};
use rustls::ClientConfig;
use serde_json::Value;
use tokio_rustls::client::TlsStream;

pub use aggregated_path::AggregatedPath;
pub use api_services::{API_SERVICES, ApiServiceRegistrations, RemoteApiServer};

use crate::{
    Tunnels,
    extensions::https_client::{self, HttpsAddress},
};

/// The extension API server that serves a path, if there is one.
pub fn find_server(view: &View, path: &str) -> Option<(AggregatedPath, RemoteApiServer)> {
    let parts = AggregatedPath::of(path)?;
    let remote = ApiServiceRegistrations::of(view).remote(&parts.group, &parts.version)?.clone();
    Some((parts, remote))
}

/// Connects to the extension API server as the front proxy.
pub(crate) async fn connect(
    view: &View,
    tunnels: &dyn Tunnels,
    remote: &RemoteApiServer,
) -> Result<TlsStream<Box<dyn Stream>>, String> {
    let tls = tls(view, remote)?;
    HttpsAddress::of_service(&remote.namespace, &remote.service, remote.port).connect_with(view, tunnels, tls).await
}

/// The authority that issues the front proxy's certificates, by which extension API servers recognize this cluster's
/// servers.
pub fn front_proxy(view: &View) -> Result<FrontProxyAuthority, String> {
    let secret = view
        .object(&Key::new(SECRETS, FrontProxyAuthority::NAMESPACE, FrontProxyAuthority::SECRET))
        .ok_or_else(|| "the cluster has no front proxy CA yet; it is created once a leader is elected".to_owned())?;
    let secret: Value = serde_json::from_slice(&secret.bytes()).map_err(|error| error.to_string())?;
    FrontProxyAuthority::read(&secret).map_err(|error| error.to_string())
}

/// The client certificate is issued for this one connection. That costs little next to the handshake, and nothing has
/// to be renewed or follow a change of the authority.
fn tls(view: &View, remote: &RemoteApiServer) -> Result<Arc<ClientConfig>, String> {
    let client_certificate = front_proxy(view)?.issue(Timestamp::now()).map_err(|error| error.to_string())?;
    let trust = match remote.insecure_skip_tls_verify {
        true => ServerTrust::any(),
        false => https_client::trust_roots(remote.ca_bundle.as_deref())?,
    };
    https_client::tls_config(trust, &client_certificate).map(Arc::new)
}

impl RemoteApiServer {
    /// The name that its certificate must contain, and that requests put into `Host`.
    pub fn host(&self) -> String {
        format!("{}.{}.svc", self.service, self.namespace)
    }
}
