//! HTTP/2 with pods: a few connections to each, on which the requests of a thread share the room.
//!
//! It is spoken with h2 itself: hyper's client would add a channel and a task to each request. Pods are not pinged, which gRPC servers
//! punish by closing a quiet stream's connection; TCP finds out when their machine is gone.

mod body;

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
};

pub use body::Http2Body;
use bytes::Bytes;
use copepod_base::task;
use h2::{
    Reason,
    client::{Builder, SendRequest},
};
use http::{
    HeaderMap, HeaderName, Request, Uri, Version, header, response,
    uri::{Authority, PathAndQuery, Scheme},
};
use http_body::Body;

use super::{PodBackend, PodError, PodRequest, PodStream, RequestBody, balancing::Endpoint, message::RequestLength};

/// For each thread: servers read a connection with one processor, and wait for the slowest of its streams.
const CONNECTIONS_MAX: usize = 4;

/// With more requests than these under way another connection is opened.
const STREAMS_WANTED_MAX: usize = 32;

/// Room for what pods send before it is read: for streams that are fast, and not for all to fill.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 4 << 20;

/// Until the pod has said how many streams it takes (RFC 9113, section 6.5.2).
const FIRST_STREAMS_MAX: usize = 100;

/// As with HTTP/1.1.
const HEAD_BYTES_MAX: u32 = 256 * 1024;

#[derive(Debug, Default)]
pub struct Http2Connections {
    open: Mutex<Vec<Http2Connection>>,
    /// Whoever finds no connection opens one for all who wait.
    opening: tokio::sync::Mutex<()>,
}

#[derive(Clone, Debug)]
struct Http2Connection {
    sender: SendRequest<Bytes>,
    n_streams: Arc<AtomicUsize>,
}

/// Counts a stream until its answer has been read.
#[derive(Debug)]
struct StreamGuard(Arc<AtomicUsize>);

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Http2Connection {
    fn n_streams(&self) -> usize {
        self.n_streams.load(Ordering::Relaxed)
    }

    /// It has ended, or the pod has said that it takes no more streams.
    fn is_over(&mut self) -> bool {
        matches!(self.sender.poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Err(_)))
    }
}

impl Http2Connections {
    /// The least loaded. `None` if another one is wanted.
    fn find(&self, is_enough: bool) -> Option<Http2Connection> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain_mut(|connection| !connection.is_over());
        let least = open.iter().min_by_key(|connection| connection.n_streams())?;
        let has_room = least.n_streams() < STREAMS_WANTED_MAX || open.len() >= CONNECTIONS_MAX;
        (has_room || is_enough).then(|| least.clone())
    }

    async fn open_another(
        &self,
        backend: &PodBackend,
        endpoint: &Endpoint,
        seconds: u32,
    ) -> Result<Http2Connection, PodError> {
        let _opening = self.opening.lock().await;
        if let Some(connection) = self.find(false) {
            return Ok(connection);
        }
        match open(backend, endpoint, seconds).await {
            Ok(connection) => {
                self.open.lock().unwrap_or_else(PoisonError::into_inner).push(connection.clone());
                Ok(connection)
            }
            // A full connection is better than none.
            Err(error) => self.find(true).ok_or(error),
        }
    }
}

async fn open(backend: &PodBackend, endpoint: &Endpoint, connect_seconds: u32) -> Result<Http2Connection, PodError> {
    let stream = PodStream::connect(backend, endpoint, connect_seconds).await?;
    let handshake = Builder::new()
        .enable_push(false)
        .initial_max_send_streams(FIRST_STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .handshake(stream);
    let (sender, connection) = handshake.await.map_err(PodError::unreached)?;
    task::isolated("pod connection", async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "an HTTP/2 connection to a pod failed");
        }
    });
    Ok(Http2Connection { sender, n_streams: Arc::default() })
}

/// Sends a request, and returns with the head of the answer.
pub async fn ask(
    backend: &PodBackend,
    endpoint: &Endpoint,
    request: &PodRequest,
    body: RequestBody,
) -> Result<(response::Parts, Http2Body), PodError> {
    let connections = &endpoint.connections().http2;
    let mut connection = match connections.find(false) {
        Some(connection) => connection,
        // Boxed, as most requests should not carry the room of a handshake about.
        None => Box::pin(connections.open_another(backend, endpoint, request.connect_seconds)).await?,
    };
    let begun = connection.sender.send_request(head(backend, endpoint, request, &body)?, body.is_end_stream());
    let (answer, stream) = begun.map_err(PodError::unreached)?;
    connection.n_streams.fetch_add(1, Ordering::Relaxed);
    let guard = StreamGuard(connection.n_streams);
    let upload = body::upload(body, stream);
    let answer = answer.await.map_err(|error| {
        // A pod that ends tells which streams it has not begun with, and h2 gives this error to those alone.
        let is_declined = error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM);
        if is_declined && error.is_remote() { PodError::unreached(error) } else { PodError::broken(error) }
    });
    let (head, stream) = answer?.into_parts();
    endpoint.has_answered();
    let body = Http2Body::new(&head.headers, stream, upload, guard);
    Ok((head, body))
}

fn head(
    backend: &PodBackend,
    endpoint: &Endpoint,
    request: &PodRequest,
    body: &RequestBody,
) -> Result<Request<()>, PodError> {
    let mut headers = request.headers.clone();
    let authority = headers.remove(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let scheme = if backend.tls()?.is_some() { Scheme::HTTPS } else { Scheme::HTTP };
    let written = request.written_target.as_deref().and_then(|written| PathAndQuery::try_from(written).ok());
    let uri = Uri::builder().scheme(scheme).path_and_query(written.unwrap_or_else(|| request.target.clone()));
    let uri = match authority {
        Some(authority) => uri.authority(authority),
        None => uri.authority(endpoint.address.to_string()),
    };
    remove_connection_headers(&mut headers);
    if let Some(client) = &request.client_headers {
        headers.extend(client.fields.iter().cloned());
    }
    if let RequestLength::Bytes(length) = RequestLength::of(request, body) {
        headers.entry(header::CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    let mut head = Request::new(());
    *head.method_mut() = request.method.clone();
    *head.uri_mut() = uri.build().map_err(PodError::unreached)?;
    *head.version_mut() = Version::HTTP_2;
    *head.headers_mut() = headers;
    Ok(head)
}

/// A route's filter may have set them, and HTTP/2 has none (RFC 9113, section 8.2.2).
fn remove_connection_headers(headers: &mut HeaderMap) {
    let is_forbidden = |name: &&HeaderName| match name.as_str() {
        "connection" | "keep-alive" | "proxy-connection" | "transfer-encoding" | "upgrade" => true,
        "te" => headers[*name] != "trailers",
        _ => false,
    };
    for name in headers.keys().filter(is_forbidden).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}
