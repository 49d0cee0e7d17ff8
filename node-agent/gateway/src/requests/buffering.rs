//! Reads a request's body before a pod is asked.
//!
//! WSGI and PHP applications read as many bytes as `Content-Length` says, and take a body without it for an empty one. So such a
//! body is buffered and gets its length, unless it is known to be a stream, whose client waits for answers before it ends.

use http::{HeaderMap, StatusCode, header};
use http_body::Body;
use http_body_util::BodyExt;

use super::{ClientRequest, routing::RoutedRequest};
use crate::{
    pods::{BodyFailure, IncomingBody},
    proxy::Proxy,
    refusal::{Refusal, refuse},
    spool::{BUFFERED_BYTES_MAX, Spool, SpoolRefusal},
    table::{CompiledAction, CompiledBackend, RoutingTable},
};

/// The beginnings of the content types of gRPC, of Connect's streams, and of events.
const STREAM_TYPES: [&str; 3] = ["application/grpc", "application/connect+", "text/event-stream"];

/// Whether a message says that its parts are to be forwarded as they come.
pub fn is_stream(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).map_or(&b""[..], |kind| kind.as_bytes());
    STREAM_TYPES.iter().any(|own| kind.get(..own.len()).is_some_and(|start| start.eq_ignore_ascii_case(own.as_bytes())))
        || headers.get("incremental").is_some_and(|value| value.as_bytes().starts_with(b"?1"))
}

pub fn is_wanted(table: &RoutingTable, action: &CompiledAction, request: &ClientRequest) -> bool {
    if !matches!(request.body(), IncomingBody::Streamed(_)) || is_stream(request.headers()) {
        return false;
    }
    // A server that speaks HTTP/2 needs no length.
    let needs_length = |backend: &CompiledBackend| table.backend(&backend.name).is_some_and(|it| !it.speaks_http2());
    let by_default = || request.body().size_hint().exact().is_none() && action.weighted_backends().any(needs_length);
    action.source.buffers_requests.unwrap_or_else(by_default)
}

/// Trailers are dropped, as a body with a length has none.
pub async fn read_whole(proxy: &Proxy, routed: &RoutedRequest<'_>, request: &mut ClientRequest) -> Result<(), Refusal> {
    let action = &routed.action.source;
    let lease = proxy.spool_space.lease(action.namespace().unwrap_or_default(), routed.caller.address);
    let mut spool = Spool::new(lease, u64::MAX);
    let advice = match action.buffers_requests {
        Some(true) => "turn proxy-request-buffering off",
        _ => "send it with Content-Length",
    };

    let declared = request.body().size_hint().lower();
    spool.check_length(declared).await.map_err(|error| no_room(error, advice))?;

    while let Some(frame) = request.body_mut().frame().await {
        let Ok(data) = frame?.into_data() else { break };
        if action.body_bytes_max > 0 && spool.n_unread() + data.len() as u64 > action.body_bytes_max {
            return Err(BodyFailure::TooLarge.into());
        }
        spool.append(&data).await.map_err(|error| no_room(error, advice))?;
    }
    request.headers_mut().remove(header::TRAILER);
    *request.body_mut() = IncomingBody::Spooled(Box::new(spool));
    Ok(())
}

fn no_room(error: SpoolRefusal, advice: &str) -> Refusal {
    match error {
        SpoolRefusal::TooLarge => refuse(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the body is larger than the gateway can buffer ({} GiB); {advice}", BUFFERED_BYTES_MAX >> 30),
        ),
        SpoolRefusal::Busy => refuse(StatusCode::SERVICE_UNAVAILABLE, "the gateway has no room to buffer the body now"),
        SpoolRefusal::DiskShort => refuse(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("the node's disk is too full for the gateway to buffer the body; {advice}, or try again later"),
        ),
        SpoolRefusal::Disk(error) => {
            tracing::warn!(%error, "failed to buffer a request body; the client gets 500");
            refuse(StatusCode::INTERNAL_SERVER_ERROR, "the gateway failed to buffer the body")
        }
    }
}

impl From<BodyFailure> for Refusal {
    fn from(failure: BodyFailure) -> Refusal {
        let status = match failure {
            BodyFailure::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            BodyFailure::Broken => StatusCode::BAD_REQUEST,
            BodyFailure::Stalled => StatusCode::REQUEST_TIMEOUT,
            BodyFailure::Lost => StatusCode::INTERNAL_SERVER_ERROR,
        };
        refuse(status, failure.to_string())
    }
}
