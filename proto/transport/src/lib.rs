//! Connections of HTTP and gRPC, compiled once for all crates, and what every HTTP client needs: trusted CAs, proxies,
//! redirects and limits.
//!
//! hyper and tonic are generic over the stream, the body and the connector, and each combination is another copy of a
//! whole protocol in the program. So each generic function here only boxes its arguments, for one that is not generic.
//! Those return boxed futures: the body of an `async fn` would be compiled by every crate that awaits it.
//!
//! The API server's port, its forwarding to the leader, and the gateway have copies of their own, for speed.

pub mod grpc;
pub mod http1;
pub mod page_offset;
pub mod pool;
pub mod proxy;
#[cfg(target_os = "linux")]
mod read_ahead;
pub mod redirect;
pub mod spdy;
pub mod tls;
#[cfg(target_os = "linux")]
pub mod watched_socket;
pub mod websocket_token;

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::{TryFutureExt, future::BoxFuture};
use http::{HeaderMap, header::RETRY_AFTER};
use http_body_util::{BodyExt, Collected, Limited, combinators::UnsyncBoxBody};
use tokio::io::{AsyncRead, AsyncWrite};
use tower::BoxError;

/// The most data of a remote command in one message. Each message costs every hop a few system calls and a wake-up.
/// With its headers, it fits into one HTTP/2 frame between a server and a node.
pub const STREAM_MESSAGE_BYTES: usize = 120 << 10;

/// How much TLS should encrypt before it writes to the socket: a message of a remote command, or an HTTP/2 frame between
/// a server and a node. With the 64 KiB of rustls, each would take two writes and an additional small packet.
pub const TLS_UNSENT_BYTES: usize = 132 << 10;

/// How much a WebSocket over TLS should read at once. It zeroes this much before each read, which yields one record.
pub const WEBSOCKET_READ_BYTES: usize = 16 << 10;

/// What a connection runs over.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for S {}

/// What is sent with a request or a response.
pub trait Body: hyper::body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static {}
impl<B: hyper::body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static> Body for B {}

/// Reads a whole body, and fails if it is longer than the limit.
pub fn read_body(body: impl Body, n_bytes_max: usize) -> BoxFuture<'static, Result<Bytes, BoxError>> {
    read_boxed(box_body(body), n_bytes_max)
}

fn read_boxed(body: BoxBody, n_bytes_max: usize) -> BoxFuture<'static, Result<Bytes, BoxError>> {
    Box::pin(Limited::new(body, n_bytes_max).collect().map_ok(Collected::to_bytes))
}

/// How long a response asks the client to wait. `Retry-After` is a number of seconds or a date.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let until_date =
        || Some(httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).unwrap_or_default());
    text.parse().ok().map(Duration::from_secs).or_else(until_date)
}

type BoxBody = UnsyncBoxBody<Bytes, BoxError>;

fn box_body(body: impl Body) -> BoxBody {
    body.map_err(Into::into).boxed_unsync()
}

#[cfg(test)]
mod tests;
