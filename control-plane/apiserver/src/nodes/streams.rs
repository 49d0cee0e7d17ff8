//! Streams between clients and pods: exec, attach and port-forward.
//!
//! A client upgrades its connection to WebSocket or SPDY/3.1; a tunnel to the pod's node carries the same bytes as
//! frames of numbered channels. This module finds the pod and checks the request, opens the tunnel, and only then
//! upgrades the connection, so that an error is an ordinary HTTP response.

mod connect_admission;
pub mod one_way_websocket;
mod options;
mod other_user;
mod port_forward;
mod remote_command;
mod websocket;

use std::future::Future;

use axum::{
    body::Body,
    extract::{FromRequestParts, Request, ws::WebSocketUpgrade},
    response::Response,
};
use copepod_api::{Key, Status, StatusResult, User, resource::PODS};
use copepod_base::task;
use http::{
    HeaderMap, HeaderName, HeaderValue, StatusCode,
    header::{CONNECTION, UPGRADE},
};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use crate::{
    flow_control::permits::StreamPermit,
    frontend::ApiFrontend,
    nodes::spdy::SpdySession,
    objects::read,
    requests::{
        leader_forwarding::{self, StreamForwardOutcome},
        query::Query,
        request_info::RequestInfo,
        response,
    },
    tunnels::{ExecQuery, PortForwardQuery, byte_stream, target},
};

pub use connect_admission::ask as ask_webhooks;

const SPDY: &str = "SPDY/3.1";
const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// Whether the subresource is a stream to the pod's node.
pub fn is_stream(info: &RequestInfo) -> bool {
    info.entry.kind.resource() == PODS && ["exec", "attach", "portforward"].contains(&&*info.subresource)
}

/// Runs a command in a container, attaches to its process, or forwards connections to ports.
pub async fn answer(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    info: &RequestInfo,
    query: &Query,
) -> StatusResult<Response> {
    let key = Key::new(PODS, info.namespace.as_str(), info.name.as_str());
    let view = read::view(&*front.store, None).await?;
    let pod = view.object(&key).ok_or_else(|| Status::not_found(&key.resource, &info.name))?;
    let stream = match &*info.subresource {
        "portforward" => StreamRequest::Forward(target::forward_query(pod)?, options::ports(query)?),
        subresource => {
            let mut command = options::exec(pod, query, subresource == "attach")?;
            other_user::admit(&front.access.at(&view), user, pod, &mut command)?;
            StreamRequest::Exec(command)
        }
    };
    // Only the leader has sessions with agents.
    let forwarder = front.config.forwarder.as_ref();
    let request = match leader_forwarding::forward_streaming(&front.store, forwarder, user, request).await? {
        StreamForwardOutcome::Here(request) => request,
        StreamForwardOutcome::Done(response) => return Ok(response),
    };
    let warnings = connect_admission::ask(front, user, info, query).await?;
    let place = front.stream_limiter.take()?;
    let mut response = match stream {
        StreamRequest::Exec(query) => exec(front, request, query, place).await?,
        StreamRequest::Forward(query, ports) => {
            let target =
                port_forward::PortForwardTarget { store: front.store.clone(), tunnels: front.tunnels.clone(), query };
            forward(request, target, ports, place).await?
        }
    };
    response::warn(&mut response, warnings.iter().map(String::as_str));
    Ok(response)
}

enum StreamRequest {
    Exec(ExecQuery),
    Forward(PortForwardQuery, Vec<u16>),
}

async fn exec(front: &ApiFrontend, request: Request, query: ExecQuery, place: StreamPermit) -> StatusResult<Response> {
    let streams = remote_command::CommandStreams::of(&query);
    match UpgradeRequest::of(request).await? {
        UpgradeRequest::WebSocket(upgrade, headers) => {
            let upgrade = websocket::negotiate_protocol(*upgrade, &headers, websocket::REMOTE_COMMAND)?;
            let link = front.tunnels.exec(query).await?;
            Ok(upgrade.on_upgrade(move |socket| async move {
                remote_command::over_websocket(socket, link, streams).await;
                drop(place);
            }))
        }
        UpgradeRequest::Spdy(upgrade, headers) => {
            let (protocol, version) = spdy_protocol(&headers, &remote_command::SPDY_PROTOCOLS)?;
            let link = front.tunnels.exec(query).await?;
            Ok(spdy(upgrade, protocol, move |session| async move {
                remote_command::over_spdy(session, link, streams, version).await;
                drop(place);
            }))
        }
    }
}

