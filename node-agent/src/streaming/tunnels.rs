//! Tunnels: byte streams that the control plane requests over the session, and that the agent opens.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use copepod_api::{Status, Timestamp};
use copepod_proto::nodes::{LogRequest, OpenTunnel, TunnelData, nodes_client::NodesClient, open_tunnel};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::{
    agent::NodeAgent,
    container_logs::{
        reader::{FOLLOW_INTERVAL, LogReader},
        retained,
    },
    control_plane::connection::ServerDialer,
    kubelet_api,
    pods::worker::WorkerHandle,
    streaming::{exec, image_content, port_forward, volume_content},
};

/// The size of the queue of outgoing messages, which have at most 64 KiB each.
const QUEUE: usize = 8;

/// How long the other side may take to read everything.
const LINGER: Duration = Duration::from_secs(30);

/// The channels of Kubernetes' remote command protocol.
pub const DATA: u32 = 0;
pub const ERROR: u32 = 3;

pub type TunnelSender = mpsc::Sender<TunnelData>;

/// Opens a requested tunnel in a task of its own. `channel` is the session's connection to `server`.
pub fn open(
    agent: Arc<NodeAgent>,
    mut channel: Channel,
    dialer: Arc<dyn ServerDialer>,
    server: String,
    request: OpenTunnel,
) {
    tokio::spawn(async move {
        // Behind a slow store, a volume would fill the window of the session's connection, and hold up its heartbeats.
        if matches!(request.request, Some(open_tunnel::Request::VolumeContent(_))) {
            match dialer.dial(&server).await {
                Ok(own) => channel = own,
                Err(error) => return tracing::warn!(error, "failed to open a connection for a volume transfer"),
            }
        }
        let (up, outbound) = mpsc::channel(QUEUE);
        let first = TunnelData { id: request.id.clone(), ..TunnelData::default() };
        if up.send(first).await.is_err() {
            return;
        }
        let mut client = NodesClient::new(channel);
        let mut down = match client.tunnel(ReceiverStream::new(outbound)).await {
            Ok(response) => response.into_inner(),
            Err(status) => {
                tracing::debug!(id = request.id, %status, "a tunnel could not be opened");
                return;
            }
        };
        let done = match request.request {
            // The other side never sends anything for logs. It ends the tunnel when the client is gone.
            Some(open_tunnel::Request::Logs(query)) => {
                logs(&agent, &query, &up, async { drop(down.message().await) }).await
            }
            Some(open_tunnel::Request::PortForward(query)) if query.node_api => {
                kubelet_api::serve_tunnel(agent, &up, &mut down).await
            }
            Some(open_tunnel::Request::PortForward(query)) => {
                port_forward::forward(&agent, &query, &up, &mut down).await
            }
            Some(open_tunnel::Request::Exec(query)) => exec::exec(&agent, &query, &up, &mut down).await,
            Some(open_tunnel::Request::ImageContent(query)) => {
                image_content::answer(&agent.machine, &query, &up, &mut down).await
            }
            Some(open_tunnel::Request::VolumeContent(query)) => {
                volume_content::answer(agent, &query, &up, &mut down).await
            }
            None => Err(Status::bad_request("the tunnel request is empty")),
        };
        if let Err(status) = done {
            let data = serde_json::to_vec(&status.to_value()).unwrap_or_default();
            let _ = up.send(TunnelData { id: String::new(), channel: ERROR, data: data.into() }).await;
        }
        // Dropping the response resets the stream, and discards data on its way up. So the other side ends it first.
        drop(up);
        let ended = async { while let Ok(Some(_)) = down.message().await {} };
        let _ = tokio::time::timeout(LINGER, ended).await;
    });
}

/// The requested pod. The client was authorized for a pod of this name, so the name must match as well as the uid.
pub fn find(agent: &NodeAgent, namespace: &str, name: &str, uid: &str) -> Result<WorkerHandle, Status> {
    let is_meant = |handle: &WorkerHandle| {
        let pod = &handle.view.borrow().pod;
        pod.namespace == namespace && pod.name == name
    };
    let found = if uid.is_empty() { agent.worker_named(namespace, name) } else { agent.worker(uid).filter(is_meant) };
    found.ok_or_else(|| Status::not_found(&copepod_api::resource::PODS, name))
}

pub async fn send(up: &TunnelSender, data: Vec<u8>) -> bool {
    up.send(TunnelData { id: String::new(), channel: DATA, data: Bytes::from(data) }).await.is_ok()
}

/// Sends the log of a container. With `follow`, it continues while the container runs and the client reads.
pub async fn logs(
    agent: &NodeAgent,
    request: &LogRequest,
    up: &TunnelSender,
    nobody_reads: impl Future<Output = ()>,
) -> Result<(), Status> {
    let mut nobody_reads = std::pin::pin!(nobody_reads);
    let handle = match find(agent, &request.namespace, &request.pod, &request.uid) {
        Ok(handle) => handle,
        Err(_) if !request.uid.is_empty() => return kept_logs(agent, request, up).await,
        Err(refusal) => return Err(refusal),
    };
    let view = handle.view.borrow().clone();
    let container = &request.container;
    let Some(run) = view.runs.get(container) else {
        let text = format!("container {container:?} in pod {:?} is waiting to start: ContainerCreating", request.pod);
        return Err(Status::bad_request(&text));
    };
    let attempt = match (request.previous, run.attempt.checked_sub(1)) {
        (false, _) => run.attempt,
        (true, Some(previous)) => previous,
        (true, None) => {
            let text = format!("previous terminated container {container:?} in pod {:?} not found", request.pod);
            return Err(Status::bad_request(&text));
        }
    };
    let path = agent.machine.log_path(&view.pod, container, attempt);
    let failed = |error: std::io::Error| Status::internal(format!("failed to read the log: {error}"));
    let mut reader = LogReader::open(&path, request, Timestamp::now()).map_err(failed)?;
    let mut has_shown = false;
    loop {
        // Checked before reading, so that everything up to the container's end is read after it.
        let running = handle.view.borrow().runs.get(container).is_some_and(|run| run.running && run.attempt == attempt);
        let data = reader.read().map_err(failed)?;
        if !data.is_empty() {
            if !send(up, data).await {
                return Ok(());
            }
            has_shown = true;
            continue;
        }
        // The pod's directory is gone, and its worker is about to end. That can happen at any moment, so it is checked
        // after nothing was found.
        if !has_shown && !agent.machine.log_dir(&view.pod).exists() {
            return kept_logs(agent, request, up).await;
        }
        if reader.is_exhausted() || !request.follow || !running {
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(FOLLOW_INTERVAL) => (),
            () = &mut nobody_reads => return Ok(()),
        }
    }
}

/// Sends the log of a deleted pod.
async fn kept_logs(agent: &NodeAgent, request: &LogRequest, up: &TunnelSender) -> Result<(), Status> {
    let failed = |error: std::io::Error| Status::internal(format!("failed to read the log: {error}"));
    let found = retained::find(&agent.machine.data_dir, request).map_err(failed)?;
    let path = found.map_err(|why| Status::new(404, "NotFound", why))?;
    let mut reader = LogReader::open(&path, request, Timestamp::now()).map_err(failed)?;
    loop {
        let data = reader.read().map_err(failed)?;
        if data.is_empty() || !send(up, data).await {
            return Ok(());
        }
    }
}
