//! The API that Kubernetes' kubelet serves at port 10250: metrics, logs, pods, and commands in containers. Monitoring
//! reads it on every node.
//!
//! There are two ways in. At the port (`listener`), clients authenticate, and a server of the cluster decides what they
//! may do (`auth`, `request_attributes`). Requests for `nodes/NAME/proxy` come through the agent's session, and a
//! server has authorized them already.
//!
//! Nothing runs without a request: there is no timer, and metrics are read from the kernel for each response.

mod auth;
mod commands;
mod listener;
mod log_files;
mod node_connections;
mod pods;
mod request;
mod request_attributes;
mod serving_certificate;

use std::{io, sync::Arc};

use bytes::Bytes;
use copepod_api::Status;
use copepod_base::{log_level::LogLevelChange, task};
use copepod_cluster_client::{ApiClient, ServerDialer};
use copepod_host::NodeInfo;
use copepod_pod_workers::PodWorkers;
use copepod_proto::nodes::TunnelData;
use copepod_transport::http1;
use http::{
    HeaderValue, Method, Request, Response, StatusCode,
    header::{CONTENT_TYPE, UPGRADE},
};
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use hyper::body::Incoming;
use serde_json::Value;
use tonic::Streaming;

use self::{auth::DelegatedAuth, request::KubeletRequest};
use crate::{
    frames::{self, TunnelSender},
    metrics::NodeMetrics,
    pod_streams::PodStreams,
};

pub use self::listener::KubeletListener;

pub type KubeletResponseBody = UnsyncBoxBody<Bytes, io::Error>;

/// Answers requests. `settings` is the content of `/configz`.
pub struct KubeletApi {
    node: Arc<NodeInfo>,
    settings: Value,
    client: ApiClient,
    dial: Arc<dyn ServerDialer>,
    workers: Arc<PodWorkers>,
    streams: Arc<PodStreams>,
    metrics: NodeMetrics,
    callers: DelegatedAuth,
}

impl KubeletApi {
    pub fn new(
        node: Arc<NodeInfo>,
        settings: Value,
        client: ApiClient,
        dial: Arc<dyn ServerDialer>,
        workers: Arc<PodWorkers>,
        streams: Arc<PodStreams>,
        metrics: NodeMetrics,
    ) -> KubeletApi {
        KubeletApi { node, settings, client, dial, workers, streams, metrics, callers: DelegatedAuth::default() }
    }
}

/// The buffer of a connection through a tunnel.
const WAITING_BYTES: usize = 64 << 10;

/// Serves a connection from a server, which has authorized the client.
pub async fn serve_tunnel(
    api: Arc<KubeletApi>,
    up: &TunnelSender,
    down: &mut Streaming<TunnelData>,
) -> Result<(), Status> {
    let (near, far) = tokio::io::duplex(WAITING_BYTES);
    let connection = http1::serve(http1::Builder::new(), far, move |request| {
        let api = api.clone();
        async move { answer(&api, request).await }
    });
    task::isolated("kubelet API connection", async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a connection to the node's API broke");
        }
    });
    let (from, to) = tokio::io::split(near);
    frames::carry(from, to, up, down, "the node's API").await
}

/// Answers an authorized request.
async fn answer(api: &Arc<KubeletApi>, mut request: Request<Incoming>) -> Response<KubeletResponseBody> {
    let kubelet_request = match KubeletRequest::of(&request) {
        Ok(kubelet_request) => kubelet_request,
        Err(refusal) => return refused(&refusal),
    };
    let path: Vec<&str> = kubelet_request.path.iter().map(String::as_str).collect();
    if request_attributes::is_command(&path) {
        return commands::answer(api, &mut request, &kubelet_request).await.unwrap_or_else(|refusal| refused(&refusal));
    }
    if path == ["debug", "log-level"] && kubelet_request.method == Method::POST {
        return match LogLevelChange::from_query(|name| kubelet_request.get(name)).and_then(|change| change.apply()) {
            Ok(()) => json(&serde_json::json!({})),
            Err(error) => refused(&Status::bad_request(error.to_string())),
        };
    }
    if ![Method::GET, Method::HEAD].contains(&kubelet_request.method) || request.headers().contains_key(UPGRADE) {
        return refused(&Status::new(405, "MethodNotAllowed", "this path supports only GET"));
    }
    let not_found = || Status::new(404, "NotFound", "404 page not found");
    let answered = match path[..] {
        ["healthz"] | ["healthz", "ping" | "log" | "syncloop"] => Ok(text("ok")),
        ["metrics"] => Ok(measurements(api.metrics.agent_page(api.dial.certificate_expiry()).await)),
        ["metrics", ref page @ ..] => api.metrics.page(page).await.map(measurements).ok_or_else(not_found),
        ["stats"] | ["stats", "summary"] => {
            let is_short = kubelet_request.get("only_cpu_and_memory") == Some("true");
            Ok(json(&api.metrics.summary(is_short).await))
        }
        ["pods"] => Ok(json(&pods::all(&api.workers))),
        ["runningpods"] => Ok(json(&pods::running(&api.workers))),
        ["network", "peers"] => Ok(json(&api.metrics.peers().await)),
        ["network", "peers", name] => Ok(json(&Value::Bool(api.metrics.reaches_peer(name).await))),
        ["debug", "report"] => {
            let files = copepod_base::machine_report::collect().await;
            files.map(|files| json(&serde_json::json!(files))).ok_or_else(not_found)
        }
        ["configz"] => Ok(json(&api.settings)),
        ["containerLogs", namespace, pod, container] => {
            pods::log(api.streams.clone(), &kubelet_request, namespace, pod, container).await
        }
        ["logs", ..] => log_files::answer(&api.node.log_root, &kubelet_request).await,
        _ => Err(not_found()),
    };
    answered.unwrap_or_else(|refusal| refused(&refusal))
}

fn text(words: impl Into<Bytes>) -> Response<KubeletResponseBody> {
    typed("text/plain; charset=utf-8", words)
}

fn json(value: &Value) -> Response<KubeletResponseBody> {
    typed("application/json", value.to_string())
}

/// A response in Prometheus' text format.
fn measurements(page: String) -> Response<KubeletResponseBody> {
    typed("text/plain; version=0.0.4; charset=utf-8", page)
}

fn typed(kind: &'static str, body: impl Into<Bytes>) -> Response<KubeletResponseBody> {
    let mut response = Response::new(whole(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn whole(body: impl Into<Bytes>) -> KubeletResponseBody {
    Full::new(body.into()).map_err(|never| match never {}).boxed_unsync()
}

/// An error as plain text: its readers are people, or programs that only look at the status code.
fn refused(status: &Status) -> Response<KubeletResponseBody> {
    let mut response = text(format!("{}\n", status.message()));
    *response.status_mut() = StatusCode::from_u16(status.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}
