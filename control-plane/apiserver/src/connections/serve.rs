//! Connections: TLS, client certificates, HTTP/1.1 and HTTP/2.
//!
//! One port serves REST and gRPC. The user of the client certificate is put into the extensions of every request on the
//! connection, as a `User`; REST and gRPC handlers find it there. It is valid as long as the certificate is: later
//! requests are refused, and longer ones are cut off (`limited_stream`). A client without a certificate is
//! unauthenticated at first (`unauthenticated`).

use std::{convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use axum::{body::Body, response::Response};
use copepod_api::{Status, Timestamp, User};
use copepod_base::task;
use copepod_transport::{TLS_UNSENT_BYTES, watched_socket::WatchedSocket};
use futures::{
    FutureExt,
    future::{BoxFuture, OptionFuture},
};
use http::Request;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
};
use rustls::{ServerConfig, pki_types::CertificateDer};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::Instant,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::monitoring::metrics::CLIENT_CERTIFICATE_SECONDS;
use crate::{
    connections::{
        address_limit::{self, AddressLimiter, AddressSlot},
        client_issuers::ClientIssuers,
        cut_off::CutOff,
        limited_stream::LimitedStream,
        routes::ServerRoutes,
        unauthenticated::{UNAUTHENTICATED_MAX, UnauthenticatedClient, UnauthenticatedClients},
    },
    request_line::RequestLine,
    requests::users,
    when_woken::WhenWoken,
};

/// The number of connections that a server holds. Each costs some tens of kilobytes, and one agent, kubectl or
/// controller needs one.
const CONNECTIONS_MAX: usize = 20_000;

/// How long a client may take for the TLS handshake, and to send the headers of a request.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
const HEADER_READ_MAX: Duration = Duration::from_secs(15);

/// How often a silent connection is probed, and how long the answer may take.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the machine of a node may be silent. The fourth retransmission of a heartbeat that was lost arrives just
/// after four seconds, and is waited for.
const NODE_SILENCE_MAX: Duration = Duration::from_millis(4300);

/// The number of concurrent requests on one connection; a controller that watches every kind needs a few hundred.
const STREAMS_MAX: u32 = 1_000;

/// The same without a client certificate: the value of Kubernetes' API server, so clients with a token can cope with
/// it. HTTP/2 announces it when the connection begins, before any token has arrived.
const STREAMS_MAX_WITHOUT_CERTIFICATE: u32 = 100;

/// The size of a request's headers, path included: selectors that name hundreds of objects are part of them.
pub const HEADER_BYTES_MAX: u32 = 128 * 1024;

/// Nodes send the data of volumes, and each frame costs a write. Others keep HTTP/2's 16 KiB.
const NODE_FRAME_BYTES_MAX: u32 = 128 * 1024;

/// How much may be buffered for one stream: the cost of a client that does not read.
const UNSENT_BYTES_MAX: usize = 128 * 1024;

/// How long requests in flight may take to end after the client's certificate has expired, or after the time for an
/// unauthenticated client is over.
const DRAIN_MAX: Duration = Duration::from_secs(10);

/// How long requests in flight may take to end when the server stops. Watches never end by themselves.
const STOP_MAX: Duration = Duration::from_secs(1);

/// The pause before accepting again after the machine could not provide a socket.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The client's address, in the extensions of its requests.
#[derive(Clone, Copy, Debug)]
pub struct ClientAddress(pub SocketAddr);

/// Listens at an address. `[::]` stands for all addresses of both families, or those of IPv4 if the kernel has no IPv6.
pub fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let is_dual_stack = address.is_ipv6() && address.ip().is_unspecified();
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None) {
        Err(_) if is_dual_stack => return listen(SocketAddr::from(([0, 0, 0, 0], address.port()))),
        socket => socket?,
    };
    if is_dual_stack {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    // The kernel lowers this to `somaxconn`.
    socket.listen(i32::MAX)?;
    TcpListener::from_std(socket.into())
}

/// Serves until `stop`, then gives requests in flight a moment to end. The certificates in `tls` may be replaced
/// meanwhile; new connections use the new ones.
pub async fn serve(
    listener: TcpListener,
    tls: Arc<ArcSwap<ServerConfig>>,
    issuers: Arc<ClientIssuers>,
    routes: impl Into<ServerRoutes>,
    stop: CancellationToken,
) {
    let limits = ConnectionLimits {
        crowd: AddressLimiter::new(address_limit::CONNECTIONS_PER_ADDRESS_MAX),
        strangers: UnauthenticatedClients::new(UNAUTHENTICATED_MAX),
        issuers,
    };
    serve_with_limits(listener, tls, routes.into(), stop, limits).await;
}

