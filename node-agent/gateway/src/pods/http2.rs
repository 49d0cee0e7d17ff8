//! HTTP/2 with pods: a few connections to each, on which the requests of a thread share the room.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use http::{
    Request, Response, Uri, Version, header,
    uri::{Authority, Scheme},
};
use hyper::{
    body::Incoming,
    client::conn::http2::{Builder, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};

use super::{PodBackend, PodError, PodErrorKind, PodRequest, PodStream, RequestBody, balancing::Endpoint};

/// For each thread: servers read a connection with one processor, and wait for the slowest of its streams.
const CONNECTIONS_MAX: usize = 4;

/// With more requests than these under way another connection is opened.
const STREAMS_WANTED_MAX: usize = 32;

/// Room for what pods send before it is read: for streams that are fast, and not for all to fill.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 4 << 20;

/// Pods that do not answer this are gone.
const PING_AFTER: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub struct Http2Connections {
    open: Mutex<Vec<Http2Connection>>,
    /// Whoever finds no connection opens one for all who wait.
    opening: tokio::sync::Mutex<()>,
}

#[derive(Clone, Debug)]
struct Http2Connection {
    sender: SendRequest<RequestBody>,
    n_streams: Arc<AtomicUsize>,
}

/// Counts a stream until its answer has been read.
#[derive(Debug)]
pub struct StreamGuard(Arc<AtomicUsize>);

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Http2Connection {
    fn n_streams(&self) -> usize {
        self.n_streams.load(Ordering::Relaxed)
    }
}

impl Http2Connections {
    /// The least loaded. `None` if another one is wanted.
    fn find(&self, is_enough: bool) -> Option<Http2Connection> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|connection| !connection.sender.is_closed());
        let least = open.iter().min_by_key(|connection| connection.n_streams())?;
        let has_room = least.n_streams() < STREAMS_WANTED_MAX || open.len() >= CONNECTIONS_MAX;
        (has_room || is_enough).then(|| least.clone())
    }

    async fn get(&self, backend: &PodBackend, endpoint: &Endpoint) -> Result<Http2Connection, PodError> {
        if let Some(connection) = self.find(false) {
            return Ok(connection);
        }
        let _opening = self.opening.lock().await;
        if let Some(connection) = self.find(false) {
            return Ok(connection);
        }
        // Boxed, as most requests should not carry the room of a handshake about.
        match Box::pin(open(backend, endpoint)).await {
            Ok(connection) => {
                self.open.lock().unwrap_or_else(PoisonError::into_inner).push(connection.clone());
                Ok(connection)
            }
            // A full connection is better than none.
            Err(error) => self.find(true).ok_or(error),
        }
    }
}

async fn open(backend: &PodBackend, endpoint: &Endpoint) -> Result<Http2Connection, PodError> {
    let stream = PodStream::connect(backend, endpoint).await?;
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_AFTER)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(PodError::unreached)?;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "an HTTP/2 connection to a pod");
        }
    });
    Ok(Http2Connection { sender, n_streams: Arc::default() })
}

pub async fn ask(
    backend: &PodBackend,
    endpoint: &Endpoint,
    request: &PodRequest,
    body: RequestBody,
) -> Result<(Response<Incoming>, StreamGuard), PodError> {
    let mut connection = endpoint.connections().http2.get(backend, endpoint).await?;
    connection.n_streams.fetch_add(1, Ordering::Relaxed);
    let guard = StreamGuard(connection.n_streams.clone());
    connection.sender.ready().await.map_err(PodError::unreached)?;
    let authority = request.headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let scheme = if backend.tls()?.is_some() { Scheme::HTTPS } else { Scheme::HTTP };
    let uri = Uri::builder().scheme(scheme).path_and_query(request.target.clone());
    let uri = match authority {
        Some(authority) => uri.authority(authority),
        None => uri.authority(endpoint.address.to_string()),
    };
    let mut sent = Request::new(body);
    *sent.method_mut() = request.method.clone();
    *sent.uri_mut() = uri.build().map_err(PodError::unreached)?;
    *sent.version_mut() = Version::HTTP_2;
    *sent.headers_mut() = request.headers.clone();
    sent.headers_mut().remove(header::HOST);
    match connection.sender.try_send_request(sent).await {
        Ok(response) => {
            endpoint.has_answered();
            Ok((response, guard))
        }
        Err(mut error) => {
            let kind = if error.take_message().is_some() { PodErrorKind::Unreached } else { PodErrorKind::Broken };
            Err(PodError { kind, reason: error.into_error().to_string() })
        }
    }
}
