//! Connects the API server with nodes, over the agents' sessions on this server.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use copepod_api::{
    Object, Status, UsageSource,
    node::resource_usage::{CpuAndMemory, UsageByContainer, UsageSample},
    pushed_images::ImageContentRequest,
};
use copepod_apiserver::{ChannelFrame, ExecQuery, LogQuery, LogStream, PortForwardQuery, TunnelChannels, Tunnels};
use copepod_archive::VolumeTransfer;
use copepod_nodes::NodeHub;
use copepod_proto::nodes::{
    ExecRequest, LogRequest, LogSearchTerms, PortForwardRequest, RequestLogTerms, TunnelData, open_tunnel,
};
use copepod_store::cluster_store::BoxFuture;
use futures::{SinkExt, StreamExt, TryStreamExt};
use tokio_util::sync::PollSender;

/// The channels of a tunnel, as Kubernetes' remote command protocol numbers them: logs come as plain data.
const DATA_CHANNEL: u32 = 0;
const ERROR_CHANNEL: u32 = 3;

/// How long a request for logs waits for the first bytes before the response begins without them.
const FIRST_MAX: Duration = Duration::from_millis(500);

/// How long a node may take to accept or refuse a request. It only has to look for the container.
const LINK_MAX: Duration = Duration::from_secs(10);

pub struct NodeTunnels {
    hub: Arc<NodeHub>,
}

impl NodeTunnels {
    pub fn new(hub: Arc<NodeHub>) -> NodeTunnels {
        NodeTunnels { hub }
    }
}

impl UsageSource for NodeTunnels {
    fn of_pod(&self, pod: &Object) -> Option<UsageSample<UsageByContainer>> {
        self.hub.of_pod(pod)
    }

    fn of_node(&self, name: &str) -> Option<UsageSample<CpuAndMemory>> {
        self.hub.of_node(name)
    }
}

impl Tunnels for NodeTunnels {
    fn history_of_node(&self, name: &str) -> Vec<UsageSample<CpuAndMemory>> {
        self.hub.history_of_node(name)
    }

    fn logs(&self, query: LogQuery) -> BoxFuture<'_, Result<LogStream, Status>> {
        Box::pin(async move {
            let request = LogRequest {
                namespace: query.namespace,
                pod: query.pod,
                uid: query.uid,
                container: query.container,
                follow: query.follow,
                previous: query.previous,
                timestamps: query.timestamps,
                tail_lines: query.tail_lines,
                since_seconds: query.since_seconds,
                since_time: query.since_time,
                limit_bytes: query.limit_bytes,
                namespace_created: query.namespace_created,
                search: query.search.map(|search| LogSearchTerms {
                    label_selector: search.label_selector,
                    pod: search.pod,
                    owners: search.owners,
                    pattern: search.pattern,
                    until_time: search.until_time,
                }),
                requests: query.requests.map(|requests| RequestLogTerms {
                    route: requests.route,
                    namespace_uid: requests.namespace_uid,
                    pattern: requests.pattern,
                    until_time: requests.until_time,
                }),
            };
            let id = format!("{:032x}", rand::random::<u128>());
            self.hub.wait_for_session(&query.node).await;
            let mut tunnel = self.hub.open_tunnel(&query.node, id, open_tunnel::Request::Logs(request)).await?;
            // The first message decides between a response and an error, because a Status cannot follow the head of a
            // response. A container that has not written anything yet is waited for only this long.
            let first = match tokio::time::timeout(FIRST_MAX, tunnel.from_node.try_next()).await {
                Ok(first) => first.map_err(lost)?,
                Err(_) => Some(TunnelData::default()),
            };
            if let Some(refusal) = first.as_ref().filter(|message| message.channel == ERROR_CHANNEL) {
                return Err(refused(&refusal.data));
            }
            let keeper = tunnel.to_node;
            let rest = tunnel.from_node.map(move |message| {
                let _open = &keeper;
                message.map_err(lost)
            });
            let lines = futures::stream::iter(first.map(Ok)).chain(rest).filter_map(|message| async {
                match message {
                    Ok(message) if message.channel == DATA_CHANNEL => Some(Ok(message.data)),
                    Ok(message) if message.channel == ERROR_CHANNEL => Some(Err(refused(&message.data))),
                    Ok(_) => None,
                    Err(status) => Some(Err(status)),
                }
            });
            Ok(Box::pin(lines) as LogStream)
        })
    }

    fn exec(&self, query: ExecQuery) -> BoxFuture<'_, Result<TunnelChannels, Status>> {
        Box::pin(async move {
            let request = ExecRequest {
                namespace: query.namespace,
                pod: query.pod,
                uid: query.uid,
                container: query.container,
                command: query.command,
                stdin: query.stdin,
                stdout: query.stdout,
                stderr: query.stderr,
                tty: query.tty,
                attach: query.attach,
                may_switch_user: query.may_switch_user,
            };
            self.hub.wait_for_session(&query.node).await;
            self.link(&query.node, open_tunnel::Request::Exec(request)).await
        })
    }

    fn image_content(
        &self,
        node: String,
        request: ImageContentRequest,
    ) -> BoxFuture<'_, Result<TunnelChannels, Status>> {
        Box::pin(async move {
            let request = serde_json::to_string(&request).map_err(Status::internal)?;
            self.link(&node, open_tunnel::Request::ImageContent(request)).await
        })
    }

    fn forward(&self, query: PortForwardQuery) -> BoxFuture<'_, Result<TunnelChannels, Status>> {
        Box::pin(async move {
            let request = PortForwardRequest {
                namespace: query.namespace,
                pod: query.pod,
                uid: query.uid,
                port: query.port.into(),
                at_address: query.at_address,
                node_api: query.node_api,
            };
            self.hub.wait_for_session(&query.node).await;
            self.link(&query.node, open_tunnel::Request::PortForward(request)).await
        })
    }
}