/// The limits on connections by address and of unauthenticated clients.
#[derive(Clone)]
pub struct ConnectionLimits {
    pub issuers: Arc<ClientIssuers>,
    pub crowd: Arc<AddressLimiter>,
    pub strangers: Arc<UnauthenticatedClients>,
}

/// `serve` with other limits. The future is boxed so that the HTTP server is compiled in this crate, which is optimised
/// for speed, and not in the crate that awaits it.
pub fn serve_with_limits(
    listener: TcpListener,
    tls: Arc<ArcSwap<ServerConfig>>,
    routes: ServerRoutes,
    stop: CancellationToken,
    limits: ConnectionLimits,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => break,
                accepted = accept(&listener, &permits) => accepted,
            };
            let (stream, peer, permit) = accepted;
            let acceptor = TlsAcceptor::from(tls.load_full());
            let address_slot = limits.crowd.enter(peer.ip());
            let is_over_limit = address_slot.is_over_limit;
            let routes = if is_over_limit { address_limit::too_many_connections().into() } else { routes.clone() };
            let slots = (permit, address_slot);
            let connection = serve_connection(stream, peer, acceptor, routes, limits.clone(), stop.clone(), slots);
            if is_over_limit {
                let refusal = tokio::time::timeout(address_limit::REFUSAL_MAX, connection).map(drop);
                task::isolated_in(&mut connections, "API connection", refusal);
            } else {
                task::isolated_in(&mut connections, "API connection", connection);
            }

            while connections.try_join_next().is_some() {}
        }

        drop(listener);
        let _ = tokio::time::timeout(STOP_MAX, async { while connections.join_next().await.is_some() {} }).await;
        connections.shutdown().await;
    })
}

