//! Forwards requests to the leader.
//!
//! A client may use any server, but only the leader handles writes and streams to nodes. A follower forwards such a
//! request over a connection that it keeps to the leader. It authenticates with its server certificate and names the
//! user in headers.

mod far_end;

use std::{
    future::Future,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use copepod_api::{Status, StatusResult, User};
use copepod_base::task;
use copepod_identity::SERVER_NAME;
use copepod_store::{ClusterStore, LeaderLocation, LogStall};
use copepod_transport::http1;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, Version,
    header::{ACCEPT, CONTENT_TYPE, UPGRADE, USER_AGENT},
    request::Parts,
};
use http_body::Body as _;
use http_body_util::Full;
use hyper_util::{
    client::legacy::{
        Client,
        connect::{Connected, Connection},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::Instant,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::requests::{negotiation::Encoding, response, users};

/// How long a request waits for a leader: an election takes less than one second.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(5);

/// How often a waiting request checks for a leader.
const LEADER_LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// How long the leader may take to begin a response. A write waits for a disk or two, and perhaps for webhooks.
const ANSWER_MAX: Duration = Duration::from_secs(65);

/// How long to wait for the response of a server that has lost the leadership. It answers at once what it committed
/// before.
const REPLACED_LEADER_MAX: Duration = Duration::from_millis(100);

/// How long the backend of a proxied request may take to answer.
const PROXIED_MAX: Duration = Duration::from_secs(600);

/// How often connections with requests in flight are probed, so that a dead leader is noticed.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// How long connecting may take.
const DIAL_MAX: Duration = Duration::from_secs(2);

/// In a response: the server did nothing with the request, because it is not the leader.
const NOT_LEADER: HeaderName = HeaderName::from_static("copepod-not-leader");

/// The headers of the original request that the leader needs.
const FORWARDED_HEADERS: [HeaderName; 3] = [ACCEPT, CONTENT_TYPE, USER_AGENT];

#[derive(Clone)]
pub struct Forwarder {
    client: Client<ApiServerConnector, Full<Bytes>>,
    /// For connections that will be upgraded to another protocol, which HTTP/2 does not allow.
    dial: ApiServerConnector,
}

impl Forwarder {
    /// `tls`: this server's certificate, and trust in the cluster's authority (`copepod_identity::client_config`).
    pub fn new(mut tls: rustls::ClientConfig) -> Forwarder {
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let dial = ApiServerConnector::new(tls.clone());
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let client = Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .http2_only(true)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .http2_keep_alive_timeout(KEEPALIVE_INTERVAL)
            .build(ApiServerConnector::new(tls));
        Forwarder { client, dial }
    }
}

/// What to do with a request after the leader was determined.
pub enum ForwardOutcome {
    /// Handle it here.
    Here,
    /// The leader handled it, or it was refused.
    Done(Response),
}

/// A request that only the leader may handle.
pub struct LeaderRequest<'a> {
    pub user: &'a User,
    pub method: &'a Method,
    pub uri: &'a Uri,
    pub headers: &'a HeaderMap,
    pub body: &'a Bytes,
    /// Another server forwarded it to this one.
    pub is_forwarded: bool,
}

impl<'a> LeaderRequest<'a> {
    pub fn new(user: &'a User, head: &'a Parts, body: &'a Bytes, is_forwarded: bool) -> LeaderRequest<'a> {
        LeaderRequest { user, method: &head.method, uri: &head.uri, headers: &head.headers, body, is_forwarded }
    }

    /// A request that only reads, and so has no body.
    pub fn without_body<B>(user: &'a User, request: &'a Request<B>, is_forwarded: bool) -> LeaderRequest<'a> {
        static NOTHING: Bytes = Bytes::new();
        let (method, uri, headers) = (request.method(), request.uri(), request.headers());
        LeaderRequest { user, method, uri, headers, body: &NOTHING, is_forwarded }
    }

    fn passed_on(&self, server: &str) -> StatusResult<Request<Full<Bytes>>> {
        let path = self.uri.path_and_query().map_or("/", |path| path.as_str());
        let mut passed_on = Request::builder()
            .method(self.method)
            .uri(format!("https://{server}{path}"))
            .version(Version::HTTP_2)
            .body(Full::new(self.body.clone()))
            .map_err(Status::internal)?;
        for name in FORWARDED_HEADERS {
            for value in self.headers.get_all(&name) {
                passed_on.headers_mut().append(name.clone(), value.clone());
            }
        }
        users::write_user_headers(self.user, passed_on.headers_mut())?;
        Ok(passed_on)
    }
}

/// What to do with a request that may upgrade its connection, after the leader was determined.
pub enum StreamForwardOutcome {
    /// Handle it here.
    Here(http::Request<Body>),
    /// The leader handled it, with this server in between, or it was refused.
    Done(Response),
}

/// The response to a request that another server has forwarded to this one in vain.
fn not_leader() -> Response {
    let mut response = response::from_status(&Status::unavailable("this server is not the leader"), Encoding::Json);
    response.headers_mut().insert(NOT_LEADER, HeaderValue::from_static("true"));
    response
}

/// Finds the leader and forwards the request with its connection, unless this server leads.
pub async fn forward_streaming(
    store: &Arc<dyn ClusterStore>,
    forwarder: Option<&Forwarder>,
    user: &User,
    mut request: Request<Body>,
) -> StatusResult<StreamForwardOutcome> {
    let give_up = Instant::now() + LEADER_WAIT_MAX;
    let is_forwarded = users::is_forwarded(&request);
    loop {
        match (store.leader(), forwarder) {
            (LeaderLocation::Here, _) => return Ok(StreamForwardOutcome::Here(request)),
            _ if is_forwarded => return Ok(StreamForwardOutcome::Done(not_leader())),
            (LeaderLocation::At(leader), Some(forwarder)) => {
                if let Some(response) = forwarder.try_forward_streaming(store, &leader, user, &mut request).await? {
                    return Ok(StreamForwardOutcome::Done(response));
                }
            }
            (LeaderLocation::At(leader), None) => {
                return Err(Status::unavailable(format!(
                    "nodes are connected to the leader {leader}, not to this server"
                )));
            }
            (LeaderLocation::Unknown, _) => check_disk(&**store)?,
        }
        if Instant::now() >= give_up {
            return Err(Status::unavailable("the cluster has no leader, so nodes cannot be reached"));
        }
        tokio::time::sleep(LEADER_LOOK_INTERVAL).await;
    }
}

/// Finds the leader and forwards the request, unless this server leads.
pub async fn forward_buffered(
    store: &dyn ClusterStore,
    forwarder: Option<&Forwarder>,
    request: &LeaderRequest<'_>,
) -> StatusResult<ForwardOutcome> {
    let give_up = Instant::now() + LEADER_WAIT_MAX;
    loop {
        match (store.leader(), forwarder) {
            (LeaderLocation::Here, _) => return Ok(ForwardOutcome::Here),
            _ if request.is_forwarded => return Ok(ForwardOutcome::Done(not_leader())),
            (LeaderLocation::At(leader), Some(forwarder)) => {
                if let Some(response) = Box::pin(forwarder.try_forward_buffered(store, &leader, request)).await? {
                    return Ok(ForwardOutcome::Done(response));
                }
            }
            (LeaderLocation::At(leader), None) => {
                return Err(Status::unavailable(format!("this server does not accept writes; the leader is {leader}")));
            }
            (LeaderLocation::Unknown, _) => check_disk(store)?,
        }
        if Instant::now() >= give_up {
            return Err(Status::unavailable(
                "the cluster has no leader: writes fail until a quorum (more than half) of the servers can reach \
                 each other",
            ));
        }
        tokio::time::sleep(LEADER_LOOK_INTERVAL).await;
    }
}

/// Waiting for a leader does not help a server whose disk is full or hangs.
fn check_disk(store: &dyn ClusterStore) -> StatusResult<()> {
    if let Some(stall @ LogStall::Stuck) = store.progress().stall() {
        return Err(Status::unavailable(format!("this server is not ready: {stall}; try another server")));
    }
    store.full_disk().map_or(Ok(()), |why| Err(Status::disk_full(why)))
}

impl Forwarder {
    /// The response of any server to a request that changes nothing; `None` if it gives none.
    pub async fn ask(&self, server: &str, request: &LeaderRequest<'_>) -> Option<Response> {
        let answered = tokio::time::timeout(ANSWER_MAX, self.client.request(request.passed_on(server).ok()?)).await;
        Some(answered.ok()?.ok()?.map(Body::new))
    }

    /// The response of any server to a request of this server itself; `None` if it gives none.
    pub async fn post(&self, server: &str, path: &str, body: Bytes) -> Option<Response> {
        let request = Request::post(format!("https://{server}{path}")).version(Version::HTTP_2).body(Full::new(body));
        Some(self.client.request(request.ok()?).await.ok()?.map(Body::new))
    }

    /// The leader's response; `None` if it certainly did nothing, so that the request can be sent again.
    async fn try_forward_buffered(
        &self,
        store: &dyn ClusterStore,
        leader: &str,
        request: &LeaderRequest<'_>,
    ) -> StatusResult<Option<Response>> {
        let passed_on = request.passed_on(leader)?;
        let answered = tokio::select! {
            answered = tokio::time::timeout(ANSWER_MAX, self.client.request(passed_on)) => answered,
            () = wait_until_replaced(store, leader) => {
                return Err(Status::timeout(
                    "the leader changed before it responded; the request may or may not have been applied",
                ));
            }
        };
        match answered {
            Ok(Ok(response)) if response.headers().contains_key(NOT_LEADER) => Ok(None),
            Ok(Ok(response)) => {
                let (parts, body) = response.into_parts();
                let mut answer = Response::new(Body::new(body));
                *answer.status_mut() = parts.status;
                *answer.headers_mut() = parts.headers;
                Ok(Some(answer))
            }
            Ok(Err(error)) if error.is_connect() => Ok(None),
            Ok(Err(error)) => {
                tracing::debug!(leader, %error, "a forwarded request was cut off");
                Err(Status::timeout(
                    "lost the connection to the leader before it responded; the request may or may not have been \
                     applied",
                ))
            }
            Err(_) => Err(Status::timeout(format!(
                "the leader did not respond within {} s; the request may or may not have been applied",
                ANSWER_MAX.as_secs()
            ))),
        }
    }
}

/// Waits until another server leads, and then a moment for a last response of `leader`. A machine that loses power does
/// not close its connections, and the others elect a new leader long before that shows on a connection.
async fn wait_until_replaced(store: &dyn ClusterStore, leader: &str) {
    while !is_replaced(store, leader) {
        tokio::time::sleep(LEADER_LOOK_INTERVAL).await;
    }
    tokio::time::sleep(REPLACED_LEADER_MAX).await;
}

fn is_replaced(store: &dyn ClusterStore, leader: &str) -> bool {
    match store.leader() {
        LeaderLocation::Here => true,
        LeaderLocation::At(other) => other != leader,
        LeaderLocation::Unknown => false,
    }
}

impl Forwarder {
    /// Sends the request to the leader and, if it is upgraded, copies bytes between the leader and the client.
    async fn try_forward_streaming(
        &self,
        store: &Arc<dyn ClusterStore>,
        leader: &str,
        user: &User,
        request: &mut Request<Body>,
    ) -> StatusResult<Option<Response>> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let lost =
            |error: &dyn std::fmt::Display| Status::unavailable(format!("lost the connection to the leader: {error}"));
        let address: Uri = format!("https://{leader}").parse().map_err(Status::internal)?;
        let Ok(stream) = tower::Service::call(&mut self.dial.clone(), address).await else { return Ok(None) };
        let stream = far_end::FarEnd::new(stream.into_inner(), leader.to_owned(), store.clone(), self.clone());
        let (mut sender, connection) = http1::handshake(stream).await.map_err(|error| lost(&error))?;
        task::isolated("leader connection", connection);
        let body = std::mem::take(request.body_mut());
        let had_body = !body.is_end_stream();
        let mut passed_on =
            Request::builder().method(request.method()).uri(path).body(body).map_err(Status::internal)?;
        let forwarded_headers = request.headers().iter().filter(|(name, _)| !users::is_identity_header(name));
        passed_on.headers_mut().extend(forwarded_headers.map(|(name, value)| (name.clone(), value.clone())));
        users::write_user_headers(user, passed_on.headers_mut())?;
        let patience = if request.headers().contains_key(UPGRADE) { ANSWER_MAX } else { PROXIED_MAX };
        let answered = tokio::time::timeout(patience, sender.send_request(passed_on)).await;
        let mut response = answered.map_err(|error| lost(&error))?.map_err(|error| lost(&error))?;
        if response.headers().contains_key(NOT_LEADER) {
            // A body that was sent cannot be sent again.
            return if had_body { Err(Status::unavailable("the leader has changed")) } else { Ok(None) };
        }
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            http1::splice(hyper::upgrade::on(request), hyper::upgrade::on(&mut response));
        }
        Ok(Some(response.map(Body::new)))
    }
}