impl NodeTunnels {
    /// Has a node save or restore a volume.
    pub async fn volume_content(&self, node: &str, transfer: &VolumeTransfer) -> Result<TunnelChannels, Status> {
        let request = serde_json::to_string(transfer).map_err(Status::internal)?;
        self.link(node, open_tunnel::Request::VolumeContent(request)).await
    }

    /// Sends a node an encoded order of an upgrade, and returns its answer.
    pub async fn upgrade(&self, node: &str, order: Vec<u8>) -> Result<Bytes, Status> {
        let id = format!("{:032x}", rand::random::<u128>());
        let mut tunnel = self.hub.open_tunnel(node, id, open_tunnel::Request::Upgrade(order.into())).await?;
        match tunnel.from_node.try_next().await.map_err(lost)? {
            Some(answer) if answer.channel == ERROR_CHANNEL => Err(refused(&answer.data)),
            Some(answer) => Ok(answer.data),
            None => Err(Status::unavailable("the node closed the connection")),
        }
    }

    /// Opens a tunnel that is used in both directions. The node's first message says whether it accepts.
    async fn link(&self, node: &str, request: open_tunnel::Request) -> Result<TunnelChannels, Status> {
        let id = format!("{:032x}", rand::random::<u128>());
        let mut tunnel = self.hub.open_tunnel(node, id, request).await?;
        let first = tokio::time::timeout(LINK_MAX, tunnel.from_node.try_next()).await;
        let first = first.map_err(|_| Status::timeout(format!("node {node} is not responding")))?.map_err(lost)?;
        match first {
            Some(first) if first.channel == ERROR_CHANNEL => return Err(refused(&first.data)),
            Some(_) => {}
            None => return Err(Status::unavailable(format!("node {node} closed the connection"))),
        }
        let from_node = tunnel.from_node.map(|message| {
            let message = message.map_err(lost)?;
            Ok(ChannelFrame { channel: u8::try_from(message.channel).unwrap_or(u8::MAX), data: message.data })
        });
        let to_node = PollSender::new(tunnel.to_node).sink_map_err(|_| Status::unavailable("the node disconnected"));
        let to_node = to_node.with(|frame: ChannelFrame| {
            let message = TunnelData { id: String::new(), channel: frame.channel.into(), data: frame.data };
            std::future::ready(Ok::<_, Status>(Ok(message)))
        });
        Ok(TunnelChannels { from_node: Box::pin(from_node), to_node: Box::pin(to_node) })
    }
}

fn refused(data: &[u8]) -> Status {
    serde_json::from_slice(data)
        .ok()
        .and_then(Status::from_value)
        .unwrap_or_else(|| Status::internal(String::from_utf8_lossy(data)))
}

fn lost(status: tonic::Status) -> Status {
    Status::unavailable(format!("lost the connection to the node: {}", status.message()))
}