/// Accepts the next connection once the total is below the limit.
async fn accept(
    listener: &TcpListener,
    permits: &Arc<Semaphore>,
) -> (TcpStream, SocketAddr, Option<OwnedSemaphorePermit>) {
    // The semaphore is never closed, so a permit always comes.
    let permit = permits.clone().acquire_owned().await.ok();
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => return (stream, SocketAddr::new(peer.ip().to_canonical(), peer.port()), permit),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// The boundary of all routes, also of those outside the Kubernetes API: administration, and calls of nodes and peers.
fn answer(routes: &ServerRoutes, request: Request<Body>) -> impl Future<Output = Result<Response, Infallible>> + use<> {
    let line = RequestLine::of(&request);
    let answered = routes.answer(request);
    async move {
        match task::contain_async("request", &line, answered).await {
            Ok(response) => Ok(response),
            Err(_) => Box::pin(address_limit::error_router(line.panicked()).oneshot(Request::new(Body::empty()))).await,
        }
    }
}

async fn handshake(
    stream: TcpStream,
    peer: SocketAddr,
    acceptor: &TlsAcceptor,
) -> Option<tokio_rustls::server::TlsStream<WatchedSocket>> {
    let _ = stream.set_nodelay(true);
    // HTTP/1.1 has no pings: without these probes a vanished client's watch would stay open for an hour.
    set_keepalive(&stream);
    match tokio::time::timeout(HANDSHAKE_MAX, acceptor.accept(WatchedSocket::new(stream))).await {
        Ok(Ok(stream)) => return Some(stream),
        Ok(Err(error)) => tracing::debug!(%peer, %error, "no TLS connection came about"),
        Err(_) => tracing::debug!(%peer, "the TLS handshake took too long"),
    }
    None
}

/// Sets the limits of a connection whose client has a certificate.
fn adapt_to_user(stream: &mut tokio_rustls::server::TlsStream<WatchedSocket>, user: &User) {
    let (socket, tls) = stream.get_mut();
    tls.set_buffer_limit(Some(TLS_UNSENT_BYTES));

    if user.is_in(copepod_identity::NODES_GROUP) {
        let _ = socket.give_up_after(NODE_SILENCE_MAX);
    } else if user.is_in(copepod_identity::MASTERS_GROUP) {
        // `copepod backup` reads nothing while it waits for its store.
        let _ = socket.tolerate_slow_reader(KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT);
    }
}

async fn serve_connection(
    stream: TcpStream,
    peer: SocketAddr,
    acceptor: TlsAcceptor,
    routes: ServerRoutes,
    ConnectionLimits { strangers, issuers, .. }: ConnectionLimits,
    stop: CancellationToken,
    _slots: (Option<OwnedSemaphorePermit>, AddressSlot),
) {
    let Some(mut stream) = handshake(stream, peer, &acceptor).await else { return };
    let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let user = certificate.and_then(copepod_identity::user_of_certificate);
    let ends_at = certificate.and_then(end);
    let is_node = user.as_ref().is_some_and(|user| user.is_in(copepod_identity::NODES_GROUP));
    let node_key = certificate.filter(|_| is_node).and_then(copepod_identity::certified_key);
    // An agent has had its next certificate for weeks and reconnects at once. While its old connection drains, the
    // server could not send it requests, so it gets no drain time.
    let drain_time = if is_node { Duration::ZERO } else { DRAIN_MAX };
    let unauthenticated = user.is_none().then(|| strangers.enter());
    let unauthenticated_client = unauthenticated.as_ref().map(|connection| connection.client.clone());
    let streams_max = if unauthenticated.is_some() { STREAMS_MAX_WITHOUT_CERTIFICATE } else { STREAMS_MAX };
    let certificate = certificate.cloned();
    if let Some(user) = &user {
        adapt_to_user(&mut stream, user);
    }
    let user = user.unwrap_or_else(users::anonymous);
    let limited_stream =
        LimitedStream::new(stream, ends_at.map(|end| end + drain_time), unauthenticated_client.clone()).await;

    let (client, cut_off) = (unauthenticated_client.clone(), limited_stream.cut_off.clone());
    let retired = certificate.map(|certificate| issuers.enter(&certificate, &cut_off)).unwrap_or_default();
    let switch = cut_off.clone();
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(user.clone());
        request.extensions_mut().insert(ClientAddress(peer));
        request.extensions_mut().insert(cut_off.clone());
        if let Some(key) = &node_key {
            request.extensions_mut().insert(key.clone());
        }
        if let Some(unauthenticated_request) = client.as_ref().and_then(UnauthenticatedClient::begin_request) {
            request.extensions_mut().insert(unauthenticated_request);
        }
        let left = ends_at.map(|end| end.saturating_duration_since(Instant::now()));
        if let Some(left) = left {
            CLIENT_CERTIFICATE_SECONDS.observe(left.as_secs_f64(), 1);
        }
        let request = request.map(Body::new);
        match left {
            Some(Duration::ZERO) => answer(&address_limit::error_router(certificate_expired()).into(), request),
            _ => answer(&routes, request),
        }
    });
    let mut builder = http_settings(streams_max);
    builder.http2().max_frame_size(is_node.then_some(NODE_FRAME_BYTES_MAX));
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(limited_stream), service);
    let mut connection = std::pin::pin!(connection);
    let mut stopping = WhenWoken::new(until_stopping(&stop, &retired, &switch));
    let mut is_stopping = false;
    // Boxed: there are many thousands of connections, and few have this future.
    let mut expiry = unauthenticated.map(|connection| connection.wait_until_expired().boxed());
    let mut is_draining = false;
    loop {
        tokio::select! {
            ended = connection.as_mut() => {
                if let Err(error) = ended {
                    tracing::debug!(%peer, %error, "a connection broke");
                }
                return;
            }
            () = &mut stopping, if !is_stopping => {
                is_stopping = true;
                connection.as_mut().graceful_shutdown();
            }
            _ = OptionFuture::from(expiry.as_mut()), if expiry.is_some() => {
                expiry = None;
                if !is_draining {
                    is_draining = true;
                    connection.as_mut().graceful_shutdown();
                    expiry = Some(tokio::time::sleep(DRAIN_MAX).boxed());
                } else if unauthenticated_client.as_ref().is_none_or(|client| !client.is_authenticated()) {
                    return;
                }
            }
        }
    }
}

/// Returns when a connection is to take no further requests.
async fn until_stopping(server_stop: &CancellationToken, issuer_retired: &CancellationToken, switch: &CutOff) {
    tokio::select! {
        () = server_stop.cancelled() => {}
        () = issuer_retired.cancelled() => {}
        () = switch.until_draining() => {}
    }
}

fn http_settings(streams_max: u32) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_READ_MAX).max_buf_size(UNSENT_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_send_buf_size(UNSENT_BYTES_MAX)
        .max_concurrent_streams(streams_max)
        .max_header_list_size(HEADER_BYTES_MAX);
    builder
}

/// When the client's certificate expires: after its last second.
fn end(certificate: &CertificateDer<'_>) -> Option<Instant> {
    let last = copepod_identity::certificate_expiry(certificate)?.as_second();
    let left = u64::try_from(last + 1 - Timestamp::now().as_second()).unwrap_or(0);
    Some(Instant::now() + Duration::from_secs(left))
}

fn certificate_expired() -> Status {
    Status::new(401, "Unauthorized", "the client certificate has expired; reconnect with a valid one")
}

/// Has the kernel probe a silent peer, and close the connection when nothing comes back.
fn set_keepalive(stream: &TcpStream) {
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_TIMEOUT);
    let _ = socket.set_tcp_keepalive(&keepalive);
    let _ = socket.set_tcp_user_timeout(Some(KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT));
}
