//! Watches over a WebSocket, as dashboards in browsers and the Java client of Fabric8 open them: a message for each event.

use axum::{
    extract::{
        FromRequestParts, Request,
        ws::{Message, WebSocket, WebSocketUpgrade},
    },
    response::Response,
};
use bytes::{Buf, Bytes};
use futures::StreamExt;
use http::header::{CONTENT_TYPE, SEC_WEBSOCKET_PROTOCOL, UPGRADE};

use crate::flow_control::permits::StreamLimiter;

/// A client has nothing to say.
const MESSAGE_BYTES_MAX: usize = 4096;

/// Turns the response to a watch into a WebSocket if the request asks for one. If the server has too many of them, the
/// plain response stays, which clients outside browsers fall back to.
pub async fn upgrade_if_asked(request: Request, watch: Response, limiter: &StreamLimiter) -> Response {
    if !request.headers().contains_key(UPGRADE) {
        return watch;
    }
    let (mut parts, _) = request.into_parts();
    let (Ok(upgrade), Ok(permit)) = (WebSocketUpgrade::from_request_parts(&mut parts, &()).await, limiter.take())
    else {
        return watch;
    };
    // A browser that sends its token as a protocol must name another one too, and expects it back. It changes nothing.
    let offered = parts.headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|protocols| protocols.to_str().ok());
    let first = offered.and_then(|protocols| protocols.split(',').next()).map(|protocol| protocol.trim().to_owned());
    upgrade.protocols(first).max_message_size(MESSAGE_BYTES_MAX).on_upgrade(async move |mut socket| {
        send_events(&mut socket, watch).await;
        // A client that has disconnected needs no close message.
        let _ = socket.send(Message::Close(None)).await;
        drop(permit);
    })
}

async fn send_events(socket: &mut WebSocket, watch: Response) -> Option<()> {
    let is_json = watch.headers().get(CONTENT_TYPE)? == "application/json";
    let mut pieces = watch.into_body().into_data_stream();
    loop {
        tokio::select! {
            piece = pieces.next() => {
                let mut piece = piece?.ok()?;
                while !piece.is_empty() {
                    socket.send(take_event(&mut piece, is_json)?).await.ok()?;
                }
            }
            said = socket.recv() => if matches!(said?.ok()?, Message::Close(_)) { return None },
        }
    }
}

/// A piece of a watch has whole events: lines of JSON, or messages of protobuf behind their length.
fn take_event(piece: &mut Bytes, is_json: bool) -> Option<Message> {
    if is_json {
        let end = piece.iter().position(|byte| *byte == b'\n')?;
        return piece.split_to(end + 1).try_into().ok().map(Message::Text);
    }
    let length = piece.try_get_u32().ok()? as usize;
    (length <= piece.len()).then(|| Message::Binary(piece.split_to(length)))
}