async fn forward(
    request: Request,
    target: port_forward::PortForwardTarget,
    ports: Vec<u16>,
    place: StreamPermit,
) -> StatusResult<Response> {
    match UpgradeRequest::of(request).await? {
        UpgradeRequest::WebSocket(upgrade, headers) => {
            let upgrade = websocket::negotiate_protocol(*upgrade, &headers, websocket::PORT_FORWARD)?;
            let is_tunnel = upgrade.selected_protocol().is_some_and(|protocol| protocol == websocket::SPDY_TUNNEL);
            if !is_tunnel && ports.is_empty() {
                return Err(Status::bad_request("query parameter \"ports\" is required"));
            }
            Ok(upgrade.on_upgrade(move |socket| async move {
                if !is_tunnel {
                    port_forward::over_websocket(socket, target, ports).await;
                } else if let Ok(session) = SpdySession::new(byte_stream::of_websocket(socket)) {
                    port_forward::over_spdy(session, target).await;
                }
                drop(place);
            }))
        }
        UpgradeRequest::Spdy(upgrade, headers) => {
            let (protocol, _) = spdy_protocol(&headers, &[("portforward.k8s.io", 1)])?;
            Ok(spdy(upgrade, protocol, move |session| async move {
                port_forward::over_spdy(session, target).await;
                drop(place);
            }))
        }
    }
}

/// The protocol that a client wants to upgrade its connection to.
enum UpgradeRequest {
    WebSocket(Box<WebSocketUpgrade>, HeaderMap),
    Spdy(OnUpgrade, HeaderMap),
}

impl UpgradeRequest {
    async fn of(request: Request) -> StatusResult<UpgradeRequest> {
        let (mut parts, _) = request.into_parts();
        let wanted = parts.headers.get(UPGRADE).and_then(|name| name.to_str().ok()).unwrap_or_default();
        if wanted.eq_ignore_ascii_case(SPDY) {
            let upgrade = parts.extensions.remove::<OnUpgrade>();
            let upgrade =
                upgrade.ok_or_else(|| Status::bad_request("this connection cannot be upgraded to SPDY/3.1"))?;
            return Ok(UpgradeRequest::Spdy(upgrade, parts.headers));
        }
        if !wanted.eq_ignore_ascii_case("websocket") {
            return Err(Status::bad_request("Upgrade request required"));
        }
        let upgrade = WebSocketUpgrade::from_request_parts(&mut parts, &())
            .await
            .map_err(|error| Status::bad_request(format!("failed to upgrade the connection: {error}")))?;
        Ok(UpgradeRequest::WebSocket(Box::new(upgrade), parts.headers))
    }
}

/// The first of the client's protocols that is supported. A client that names none speaks the oldest.
fn spdy_protocol(headers: &HeaderMap, ours: &[(&'static str, u8)]) -> StatusResult<(Option<&'static str>, u8)> {
    let mut wanted = headers
        .get_all(STREAM_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .peekable();
    if wanted.peek().is_none() {
        return Ok((None, 1));
    }
    let found = wanted.find_map(|name| ours.iter().find(|(own, _)| *own == name));
    let names = || ours.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    let refused =
        || Status::new(403, "Forbidden", format!("unable to upgrade: choose one of the protocols {}", names()));
    found.map(|(name, version)| (Some(*name), *version)).ok_or_else(refused)
}

/// Upgrades to SPDY/3.1 and serves the session in a task of its own.
fn spdy<F>(
    upgrade: OnUpgrade,
    protocol: Option<&'static str>,
    serve: impl FnOnce(SpdySession) -> F + Send + 'static,
) -> Response
where
    F: Future<Output = ()> + Send,
{
    task::isolated("SPDY session", async move {
        match upgrade.await {
            Ok(connection) => match SpdySession::new(TokioIo::new(connection)) {
                Ok(session) => serve(session).await,
                Err(error) => tracing::warn!(%error, "failed to start a SPDY session; closing the connection"),
            },
            Err(error) => tracing::debug!(%error, "a connection was not switched"),
        }
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(SPDY));
    if let Some(protocol) = protocol {
        headers.insert(STREAM_PROTOCOL, HeaderValue::from_static(protocol));
    }
    response
}
