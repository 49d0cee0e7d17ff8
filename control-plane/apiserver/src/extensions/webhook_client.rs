//! Posts reviews to webhooks, over connections that are kept for the next call.
//!
//! Each call chooses among the ready pods of a Service first, and then looks for a connection to that pod. So calls are
//! spread, and none goes to a pod that has left its Service.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use copepod_api::decode::{self, DecodeLimits};
use copepod_base::{lock, task};
use copepod_store::View;
use copepod_transport::{http1, read_body, redirect};
use http::{
    Request, Response, StatusCode, Uri,
    header::{ACCEPT, CONTENT_TYPE, HOST},
};
use http_body_util::Full;
use hyper::body::Incoming;
use serde_json::Value;
use tokio::time::Instant;

use super::https_client::{self, AbortOnDrop, HttpsAddress};
use crate::{PortForwardQuery, Tunnels};

/// The size of an answer: an object of the largest size, and a patch that replaces all of it.
const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A connection is closed this long after its last call began. It is longer than any call, and shorter than the time
/// after which load balancers and NATs forget a connection.
const UNUSED_MAX: Duration = Duration::from_secs(45);

/// The number of idle connections to all webhooks. The oldest is closed first.
const IDLE_MAX: usize = 128;

/// The number of requests of one call. Frameworks redirect once, to add or remove a slash.
const REQUESTS_MAX: usize = 4;

pub struct WebhookClient {
    tunnels: Arc<dyn Tunnels>,
    idle: Mutex<VecDeque<(Peer, KeptConnection)>>,
}

/// What a connection leads to, and how that was verified.
#[derive(Clone, PartialEq)]
struct Peer {
    authority: String,
    /// The uid and port of a pod, for a Service.
    pod: Option<(String, u16)>,
    ca_bundle: Option<String>,
}

struct KeptConnection {
    sender: http1::RequestSender,
    used_at: Arc<Mutex<Instant>>,
    /// The connection also ends when a caller stops waiting for its answer.
    task: AbortOnDrop,
}

impl WebhookClient {
    pub fn new(tunnels: Arc<dyn Tunnels>) -> WebhookClient {
        WebhookClient { tunnels, idle: Mutex::default() }
    }

    /// Posts JSON and returns the JSON of the answer, within `timeout`.
    pub async fn post(
        &self,
        view: &View,
        address: &HttpsAddress,
        ca_bundle: Option<&str>,
        body: &Value,
        timeout: Duration,
    ) -> Result<Value, String> {
        let failed = |why: String| format!("Post \"{address}\": {why}");
        let pod = address.choose_pod(view).map_err(failed)?;
        let peer = Peer {
            authority: address.authority(),
            pod: pod.as_ref().map(|pod| (pod.uid.clone(), pod.port)),
            ca_bundle: ca_bundle.map(str::to_owned),
        };
        let call = self.call(address, pod, &peer, body.to_string().into());
        let answer = tokio::time::timeout(timeout, call).await.unwrap_or_else(|_| {
            // If the peer has vanished, each of its other connections would fail a call in the same way.
            self.close_idle(&peer);
            Err("context deadline exceeded".to_owned())
        });
        answer.and_then(|response| decode_answer(&response)).map_err(failed)
    }

    /// Kubernetes cleans the path, and follows redirects.
    async fn call(
        &self,
        written: &HttpsAddress,
        pod: Option<PortForwardQuery>,
        peer: &Peer,
        body: Bytes,
    ) -> Result<Response<Bytes>, String> {
        let mut address = written.clone();
        address.path = clean_path(&written.path);
        for _ in 0..REQUESTS_MAX {
            let response = self.exchange(&address, pod.clone(), peer.clone(), body.clone()).await?;
            match redirected_path(&address, &response) {
                Some(path) => address.path = path,
                None => return Ok(response),
            }
        }
        Err("too many redirects".to_owned())
    }

