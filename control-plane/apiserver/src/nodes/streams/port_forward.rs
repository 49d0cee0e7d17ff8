//! Port-forwarding: connections to ports of a pod.

use std::{collections::BTreeMap, io, sync::Arc};

use axum::extract::ws::{Message, WebSocket};
use bytes::Bytes;
use copepod_api::{Key, NodeReadiness, resource::NODES};
use copepod_base::task;
use copepod_store::ClusterStore;
use futures::{SinkExt, StreamExt, stream::SplitSink};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::{Mutex, mpsc},
    task::JoinSet,
};

use super::{
    remote_command,
    websocket::{ChannelMessage, ChannelProtocol},
};
use crate::{
    Tunnels,
    nodes::spdy::{SpdySession, SpdyStream},
    tunnels::{ChannelFrame, ENDS, ERROR, PortForwardQuery},
};

/// The number of streams that wait for the other one of their pair; clients open both at once.
const HALVES_MAX: usize = 64;

/// The number of ports of one WebSocket: each has two channels, and a channel is a byte.
pub const PORTS_MAX: usize = 64;

/// The number of pieces that wait for a port that is not read.
const PIECES_MAX: usize = 16;

/// The size of an error message to the client.
const REASON_BYTES_MAX: usize = 4096;

/// The pod whose ports are forwarded.
#[derive(Clone)]
pub struct PortForwardTarget {
    pub store: Arc<dyn ClusterStore>,
    pub tunnels: Arc<dyn Tunnels>,
    pub query: PortForwardQuery,
}

impl PortForwardTarget {
    fn at(&self, port: u16) -> PortForwardQuery {
        PortForwardQuery { port, ..self.query.clone() }
    }

    /// A session without connections has no tunnel that would break.
    async fn until_node_is_lost(&self) {
        let node = Key::new(NODES, "", self.query.node.as_str());
        loop {
            let view = self.store.view();
            if view.object(&node).is_some_and(|node| node.node_facts().health == NodeReadiness::Unknown) {
                return;
            }
            let mut events = self.store.watch(Some(NODES), view.revision());
            drop(view);
            // Whether the events come or were compacted, the view is read again.
            let _ = events.next().await;
        }
    }

    fn failed(&self, port: u16, why: &str) -> String {
        let mut text = format!("error forwarding port {port} to pod {}, uid {}: {why}", self.query.pod, self.query.uid);
        text.truncate(text.floor_char_boundary(REASON_BYTES_MAX));
        text
    }
}

/// Serves pairs of streams: one for data, and one for errors.
pub async fn over_spdy(mut session: SpdySession, target: PortForwardTarget) {
    let mut halves: BTreeMap<String, SpdyStream> = BTreeMap::new();
    let mut connections = JoinSet::new();
    let mut node_lost = std::pin::pin!(target.until_node_is_lost());
    loop {
        let accepted = tokio::select! {
            accepted = session.accept() => accepted,
            () = &mut node_lost => None,
        };
        let Some(stream) = accepted else { return };
        while connections.try_join_next().is_some() {}
        let is_error = match stream.header("streamtype") {
            "error" => true,
            "data" => false,
            // A stream that is dropped is reset.
            _ => continue,
        };
        let Some(port) = stream.header("port").parse::<u16>().ok().filter(|port| *port > 0) else { continue };
        // Old clients do not number their requests: a data stream follows its error stream.
        let request = match stream.header("requestid") {
            "" if is_error => format!("#{}", stream.id()),
            "" => format!("#{}", stream.id().saturating_sub(2)),
            request => request.to_owned(),
        };
        match halves.remove(&request) {
            Some(other) => {
                let (errors, data) = if is_error { (stream, other) } else { (other, stream) };
                task::isolated_in(&mut connections, "forwarded port", connect(target.clone(), port, errors, data));
            }
            None if halves.len() < HALVES_MAX => drop(halves.insert(request, stream)),
            None => return,
        }
    }
}

async fn connect(target: PortForwardTarget, port: u16, mut errors: SpdyStream, mut data: SpdyStream) {
    match target.tunnels.forward(target.at(port)).await {
        Ok(link) => {
            match relay(link.into_connection(), &mut data, &mut errors).await {
                Ok(_) => {}
                // The client has disconnected and needs no error.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
                Err(error) => {
                    let _ = errors.write_all(target.failed(port, &error.to_string()).as_bytes()).await;
                }
            }
        }
        Err(status) => {
            let _ = errors.write_all(target.failed(port, status.message()).as_bytes()).await;
        }
    }
    let _ = data.shutdown().await;
    let _ = errors.shutdown().await;
}