/// Opens connections to servers. At any address, the certificate must be one of this cluster's servers.
#[derive(Clone)]
pub struct ApiServerConnector {
    tls: TlsConnector,
}

impl ApiServerConnector {
    pub fn new(tls: rustls::ClientConfig) -> ApiServerConnector {
        ApiServerConnector { tls: TlsConnector::from(Arc::new(tls)) }
    }
}

impl tower::Service<Uri> for ApiServerConnector {
    type Response = TokioIo<PooledTlsStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<PooledTlsStream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let tls = self.tls.clone();
        Box::pin(async move {
            let address = uri.authority().map(|authority| authority.as_str().to_owned()).unwrap_or_default();
            let name = SERVER_NAME.try_into().map_err(io::Error::other)?;
            let dial = async {
                let tcp = TcpStream::connect(address).await?;
                tcp.set_nodelay(true)?;
                tls.connect(name, tcp).await
            };
            let stream = tokio::time::timeout(DIAL_MAX, dial).await.map_err(|_| io::ErrorKind::TimedOut)??;
            Ok(TokioIo::new(PooledTlsStream(stream)))
        })
    }
}

/// A TLS stream that tells the connection pool which protocol was negotiated.
pub struct PooledTlsStream(TlsStream<TcpStream>);

impl Connection for PooledTlsStream {
    fn connected(&self) -> Connected {
        match self.0.get_ref().1.alpn_protocol() {
            Some(b"h2") => Connected::new().negotiated_h2(),
            _ => Connected::new(),
        }
    }
}

impl AsyncRead for PooledTlsStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, out)
    }
}

impl AsyncWrite for PooledTlsStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
