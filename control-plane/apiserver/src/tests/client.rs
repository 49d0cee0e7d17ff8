//! A server on loopback, and HTTP clients for it.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use bytes::Bytes;
use copepod_api::Timestamp;
use copepod_audit::{AuditLog, AuditSettings};
use copepod_identity::{CertificateAuthority, MASTERS_GROUP, NODES_GROUP, SERVERS_GROUP, client_config, server_config};
use http::{HeaderMap, Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::memory::{Echo, MemoryCluster, MemoryDoor};
use crate::{
    ApiServerConfig, Forwarder,
    connections::{
        address_limit::AddressLimiter,
        serve::ConnectionLimits,
        unauthenticated::{UNAUTHENTICATED_MAX, UnauthenticatedClients},
    },
    requests::leader_forwarding::ApiServerConnector,
};

/// The number of connections that one address may have in tests.
pub const CROWD: usize = 32;

/// The validity of client certificates.
pub const VALIDITY: Duration = Duration::from_secs(1200);

/// The user of a client.
#[derive(Clone, Copy)]
pub enum As {
    Admin,
    Node,
    Server,
    Nobody,
    /// A user whose only group is that of all authenticated users.
    User(&'static str),
}

pub struct TestApiServer {
    pub memory: Arc<MemoryCluster>,
    pub address: SocketAddr,
    pub audit: Arc<AuditLog>,
    _audit_directory: tempfile::TempDir,
    authority: Arc<CertificateAuthority>,
    stop: DropGuard,
    serving: JoinHandle<()>,
}

impl TestApiServer {
    pub async fn start() -> TestApiServer {
        TestApiServer::of(MemoryCluster::new(), Arc::new(CertificateAuthority::create(Timestamp::now()).unwrap())).await
    }

    /// Another server of the same cluster.
    pub async fn beside(&self, memory: Arc<MemoryCluster>) -> TestApiServer {
        TestApiServer::of(memory, self.authority.clone()).await
    }

    async fn of(memory: Arc<MemoryCluster>, authority: Arc<CertificateAuthority>) -> TestApiServer {
        let issued = authority.issue_server("s1", "127.0.0.1", Timestamp::now()).unwrap();
        let tls = Arc::new(ArcSwap::from_pointee(server_config(authority.certificate_pem(), &issued).unwrap()));
        let own = Some((&*issued.certificate_pem, &*issued.key_pem));
        let forwarder = Forwarder::new(client_config(authority.certificate_pem(), own).unwrap());
        let config = ApiServerConfig {
            plan: Some(forecaster()),
            lease_readers: None,
            oidc: Arc::default(),
            forwarder: Some(forwarder),
            review: Some(super::hazards::review),
            diagnostics: None,
            upgrades: None,
            certificates: None,
            volume_backups: None,
            volume_commands: None,
            admin_routes: Some(axum::Router::new().route("/copepod/v1/backup", axum::routing::get(async || "state"))),
            self_connection: None,
            audit: None,
            history: Some(crate::HistorySource {
                changes: memory.history.clone(),
                peers: Arc::new({
                    let memory = memory.clone();
                    move || memory.peers.lock().unwrap().clone()
                }),
            }),
            console: Some(|_, path, _| Response::new(path.to_owned().into())),
        };
        let router = crate::router(Arc::new(MemoryDoor(memory.clone())), Arc::new(Echo), config);
        let _audit_directory = tempfile::tempdir().unwrap();
        let audit = AuditLog::open(_audit_directory.path(), &AuditSettings::default()).unwrap();
        let router = crate::audited(router, Some(audit.clone()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let guests = ConnectionLimits {
            issuers: Arc::default(),
            crowd: AddressLimiter::new(CROWD),
            strangers: UnauthenticatedClients::new(UNAUTHENTICATED_MAX),
        };
        let serving =
            tokio::spawn(crate::connections::serve::serve_with_limits(listener, tls, router, stop.clone(), guests));
        TestApiServer { memory, address, audit, _audit_directory, authority, stop: stop.drop_guard(), serving }
    }

    /// Stops it; returns when its last connection is closed.
    pub async fn stop(self) {
        drop(self.stop);
        self.serving.await.unwrap();
    }

    pub fn kubeconfig(&self) -> String {
        let admin = self.authority.issue_client("admin", MASTERS_GROUP, Timestamp::now(), VALIDITY).unwrap();
        let url = format!("https://{}", self.address);
        let authority = self.authority.certificate_pem();
        copepod_identity::kubeconfig("test", &url, authority, &admin.certificate_pem, &admin.key_pem)
    }

    pub fn client(&self, who: As) -> Http {
        self.client_with(who, &[b"h2"])
    }

    pub fn client_with(&self, who: As, protocols: &[&[u8]]) -> Http {
        Http {
            base: format!("https://{}", self.address),
            client: Client::builder(TokioExecutor::new()).build(ApiServerConnector::new(self.tls(who, protocols))),
        }
    }

    /// An administrator's connection on which nothing was sent yet.
    pub async fn connect(&self, protocol: &[u8]) -> TlsStream<TcpStream> {
        self.connect_as(As::Admin, protocol).await
    }

    pub async fn connect_as(&self, who: As, protocol: &[u8]) -> TlsStream<TcpStream> {
        let tls = TlsConnector::from(Arc::new(self.tls(who, &[protocol])));
        let tcp = TcpStream::connect(self.address).await.unwrap();
        tls.connect(copepod_identity::SERVER_NAME.try_into().unwrap(), tcp).await.unwrap()
    }

    fn tls(&self, who: As, protocols: &[&[u8]]) -> rustls::ClientConfig {
        let issue =
            |user: &str, group: &str| self.authority.issue_client(user, group, Timestamp::now(), VALIDITY).unwrap();
        let issued = match who {
            As::Admin => Some(issue("admin", MASTERS_GROUP)),
            As::Node => Some(issue("system:node:n1", NODES_GROUP)),
            As::Server => Some(issue("system:server:s2", SERVERS_GROUP)),
            As::User(name) => Some(issue(name, "people")),
            As::Nobody => None,
        };
        let own = issued.as_ref().map(|issued| (&*issued.certificate_pem, &*issued.key_pem));
        let mut tls = client_config(self.authority.certificate_pem(), own).unwrap();
        tls.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        tls
    }
}

pub struct Http {
    base: String,
    client: Client<ApiServerConnector, Full<Bytes>>,
}

/// A response, read whole.
pub struct TestResponse {
    pub code: u16,
    pub headers: HeaderMap,
    pub text: String,
}

impl TestResponse {
    pub async fn of(response: http::Response<Incoming>) -> TestResponse {
        let (parts, body) = response.into_parts();
        let text = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
        TestResponse { code: parts.status.as_u16(), headers: parts.headers, text }
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {}", self.text))
    }

    /// `404 NotFound: pods "a" not found`.
    pub fn refusal(&self) -> String {
        let status = self.json();
        assert_eq!(status["kind"], "Status", "{}", self.text);
        assert_eq!(status["code"], self.code);
        format!("{} {}: {}", self.code, status["reason"].as_str().unwrap(), status["message"].as_str().unwrap())
    }

    pub fn names(&self) -> Vec<String> {
        let list = self.json();
        let items = list["items"].as_array().unwrap_or_else(|| panic!("no list: {}", self.text));
        items.iter().map(|item| item["metadata"]["name"].as_str().unwrap().to_owned()).collect()
    }
}

impl Http {
    pub async fn get(&self, path: &str) -> TestResponse {
        self.send(Method::GET, path, &[], "").await
    }

    pub async fn get_as(&self, path: &str, accept: &str) -> TestResponse {
        self.send(Method::GET, path, &[("accept", accept)], "").await
    }

    pub async fn post(&self, path: &str, body: &Value) -> TestResponse {
        self.send(Method::POST, path, &[("content-type", "application/json")], &body.to_string()).await
    }

    pub async fn patch(&self, path: &str, kind: &str, body: &Value) -> TestResponse {
        self.send(Method::PATCH, path, &[("content-type", kind)], &body.to_string()).await
    }

    pub async fn send(&self, method: Method, path: &str, headers: &[(&str, &str)], body: &str) -> TestResponse {
        self.send_bytes(method, path, headers, body.to_owned().into()).await
    }

    /// Bodies are not always text.
    pub async fn send_bytes(&self, method: Method, path: &str, headers: &[(&str, &str)], body: Bytes) -> TestResponse {
        TestResponse::of(self.open_with(method, path, headers, body).await).await
    }

    /// Responses are not always text.
    pub async fn bytes(&self, path: &str, headers: &[(&str, &str)]) -> (http::response::Parts, Bytes) {
        let (parts, body) = self.open(Method::GET, path, headers, "").await.into_parts();
        (parts, body.collect().await.unwrap().to_bytes())
    }

    pub async fn open(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> http::Response<Incoming> {
        self.open_with(method, path, headers, body.to_owned().into()).await
    }

    async fn open_with(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> http::Response<Incoming> {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.base));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.client.request(request.body(Full::from(body)).unwrap()).await.unwrap()
    }

    pub async fn watch(&self, path: &str) -> TestWatch {
        self.watch_as(path, "application/json").await
    }

    pub async fn watch_as(&self, path: &str, accept: &str) -> TestWatch {
        let response = self.open(Method::GET, path, &[("accept", accept)], "").await;
        assert_eq!(response.status(), 200);
        TestWatch { body: response.into_body(), read: Vec::new() }
    }
}

/// An open watch.
pub struct TestWatch {
    body: Incoming,
    read: Vec<u8>,
}

impl TestWatch {
    /// The content of the next frame of a protobuf stream.
    pub async fn next_frame(&mut self) -> Vec<u8> {
        loop {
            if let Some((length, rest)) = self.read.split_first_chunk::<4>() {
                let length = u32::from_be_bytes(*length) as usize;
                if rest.len() >= length {
                    let frame = rest[..length].to_vec();
                    self.read.drain(..4 + length);
                    return frame;
                }
            }
            let frame = tokio::time::timeout(Duration::from_secs(20), self.body.frame()).await.expect("an event");
            self.read.extend_from_slice(&frame.expect("an event").unwrap().into_data().unwrap_or_default());
        }
    }

    pub async fn next_value(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.read.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).unwrap());
            }
            let frame = tokio::time::timeout(Duration::from_secs(20), self.body.frame()).await.expect("an event");
            // A closed connection ends the stream as well.
            self.read.extend_from_slice(&frame?.ok()?.into_data().unwrap_or_default());
        }
    }

    /// `ADDED a`, or `end`.
    pub async fn next(&mut self) -> String {
        let Some(event) = self.next_value().await else { return "end".to_owned() };
        let kind = event["type"].as_str().unwrap();
        let object = &event["object"];
        match kind {
            "ERROR" => format!("ERROR {} {}", object["code"], object["reason"].as_str().unwrap()),
            "BOOKMARK" => "BOOKMARK".to_owned(),
            _ => format!("{kind} {}", object["metadata"]["name"].as_str().unwrap_or("?")),
        }
    }
}

/// Forecasts wait while a test holds this lock.
pub static FORECAST_GATE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Returns a simulation that fails if one of the objects exists in its view.
fn forecaster() -> crate::Forecaster {
    Arc::new(|view, requests, _, _| {
        drop(FORECAST_GATE.blocking_lock());
        if requests.iter().any(|request| view.object(&request.target.key()).is_some()) {
            return Err(copepod_api::Status::bad_request("the object exists"));
        }
        Ok(copepod_api::forecasts::ForecastReply { settled: true, ..Default::default() })
    })
}
