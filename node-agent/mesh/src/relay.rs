//! The connections to the relay of every server. They are separate from the agent's, and outlive it.

use std::{
    collections::{BTreeMap, HashMap},
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_base::{lock, task};
use copepod_binaries::from_this_build;
use copepod_cluster_client::{NodeIdentity, NodeJoinSettings, ServerDialer};
use copepod_proto::nodes::{RelayedDatagram, nodes_client::NodesClient};
use tokio::{sync::mpsc, task::JoinHandle};
use tokio_stream::wrappers::ReceiverStream;

/// Datagrams that may wait for a server. More are dropped.
const QUEUE: usize = 256;

const CONNECT_MAX: Duration = Duration::from_secs(10);
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);

/// After so many pauses, the list of servers is read again although all are connected.
const REFRESH_EVERY: u32 = 30;

/// A datagram with the server that it came from.
type Incoming = mpsc::Sender<(Arc<str>, RelayedDatagram)>;

#[derive(Clone, Default)]
pub struct Relays(Arc<Mutex<Connections>>);

#[derive(Default)]
struct Connections {
    open: BTreeMap<Arc<str>, mpsc::Sender<RelayedDatagram>>,
    last_error: String,
}

impl Relays {
    /// Sends through `server`, or through all if that one is not connected. Returns whether any is.
    pub fn send(&self, server: Option<&str>, datagram: &RelayedDatagram) -> bool {
        let connections = lock(&self.0);
        match server.and_then(|server| connections.open.get(server)) {
            Some(outbox) => drop(outbox.try_send(datagram.clone())),
            None => connections.open.values().for_each(|outbox| drop(outbox.try_send(datagram.clone()))),
        }
        !connections.open.is_empty()
    }

    pub fn is_connected(&self, server: &str) -> bool {
        lock(&self.0).open.contains_key(server)
    }

    /// Why no server is connected, if none is.
    pub fn error(&self) -> Option<String> {
        let connections = lock(&self.0);
        connections.open.is_empty().then(|| connections.last_error.clone())
    }

    /// Keeps a connection to each server. The agent keeps the certificate and the list of servers on disk up to date.
    pub async fn keep(self, name: String, data_dir: PathBuf, incoming: Incoming) {
        let settings = NodeJoinSettings { name, data_dir, server: None, token: None, address: None };
        let mut tasks: HashMap<String, JoinHandle<()>> = HashMap::new();
        for turn in 0_u32.. {
            if turn.is_multiple_of(REFRESH_EVERY) || tasks.is_empty() || tasks.values().any(JoinHandle::is_finished) {
                tasks.retain(|_, task| !task.is_finished());
                match NodeIdentity::establish(&settings).await.map(Arc::new) {
                    Ok(identity) => identity.servers().into_iter().for_each(|server| {
                        let connection =
                            self.clone().connect(identity.clone(), server.as_str().into(), incoming.clone());
                        tasks.entry(server).or_insert_with(|| task::isolated("relay connection", connection));
                    }),
                    Err(error) => lock(&self.0).last_error = error.to_string(),
                }
            }
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }

    async fn connect(self, identity: Arc<NodeIdentity>, server: Arc<str>, incoming: Incoming) {
        let (outbox, outbound) = mpsc::channel(QUEUE);
        let opening = async {
            let mut client = NodesClient::new(identity.dial(&server).await.map_err(|error| error.to_string())?);
            let opened = client.relay(from_this_build(ReceiverStream::new(outbound))).await;
            opened.map(|response| response.into_inner()).map_err(|status| status.message().to_owned())
        };
        let error = match tokio::time::timeout(CONNECT_MAX, opening).await {
            Ok(Ok(mut inbound)) => {
                lock(&self.0).open.insert(server.clone(), outbox);
                while let Ok(Some(datagram)) = inbound.message().await {
                    let _ = incoming.send((server.clone(), datagram)).await;
                }
                lock(&self.0).open.remove(&server);
                "the connection closed".to_owned()
            }
            Ok(Err(error)) => error,
            Err(_) => "no response".to_owned(),
        };
        tracing::debug!(%server, error, "no connection to the relay");
        lock(&self.0).last_error = format!("{server}: {error}");
    }
}
