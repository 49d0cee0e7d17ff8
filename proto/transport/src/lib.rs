//! Connections of HTTP and gRPC, compiled once for all crates.
//!
//! hyper and tonic are generic over the stream, the body and the connector, and each combination is another copy of a
//! whole protocol in the program. So each generic function here only boxes its arguments, for one that is not generic.
//! Those return boxed futures: the body of an `async fn` would be compiled by every crate that awaits it.
//!
//! The API server's port, its forwarding to the leader, and the gateway have copies of their own, for speed.

pub mod grpc;
pub mod http1;
pub mod pool;

use bytes::Bytes;
use http_body_util::{BodyExt, combinators::UnsyncBoxBody};
use tokio::io::{AsyncRead, AsyncWrite};
use tower::BoxError;

/// What a connection runs over.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for S {}

/// What is sent with a request or a response.
pub trait Body: hyper::body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static {}
impl<B: hyper::body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static> Body for B {}

type BoxBody = UnsyncBoxBody<Bytes, BoxError>;

fn box_body(body: impl Body) -> BoxBody {
    body.map_err(Into::into).boxed_unsync()
}

#[cfg(test)]
mod tests;
