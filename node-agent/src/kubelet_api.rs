//! The API that Kubernetes' kubelet serves at port 10250: metrics, logs, pods, and commands in containers. Monitoring
//! reads it on every node.
//!
//! There are two ways in. At the port (`listener`), clients authenticate, and a server of the cluster decides what they
//! may do (`auth`, `request_attributes`). Requests for `nodes/NAME/proxy` come through the agent's session, and a
//! server has authorized them already.
//!
//! Nothing runs without a request: there is no timer, and metrics are read from the kernel for each response.

mod agent_metrics;
mod auth;
mod cadvisor;
mod commands;
mod container_metrics;
mod ephemeral_storage;
mod listener;
mod log_files;
mod metrics_page;
mod pod_resources;
mod pods;
mod probe_metrics;
mod request;
mod request_attributes;
mod serving_certificate;
mod stats;
mod summary;
mod volume_stats;

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc};

use bytes::Bytes;
use copepod_api::{Quantity, Status};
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

use self::{
    auth::DelegatedAuth, ephemeral_storage::EphemeralStorageScanner, request::KubeletRequest, stats::NodeStatsSnapshot,
    summary::CpuRates, volume_stats::PendingStatfs,
};
pub use self::{container_metrics::ContainerRunMetrics, listener::KubeletListener, probe_metrics::ProbeMetrics};
use crate::{
    AgentConfig,
    agent::NodeAgent,
    control_plane::connection::ServerDialer,
    streaming::{port_forward, tunnels::TunnelSender},
};

pub type KubeletResponseBody = UnsyncBoxBody<Bytes, io::Error>;

/// The state between requests. It is almost empty if there are none.
pub struct KubeletApi {
    /// Connects to servers, for what only they can do.
    dial: Arc<dyn ServerDialer>,
    /// The settings for `/configz`.
    settings: Value,
    /// The capacity of the machine.
    capacity: BTreeMap<String, Quantity>,
    /// The directory of the PodResources API, beside that of device plugins.
    pod_resources: Option<PathBuf>,
    callers: DelegatedAuth,
    rates: CpuRates,
    walks: EphemeralStorageScanner,
    silent: PendingStatfs,
    pub probes: ProbeMetrics,
    pub runs: ContainerRunMetrics,
}

impl KubeletApi {
    pub fn new(dial: Arc<dyn ServerDialer>, config: &AgentConfig, capacity: BTreeMap<String, Quantity>) -> KubeletApi {
        KubeletApi {
            dial,
            settings: agent_metrics::settings(config),
            capacity,
            pod_resources: config.device_plugins.as_ref().map(|plugins| plugins.with_file_name("pod-resources")),
            callers: DelegatedAuth::default(),
            rates: CpuRates::default(),
            walks: EphemeralStorageScanner::default(),
            silent: PendingStatfs::default(),
            probes: ProbeMetrics::default(),
            runs: ContainerRunMetrics::default(),
        }
    }
}

/// Serves the API at the node's port, if there is one, and the PodResources API. Runs for as long as the agent does.
pub async fn serve(listener: Option<KubeletListener>, agent: Arc<NodeAgent>) {
    let at_port = async {
        if let Some(listener) = listener {
            listener.serve(agent.clone()).await;
        }
    };
    tokio::join!(at_port, pod_resources::serve(agent.clone()));
}

/// The buffer of a connection through a tunnel.
const WAITING_BYTES: usize = 64 << 10;

/// Serves a connection from a server, which has authorized the client.
pub async fn serve_tunnel(
    agent: Arc<NodeAgent>,
    up: &TunnelSender,
    down: &mut Streaming<TunnelData>,
) -> Result<(), Status> {
    let (near, far) = tokio::io::duplex(WAITING_BYTES);
    let connection = http1::serve(http1::Builder::new(), far, move |request| {
        let agent = agent.clone();
        async move { answer(&agent, request).await }
    });
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a connection to the node's API broke");
        }
    });
    let (from, to) = tokio::io::split(near);
    port_forward::carry(from, to, up, down, "the node's API").await
}

/// Answers an authorized request.
async fn answer(agent: &Arc<NodeAgent>, mut request: Request<Incoming>) -> Response<KubeletResponseBody> {
    let kubelet_request = match KubeletRequest::of(&request) {
        Ok(kubelet_request) => kubelet_request,
        Err(refusal) => return refused(&refusal),
    };
    let path: Vec<&str> = kubelet_request.path.iter().map(String::as_str).collect();
    if request_attributes::is_command(&path) {
        return commands::answer(agent, &mut request, &kubelet_request)
            .await
            .unwrap_or_else(|refusal| refused(&refusal));
    }
    if ![Method::GET, Method::HEAD].contains(&kubelet_request.method) || request.headers().contains_key(UPGRADE) {
        return refused(&Status::new(405, "MethodNotAllowed", "this path supports only GET"));
    }
    let answered = match path[..] {
        ["healthz"] | ["healthz", "ping" | "log" | "syncloop"] => Ok(text("ok")),
        ["metrics"] => Ok(measurements(agent_metrics::page(agent).await)),
        ["metrics", "cadvisor"] => Ok(measurements(cadvisor::page(agent, &NodeStatsSnapshot::of(agent).await))),
        ["metrics", "resource"] => Ok(measurements(summary::page(&NodeStatsSnapshot::of(agent).await))),
        ["metrics", "gateway"] => Ok(measurements(agent.machine.backends.network.gateway_metrics().await)),
        ["metrics", "probes"] => Ok(measurements(agent.machine.kubelet.probes.page())),
        ["stats"] | ["stats", "summary"] => {
            let is_short = kubelet_request.get("only_cpu_and_memory") == Some("true");
            Ok(json(&summary::document(agent, &NodeStatsSnapshot::of(agent).await, is_short).await))
        }
        ["pods"] => Ok(json(&pods::all(agent))),
        ["runningpods"] => Ok(json(&pods::running(agent))),
        ["configz"] => Ok(json(&agent.machine.kubelet.settings)),
        ["containerLogs", namespace, pod, container] => {
            pods::log(agent, &kubelet_request, namespace, pod, container).await
        }
        ["logs", ..] => log_files::answer(&agent.machine.log_root, &kubelet_request).await,
        _ => Err(Status::new(404, "NotFound", "404 page not found")),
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
