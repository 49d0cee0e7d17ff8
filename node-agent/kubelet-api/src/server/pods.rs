//! `/pods`, `/runningpods` and `/containerLogs`: the pods of the node, and the logs of their containers.

use std::{io, sync::Arc, time::Duration};

use copepod_api::{Status, json::set_field};
use copepod_base::task;
use copepod_pod_workers::PodWorkers;
use copepod_proto::nodes::{LogRequest, TunnelData};
use futures::{StreamExt, stream};
use http::{Response, header::CONTENT_TYPE};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{KubeletResponseBody, request::KubeletRequest};
use crate::{
    frames::{DATA, ERROR},
    metrics::stats,
    pod_streams::PodStreams,
};

/// The size of the queue of log parts, which have at most 64 KiB each.
const QUEUE: usize = 4;

/// How long the response waits for the first output of a container. After that, it begins without any.
const FIRST_MAX: Duration = Duration::from_millis(500);

/// All pods of this node, with their current status.
pub fn all(workers: &PodWorkers) -> Value {
    let items = workers.views().into_iter().filter(|view| !view.gone).map(|view| {
        let mut pod = serde_json::to_value(&*view.spec).unwrap_or_default();
        if let Some(status) = workers.reported_status(&view.pod.uid) {
            set_field(&mut pod, ["status"], json!(*status));
        }
        pod
    });
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items.collect::<Vec<_>>()})
}

/// The pods with running containers, and only those containers.
pub fn running(workers: &PodWorkers) -> Value {
    let items = workers.views().into_iter().filter_map(|view| {
        let status = workers.reported_status(&view.pod.uid);
        let containers = view.runs.iter().filter(|(_, run)| run.running).map(|(name, _)| {
            let container_status = status.as_deref().and_then(|status| stats::container(status, name));
            json!({"name": name, "image": container_status.map(|status| &status.image), "resources": {}})
        });
        let containers: Vec<Value> = containers.collect();
        let metadata = json!({"name": view.pod.name, "namespace": view.pod.namespace, "uid": view.pod.uid});
        (!containers.is_empty())
            .then(|| json!({"metadata": metadata, "spec": {"containers": containers}, "status": {}}))
    });
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items.collect::<Vec<_>>()})
}

fn decode_status(refusal: &[u8]) -> Status {
    let status = serde_json::from_slice(refusal).ok().and_then(Status::from_value);
    status.unwrap_or_else(|| Status::internal("failed to read the log"))
}

/// The log of a container. Uses the same code as tunnels to servers.
pub async fn log(
    streams: Arc<PodStreams>,
    kubelet_request: &KubeletRequest,
    namespace: &str,
    pod: &str,
    container: &str,
) -> Result<Response<KubeletResponseBody>, Status> {
    let request = LogRequest {
        namespace: namespace.to_owned(),
        pod: pod.to_owned(),
        uid: String::new(),
        container: container.to_owned(),
        follow: kubelet_request.flag("follow")?,
        previous: kubelet_request.flag("previous")?,
        timestamps: kubelet_request.flag("timestamps")?,
        tail_lines: kubelet_request.number("tailLines", 0)?,
        since_seconds: kubelet_request.number("sinceSeconds", 1)?,
        since_time: kubelet_request.get("sinceTime").map(str::to_owned),
        limit_bytes: kubelet_request.number("limitBytes", 1)?,
        ..LogRequest::default()
    };
    let (up, mut pieces) = mpsc::channel(QUEUE);

    task::isolated("log stream", async move {
        if let Err(status) = streams.logs(&request, &up, up.closed()).await {
            let data = status.to_value().to_string().into();
            let _ = up.send(TunnelData { channel: ERROR, data, ..TunnelData::default() }).await;
        }
    });
    let first = tokio::time::timeout(FIRST_MAX, pieces.recv()).await.unwrap_or_default();
    if let Some(refusal) = first.as_ref().filter(|piece| piece.channel == ERROR) {
        return Err(decode_status(&refusal.data));
    }
    let pieces = stream::iter(first).chain(ReceiverStream::new(pieces)).map(|piece| match piece.channel {
        DATA => Ok(Frame::data(piece.data)),
        _ => Err(io::Error::other(decode_status(&piece.data))),
    });
    let mut response = Response::new(StreamBody::new(pieces).boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, http::HeaderValue::from_static("text/plain; charset=utf-8"));
    Ok(response)
}
