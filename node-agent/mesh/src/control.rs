//! What the agent and the mesh process say to each other.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use copepod_base::task;
use copepod_daemons::ControlLink;
use copepod_network::wireguard::WireguardInterface;
use serde::{Deserialize, Serialize};
use tokio::{
    net::UnixListener,
    sync::{mpsc, oneshot},
};

const ANSWER_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshConfig {
    pub node: MeshNodeConfig,
    pub peers: Vec<MeshPeer>,
    /// Peers that had a session with the process before this one. They get a handshake at once.
    pub active: Vec<String>,
}

/// A process serves one of these for as long as it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshNodeConfig {
    pub name: String,
    /// The agent's, with the private key and the node's certificate.
    pub data_dir: PathBuf,
    pub public_key: String,
    pub range: String,
    pub interface: WireguardInterface,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshPeer {
    pub name: String,
    pub key: String,
    pub range: String,
    /// Where it may be reachable.
    pub addresses: Vec<IpAddr>,
    /// Its own addresses, where packets for them go through WireGuard too.
    #[serde(default)]
    pub hosts: Vec<IpAddr>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum MeshRequest {
    Configure(MeshConfig),
    Report,
    /// Reports after sending a probe to the peers.
    Probe,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MeshReport {
    pub node: Option<MeshNodeConfig>,
    pub peers: Vec<MeshPeerReport>,
    /// Why no server relays for this node, if none does.
    pub relay_error: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MeshPeerReport {
    pub name: String,
    pub path: MeshPath,
    /// The direct path is known to work in both directions.
    #[serde(default)]
    pub is_two_way: bool,
    pub handshake_seconds_ago: Option<u64>,
    pub mtu: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MeshPath {
    Idle,
    Direct(SocketAddr),
    /// Through this server.
    Relayed(String),
    /// The peer does not answer.
    Broken,
}

pub type Reply = oneshot::Sender<Result<MeshReport, String>>;

pub async fn serve(listener: UnixListener, requests: mpsc::Sender<(MeshRequest, Reply)>) {
    loop {
        let link = ControlLink::accept(&listener).await;
        task::isolated("mesh control connection", answer(link, requests.clone()));
    }
}

async fn answer(mut link: ControlLink, requests: mpsc::Sender<(MeshRequest, Reply)>) -> io::Result<()> {
    loop {
        let (reply, report) = oneshot::channel();
        let request = link.read().await?;
        requests.send((request, reply)).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        link.write(&report.await.map_err(io::Error::other)?).await?;
    }
}

impl MeshRequest {
    /// Sends the request to the mesh process.
    pub async fn send(&self, link: &mut ControlLink) -> io::Result<MeshReport> {
        link.ask(self, ANSWER_MAX).await
    }
}
