//! Aggregation: requests for the groups of extension API servers are proxied to them.
//!
//! An extension API server runs behind a service of the cluster. Like a webhook it is reached through a tunnel to the
//! node of one of its pods. Both sides authenticate by certificate. This server's certificate names the front proxy, so
//! the extension API server may trust the headers that name the user.

mod aggregated_path;
mod api_services;
pub mod availability;
pub mod discovery_cache;
pub mod openapi_documents;

use std::sync::Arc;

use axum::{body::Body, extract::Request, response::Response};
use copepod_api::{Key, Status, StatusResult, Timestamp, User, resource::SECRETS};
use copepod_identity::FrontProxyAuthority;
use copepod_store::View;
use copepod_transport::{http1, tls::ServerTrust};
use http::StatusCode;
use rustls::ClientConfig;
use serde_json::Value;
use tokio_rustls::client::TlsStream;

pub use aggregated_path::AggregatedPath;
pub use api_services::{API_SERVICES, ApiServiceRegistrations, RemoteApiServer};

use crate::{
    Tunnels,
    auth::authentication,
    extensions::https_client::{self, HttpsAddress},
    nodes::{
        proxy,
        streams::{self, byte_stream::AnyConnection},
    },
    objects::read,
    requests::{
        handler::ApiFrontend,
        leader_forwarding::{self, StreamForwardOutcome},
    },
};

/// The extension API server that serves a path, if there is one.
pub fn find_server(view: &View, path: &str) -> Option<(AggregatedPath, RemoteApiServer)> {
    let parts = AggregatedPath::of(path)?;
    let remote = ApiServiceRegistrations::of(view).remote(&parts.group, &parts.version)?.clone();
    Some((parts, remote))
}

/// Proxies a request to the extension API server on behalf of the user.
pub async fn answer(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    remote: &RemoteApiServer,
) -> StatusResult<Response> {
    // Only the leader has sessions with agents.
    let forwarder = front.config.forwarder.as_ref();
    let request = match leader_forwarding::forward_streaming(&*front.store, forwarder, user, request).await? {
        StreamForwardOutcome::Here(request) => request,
        StreamForwardOutcome::Done(response) => return Ok(response),
    };
    if !remote.is_available {
        return Err(Status::unavailable("service unavailable"));
    }
    let place = front.stream_limiter.take()?;
    let view = read::view(&*front.store, None).await?;
    let failed = |why: String| Status::unavailable(format!("error trying to reach service: {why}"));
    let connection = connect(&view, &*front.tunnels, remote);
    let handshake = http1::handshake(connection.await.map_err(failed)?).await;
    let (mut sender, connection) = handshake.map_err(|error| failed(error.to_string()))?;
    tokio::spawn(async move {
        let _ = connection.await;
        drop(place);
    });
    let path = request.uri().path().to_owned();
    let (mut passed_on, client) = proxy::forwarded_request(request, "", &path, &remote.host())?;
    authentication::write_user_headers(user, passed_on.headers_mut())?;
    let mut answered = sender.send_request(passed_on).await.map_err(|error| failed(error.to_string()))?;
    if answered.status() == StatusCode::SWITCHING_PROTOCOLS {
        streams::splice(client, hyper::upgrade::on(&mut answered));
        return Ok(answered.map(Body::new));
    }
    let mut response = answered.map(Body::new);
    proxy::remove_hop_by_hop_headers(response.headers_mut(), false);
    Ok(response)
}

/// Connects to the extension API server as the front proxy.
async fn connect(
    view: &View,
    tunnels: &dyn Tunnels,
    remote: &RemoteApiServer,
) -> Result<TlsStream<Box<dyn AnyConnection + Unpin>>, String> {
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
    fn host(&self) -> String {
        format!("{}.{}.svc", self.service, self.namespace)
    }
}