    async fn exchange(
        &self,
        address: &HttpsAddress,
        pod: Option<PortForwardQuery>,
        peer: Peer,
        body: Bytes,
    ) -> Result<Response<Bytes>, String> {
        let request = || {
            Request::post(&address.path)
                .header(HOST, address.authority())
                .header(CONTENT_TYPE, "application/json")
                .header(ACCEPT, "application/json")
                .body(Full::new(body.clone()))
                .map_err(|error| error.to_string())
        };
        if let Some(mut connection) = self.take_idle(&peer) {
            match connection.send(request()?).await {
                Ok(response) => return self.read_answer(response, peer, connection).await,
                // The peer may have closed it just now. Webhooks must bear being called twice for one write.
                Err(_) => self.close_idle(&peer),
            }
        }
        let trust = https_client::trust_roots(peer.ca_bundle.as_deref())?;
        let stream = address.connect_to(pod, &*self.tunnels, Arc::new(trust.config())).await?;
        let mut connection = KeptConnection::start(http1::handshake(stream).await.map_err(|error| error.to_string())?);
        let response = connection.send(request()?).await.map_err(|error| error.to_string())?;
        self.read_answer(response, peer, connection).await
    }

    async fn read_answer(
        &self,
        response: Response<Incoming>,
        peer: Peer,
        connection: KeptConnection,
    ) -> Result<Response<Bytes>, String> {
        let (head, body) = response.into_parts();
        let body = read_body(body, ANSWER_BYTES_MAX).await.map_err(|error| error.to_string())?;
        self.keep(peer, connection);
        Ok(Response::from_parts(head, body))
    }

    fn take_idle(&self, peer: &Peer) -> Option<KeptConnection> {
        let mut idle = lock(&self.idle);
        idle.retain(|(_, connection)| !connection.task.0.is_finished());
        let newest = idle.iter().rposition(|(own, _)| own == peer)?;
        idle.remove(newest).map(|(_, connection)| connection)
    }

    fn keep(&self, peer: Peer, connection: KeptConnection) {
        let mut idle = lock(&self.idle);
        if idle.len() == IDLE_MAX {
            idle.pop_front();
        }
        idle.push_back((peer, connection));
    }

    fn close_idle(&self, peer: &Peer) {
        lock(&self.idle).retain(|(own, _)| own != peer);
    }
}

/// As Go's `path.Clean`: without empty segments, `.`, `..` and a slash at the end. The query stays.
fn clean_path(path_and_query: &str) -> String {
    let (path, query) = path_and_query.split_at(path_and_query.find('?').unwrap_or(path_and_query.len()));
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => (),
            ".." => segments.truncate(segments.len().saturating_sub(1)),
            name => segments.push(name),
        }
    }
    format!("/{}{query}", segments.join("/"))
}

/// Where the webhook wants the review instead. Other hosts are not followed: whoever runs a webhook could send requests
/// into the servers' network that way.
fn redirected_path(from: &HttpsAddress, response: &Response<Bytes>) -> Option<String> {
    if !matches!(response.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT) {
        return None;
    }
    let from: Uri = from.to_string().parse().ok()?;
    let target = redirect::target(&from, response.headers()).ok()?;
    target.path_and_query().filter(|_| redirect::is_same_origin(&from, &target)).map(ToString::to_string)
}

fn decode_answer(response: &Response<Bytes>) -> Result<Value, String> {
    let code = response.status();
    // The codes that Kubernetes' client takes for success.
    if !(StatusCode::OK..=StatusCode::PARTIAL_CONTENT).contains(&code) {
        const SHOWN_MAX: usize = 200;
        let text: String = String::from_utf8_lossy(response.body()).trim().chars().take(SHOWN_MAX).collect();
        return Err(format!("the response has status code {code}: {text}"));
    }
    let limits = DecodeLimits { bytes: ANSWER_BYTES_MAX, depth: decode::DEPTH_MAX + 4 };
    let decoded = decode::json_body(response.body(), &limits);
    decoded.map(|(answer, _)| answer).map_err(|error| format!("the response is not valid JSON: {error}"))
}

impl KeptConnection {
    fn start((sender, connection): (http1::RequestSender, http1::Connection)) -> KeptConnection {
        let used_at = Arc::new(Mutex::new(Instant::now()));
        let last_use = used_at.clone();
        let until_unused = async move {
            loop {
                let end = *lock(&last_use) + UNUSED_MAX;
                if end <= Instant::now() {
                    return;
                }
                tokio::time::sleep_until(end).await;
            }
        };
        let task = task::isolated("extension connection", async move {
            tokio::select! {
                _ = connection => (),
                () = until_unused => (),
            }
        });
        KeptConnection { sender, used_at, task: AbortOnDrop(task) }
    }

    async fn send(&mut self, request: Request<Full<Bytes>>) -> hyper::Result<Response<Incoming>> {
        *lock(&self.used_at) = Instant::now();
        self.sender.ready().await?;
        self.sender.send_request(request).await
    }
}
