//! Logs over a WebSocket: browsers cannot read a response that does not end.

use axum::{
    extract::{Request, ws::Message},
    response::Response,
};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use copepod_api::{Status, StatusResult};
use futures::StreamExt;
use http::header::UPGRADE;

use super::{UpgradeRequest, websocket};
use crate::{flow_control::permits::StreamPermit, tunnels::LogStream};

/// Binary messages, or text messages in base64.
const PROTOCOLS: &[&str] = &["binary.k8s.io", "base64.binary.k8s.io"];

pub fn is_upgrade(request: &Request) -> bool {
    request.headers().contains_key(UPGRADE)
}

/// Sends all bytes as messages and closes the connection.
pub async fn send_over_websocket(
    request: Request,
    mut bytes: LogStream,
    place: StreamPermit,
) -> StatusResult<Response> {
    let UpgradeRequest::WebSocket(upgrade, headers) = UpgradeRequest::of(request).await? else {
        return Err(Status::bad_request("this endpoint supports plain HTTP and WebSocket, but not SPDY/3.1"));
    };
    let upgrade = websocket::negotiate_protocol(*upgrade, &headers, PROTOCOLS)?;
    let is_text = upgrade.selected_protocol().is_some_and(|protocol| protocol == PROTOCOLS[1]);
    Ok(upgrade.on_upgrade(move |mut socket| async move {
        loop {
            tokio::select! {
                piece = bytes.next() => {
                    let Some(Ok(piece)) = piece else { break };
                    let message = match is_text {
                        true => Message::Text(BASE64.encode(&piece).into()),
                        false => Message::Binary(piece),
                    };
                    if socket.send(message).await.is_err() {
                        break;
                    }
                }
                // A client only sends pings, pongs and the close message.
                said = socket.recv() => if !matches!(said, Some(Ok(Message::Ping(_) | Message::Pong(_)))) { break },
            }
        }
        // A client that has disconnected needs no close message.
        let _ = socket.send(Message::Close(None)).await;
        drop(place);
    }))
}
