//! Connections that go on in another protocol, such as WebSocket: from then on bytes go both ways.

use std::sync::Arc;

use bytes::Bytes;
use copepod_base::task;
use http::{HeaderValue, Method, Request, Response, StatusCode, header, response};
use hyper::{ext::Protocol, upgrade::OnUpgrade};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;

use super::{
    answer::AnswerBody,
    headers::{remove_hop_by_hop, upgrade_protocol},
};
use crate::{
    connection_facts::ConnectionFacts,
    metrics::RouteMetrics,
    pods::{PodStream, RequestGuard},
};

pub struct Upgrade {
    pub protocol: HeaderValue,
    client: OnUpgrade,
    /// The client speaks HTTP/2, and has asked as RFC 8441 says.
    is_extended: bool,
}

/// Takes what a client asks for out of its request.
pub fn take<T>(request: &mut Request<T>) -> Option<Upgrade> {
    if let Some(protocol) = request.extensions().get::<Protocol>() {
        let protocol = HeaderValue::from_str(protocol.as_str()).ok()?;
        let client = hyper::upgrade::on(&mut *request);
        // Pods are asked as HTTP/1.1 does it.
        *request.method_mut() = Method::GET;
        if protocol == "websocket" {
            // The pod answers with a number made of this one, which only the gateway sees.
            let key = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, rand::random::<[u8; 16]>());
            request.headers_mut().insert(header::SEC_WEBSOCKET_KEY, HeaderValue::try_from(key).ok()?);
        }
        return Some(Upgrade { protocol, client, is_extended: true });
    }
    let protocol = upgrade_protocol(request.headers(), request.version())?;
    Some(Upgrade { protocol, client: hyper::upgrade::on(request), is_extended: false })
}

/// The pod has agreed. Returns what the client is told.
pub fn connect(
    mut head: response::Parts,
    (mut pod, first): (PodStream, Bytes),
    upgrade: Upgrade,
    (guard, metrics): (RequestGuard, Arc<RouteMetrics>),
    connection: Arc<ConnectionFacts>,
) -> Response<AnswerBody> {
    remove_hop_by_hop(&mut head.headers);
    if upgrade.is_extended {
        head.status = StatusCode::OK;
        head.headers.remove(header::SEC_WEBSOCKET_ACCEPT);
    } else {
        head.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        head.headers.insert(header::UPGRADE, upgrade.protocol);
    }
    metrics.begin();
    task::isolated("upgraded connection", async move {
        let mut moved = (0, 0);
        match upgrade.client.await {
            Ok(client) => {
                let mut client = TokioIo::new(client);
                if client.write_all(&first).await.is_ok() {
                    moved = tokio::io::copy_bidirectional(&mut client, &mut pod).await.unwrap_or_default();
                }
            }
            Err(error) => tracing::debug!(%error, "an upgraded connection failed"),
        }
        metrics.end_connection(moved.0, moved.1 + first.len() as u64);
        // The pod is busy until now, and so is the client's connection.
        drop((guard, connection));
    });
    Response::from_parts(head, AnswerBody::empty())
}
