//! Tunnels: byte streams that the control plane requests over the session, and that the agent opens.

use std::{sync::Arc, time::Duration};

use copepod_api::{Status, reboots::RebootOrder};
use copepod_base::task;
use copepod_binaries::BinaryStore;
use copepod_cluster_client::ServerDialer;
use copepod_host::NodeInfo;
use copepod_image_manager::ImageManager;
use copepod_proto::nodes::{OpenTunnel, TunnelData, nodes_client::NodesClient, open_tunnel};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::{
    frames::{self, ERROR, TunnelSender},
    image_content,
    pod_streams::PodStreams,
    reboots::Rebooter,
    server::{self, KubeletApi},
    volume_transfers::{self, VolumeTransfers},
};

/// The size of the queue of outgoing messages, which have at most 256 KiB each.
const QUEUE: usize = 8;

/// How long the other side may take to read everything.
const LINGER: Duration = Duration::from_secs(30);

/// The same for a volume or a log. A backup reads nothing while it waits for its store, which it retries for 15 minutes.
/// A search reads nothing from one node while the others have earlier lines.
const BULK_LINGER: Duration = Duration::from_secs(20 * 60);

/// Opens the tunnels that servers request.
pub struct TunnelOpener {
    node: Arc<NodeInfo>,
    dialer: Arc<dyn ServerDialer>,
    streams: Arc<PodStreams>,
    kubelet_api: Arc<KubeletApi>,
    volumes: Arc<VolumeTransfers>,
    images: Arc<ImageManager>,
    binaries: Option<Arc<BinaryStore>>,
    rebooter: Rebooter,
}

impl TunnelOpener {
    pub fn new(
        node: Arc<NodeInfo>,
        dialer: Arc<dyn ServerDialer>,
        streams: Arc<PodStreams>,
        kubelet_api: Arc<KubeletApi>,
        volumes: Arc<VolumeTransfers>,
        images: Arc<ImageManager>,
        binaries: Option<Arc<BinaryStore>>,
    ) -> TunnelOpener {
        let rebooter = Rebooter::new(binaries.clone());
        TunnelOpener { node, dialer, streams, kubelet_api, volumes, images, binaries, rebooter }
    }

    /// Answers an order of `copepod reboot` or `copepod upgrade`, which share a kind of tunnel.
    async fn upgrade(&self, order: Vec<u8>, up: &TunnelSender) -> Result<(), Status> {
        if let Ok(order) = serde_json::from_slice::<RebootOrder>(&order) {
            let report = self.rebooter.obey(order).await?;
            frames::send(up, serde_json::to_vec(&report).map_err(Status::internal)?).await;
            return Ok(());
        }

        let binaries =
            self.binaries.as_ref().ok_or_else(|| Status::bad_request("this agent has no remote upgrades"))?;
        frames::send(up, serde_json::to_vec(&binaries.obey(order).await?).map_err(Status::internal)?).await;
        Ok(())
    }

    /// Opens a requested tunnel in a task of its own. `channel` is the session's connection to `server`.
    pub fn open(self: Arc<Self>, mut channel: Channel, server: String, request: OpenTunnel) {
        let ticket = self.volumes.sequence.issue();
        task::isolated("tunnel", async move {
            // A volume behind a slow store, or a log behind a pager, would fill the window of the session's connection,
            // and hold up its heartbeats.
            let is_volume = matches!(request.request, Some(open_tunnel::Request::VolumeContent(_)));
            let is_bulk = is_volume || matches!(request.request, Some(open_tunnel::Request::Logs(_)));
            if is_bulk {
                match self.dialer.dial(&server).await {
                    Ok(own) => channel = own,
                    Err(error) => return tracing::warn!(error, "failed to open a connection for a log or a volume"),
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
                    self.streams.logs(&query, &up, async { drop(down.message().await) }).await
                }
                Some(open_tunnel::Request::PortForward(query)) if query.node_api => {
                    server::serve_tunnel(self.kubelet_api.clone(), &up, &mut down).await
                }
                Some(open_tunnel::Request::PortForward(query)) => self.streams.forward(&query, &up, &mut down).await,
                Some(open_tunnel::Request::Exec(query)) => self.streams.exec(&query, &up, &mut down).await,
                Some(open_tunnel::Request::ImageContent(query)) => {
                    image_content::answer(&self.images, &self.node.name, &query, &up, &mut down).await
                }
                Some(open_tunnel::Request::VolumeContent(query)) => {
                    volume_transfers::answer(self.volumes.clone(), ticket, &query, &up, &mut down).await
                }
                Some(open_tunnel::Request::Upgrade(order)) => self.upgrade(order.into(), &up).await,
                None => Err(Status::bad_request("the tunnel request is empty")),
            };
            if let Err(status) = done {
                let data = serde_json::to_vec(&status.to_value()).unwrap_or_default();
                let _ = up.send(TunnelData { id: String::new(), channel: ERROR, data: data.into() }).await;
            }
            // Dropping the response resets the stream, and discards data on its way up. So the other side ends it first.
            drop(up);
            let ended = async { while let Ok(Some(_)) = down.message().await {} };
            let _ = tokio::time::timeout(if is_bulk { BULK_LINGER } else { LINGER }, ended).await;
        });
    }
}