/// Copies until both sides have ended. The stream of errors ends with the pod's side: older clients close their
/// connection only then.
async fn relay(
    pod: impl AsyncRead + AsyncWrite,
    client: impl AsyncRead + AsyncWrite,
    mut errors: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let ((mut from_pod, mut to_pod), (mut from_client, mut to_client)) =
        (tokio::io::split(pod), tokio::io::split(client));
    let up = async {
        tokio::io::copy(&mut from_client, &mut to_pod).await?;
        to_pod.shutdown().await
    };
    let down = async {
        tokio::io::copy(&mut from_pod, &mut to_client).await?;
        to_client.shutdown().await?;
        errors.shutdown().await
    };
    tokio::try_join!(up, down).map(drop)
}

type Outbound = Arc<Mutex<SplitSink<WebSocket, Message>>>;

/// Serves the ports that the query names, each with two channels: one for data, and one for errors. The first message
/// on each channel is its port.
pub async fn over_websocket(socket: WebSocket, target: PortForwardTarget, ports: Vec<u16>) {
    let protocol = socket.protocol().and_then(|name| name.to_str().ok()).unwrap_or_default();
    let dialect = ChannelProtocol::named(protocol);
    let (to_client, mut from_client) = socket.split();
    let to_client = Arc::new(Mutex::new(to_client));
    let mut inboxes = Vec::new();
    let mut connections = JoinSet::new();
    for (place, port) in ports.into_iter().enumerate() {
        let (sender, inbox) = mpsc::channel(PIECES_MAX);
        inboxes.push(sender);
        let side = PortChannel { dialect, to_client: to_client.clone(), channel: (2 * place) as u8 };
        task::isolated_in(&mut connections, "forwarded port", serve(target.clone(), port, side, inbox));
    }
    let heard = async {
        while let Some(Ok(message)) = from_client.next().await {
            match dialect.read(message) {
                Ok(Some(ChannelMessage::Piece(ChannelFrame { channel, data }))) if channel % 2 == 0 => {
                    let Some(inbox) = inboxes.get(usize::from(channel / 2)) else { return };
                    // Data for a port that has closed is dropped.
                    let _ = inbox.send(data).await;
                }
                Ok(Some(ChannelMessage::Everything)) | Err(_) => return,
                Ok(_) => {}
            }
        }
    };
    tokio::select! {
        () = heard => return,
        () = async { while connections.join_next().await.is_some() {} } => {}
    }
    let _ = to_client.lock().await.close().await;
}

/// The channels of one port on a WebSocket.
struct PortChannel {
    dialect: ChannelProtocol,
    to_client: Outbound,
    channel: u8,
}

impl PortChannel {
    async fn send_frame(&self, channel: u8, data: Bytes) -> bool {
        let message = self.dialect.write(&ChannelFrame { channel, data });
        self.to_client.lock().await.send(message).await.is_ok()
    }
}

async fn serve(target: PortForwardTarget, port: u16, side: PortChannel, mut inbox: mpsc::Receiver<Bytes>) {
    let named = Bytes::copy_from_slice(&port.to_le_bytes());
    if !side.send_frame(side.channel, named.clone()).await || !side.send_frame(side.channel + 1, named).await {
        return;
    }
    let why = match target.tunnels.forward(target.at(port)).await {
        Ok(mut link) => {
            let up = async {
                while let Some(frame) = link.from_node.next().await {
                    match frame {
                        Ok(ChannelFrame { channel: ERROR, data }) => {
                            return String::from_utf8_lossy(&data).into_owned();
                        }
                        Ok(ChannelFrame { channel: ENDS, .. }) => break,
                        Ok(frame) => {
                            if !side.send_frame(side.channel, frame.data).await {
                                break;
                            }
                        }
                        Err(status) => return status.message().to_owned(),
                    }
                }
                String::new()
            };
            let down = async {
                while let Some(data) = inbox.recv().await {
                    if !remote_command::send(&mut link.to_node, ChannelFrame { channel: crate::tunnels::STDIN, data })
                        .await
                    {
                        break;
                    }
                }
                // The pod may still send data.
                std::future::pending::<()>().await;
            };
            tokio::select! {
                why = up => why,
                () = down => String::new(),
            }
        }
        Err(status) => status.message().to_owned(),
    };
    if !why.is_empty() {
        side.send_frame(side.channel + 1, target.failed(port, &why).into()).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    #[tokio::test]
    async fn both_streams_end_with_the_pods_side_while_the_clients_is_open() {
        let [(mut pod, to_pod), (mut data, to_client), (mut errors, to_errors)] = [64; 3].map(duplex);
        let relayed = tokio::spawn(relay(to_pod, to_client, to_errors));
        pod.write_all(b"answer").await.unwrap();
        pod.shutdown().await.unwrap();
        let mut heard = String::new();
        data.read_to_string(&mut heard).await.unwrap();
        errors.read_to_string(&mut heard).await.unwrap();
        assert_eq!(heard, "answer");
        data.shutdown().await.unwrap();
        relayed.await.unwrap().unwrap();
    }
}
