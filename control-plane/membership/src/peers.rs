//! Raft between servers, over gRPC on the port that serves everything.
//!
//! One stream per peer carries messages in order. Raft tolerates loss, so a peer that cannot be reached costs a bounded
//! queue and nothing else. Snapshots travel in chunks beside the stream, from the sender's file into the receiver's.

mod patches;

use std::{
    collections::BTreeMap,
    io::{self, Read},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use copepod_api::{Backoff, Gate, Timestamp, User};
use copepod_base::task;
use copepod_binaries::from_this_build;
use copepod_proto::{
    ACCEPTS_PATCHES,
    peers::{
        PeerJoinReply, PeerJoinRequest, RaftClosed, RaftMessage, RejoinReply, RejoinRequest, SnapshotChunk,
        SnapshotReply, StateHashesReply, StateHashesRequest, peers_client::PeersClient, peers_server::Peers,
    },
};
use copepod_replica::{RaftMember, Replica, SnapshotDelivery, SnapshotError, Transport};
use copepod_rpc::PeerConnections;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming, metadata::MetadataValue, transport::Channel};

use self::patches::{BatchDecoder, BatchEncoder};
use crate::{clocks::ServerClocks, join_service::JoinService, state_hashes::RecentHashes};

/// Batches of messages that may wait for a slow peer. Beyond it they are dropped and Raft sends them again.
const PEER_QUEUE: usize = 1024;

/// Small enough for gRPC's default limit, large enough to fill a link.
const CHUNK_BYTES: usize = 1024 * 1024;

/// Chunks read and not sent yet, or arrived and not written yet: enough that disk and network work side by side.
const CHUNKS_AHEAD: usize = 4;

/// The largest snapshot accepted from a peer; a store beyond it is not what this design is for.
const SNAPSHOT_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;

/// Raft messages may carry a batch of entries; above the default of 4 MiB.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

const RECONNECT: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// The sending side, as the replica uses it.
pub struct PeerTransport {
    links: PeerConnections,
    runtime: tokio::runtime::Handle,
    /// By id. Servers whose id is not known have the id zero, and are told apart by their address.
    peers: Mutex<BTreeMap<(u64, String), Peer>>,
}

struct Peer {
    address: String,
    queue: mpsc::Sender<Vec<Bytes>>,
}

impl PeerTransport {
    /// To be called within a tokio runtime, on which the streams will run.
    pub fn new(links: PeerConnections) -> PeerTransport {
        PeerTransport { links, runtime: tokio::runtime::Handle::current(), peers: Mutex::default() }
    }

    fn queue(&self, to: &RaftMember) -> mpsc::Sender<Vec<Bytes>> {
        let mut peers = self.peers.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let key = (to.id, if to.id == 0 { to.address.clone() } else { String::new() });
        match peers.get(&key) {
            Some(peer) if peer.address == to.address => peer.queue.clone(),
            _ => {
                // Dropping the old queue ends the task that served the old address.
                let (queue, messages) = mpsc::channel(PEER_QUEUE);
                let _entered = self.runtime.enter();
                task::essential_until_done("peer stream", stream_to(self.links.clone(), to.clone(), messages));
                peers.insert(key, Peer { address: to.address.clone(), queue: queue.clone() });
                queue
            }
        }
    }
}

impl Transport for PeerTransport {
    fn send(&self, to: &RaftMember, messages: Vec<Bytes>) {
        if self.queue(to).try_send(messages).is_err() {
            tracing::trace!(peer = to.name, "dropped Raft messages: the peer is slow or away");
        }
    }

    fn send_snapshot(
        &self,
        to: &RaftMember,
        message: Bytes,
        data: Box<dyn Read + Send>,
        done: Box<dyn FnOnce(SnapshotDelivery) + Send>,
    ) {
        let (links, to) = (self.links.clone(), to.clone());
        let _entered = self.runtime.enter();
        // Raft sends the peer nothing until it hears how this ended.
        task::essential_until_done("snapshot transfer", async move {
            let outcome = snapshot_to(&links, &to, message, data).await;
            if let Err(error) = &outcome {
                tracing::warn!(peer = to.name, %error, "failed to send a Raft snapshot to a peer");
            }
            done(match outcome {
                Ok(()) => SnapshotDelivery::Arrived,
                Err(status) if status.code() == Code::DataLoss => SnapshotDelivery::Damaged,
                Err(_) => SnapshotDelivery::Lost,
            });
        });
    }
}

/// Sends a peer what is in its queue, and connects again when the stream ends. It connects only when there is a
/// message: a server that was removed may be gone for good.
async fn stream_to(links: PeerConnections, to: RaftMember, mut messages: mpsc::Receiver<Vec<Bytes>>) {
    let mut pause = RECONNECT.first;
    while let Some(first) = messages.recv().await {
        let (outbox, outbound) = mpsc::channel::<RaftMessage>(16);
        let call = call_raft(links.channel(&to.address), outbound);
        tokio::pin!(call);

        let mut encoder = BatchEncoder::default();
        let mut next = Some(first);
        let mut began = false;
        loop {
            // The call must always be polled. While it connects nobody takes from the outbox, and if that fails nobody
            // ever will.
            tokio::select! {
                ended = &mut call => {
                    if let Err(status) = ended {
                        tracing::debug!(peer = to.name, status = status.message(), "the stream to a peer ended");
                    }
                    break;
                }
                permit = outbox.reserve(), if next.is_some() => match (permit, next.take()) {
                    (Ok(permit), Some(messages)) => {
                        permit.send(encoder.encode(messages, Timestamp::now().as_millisecond()));
                    }
                    _ => break,
                },
                batch = messages.recv(), if next.is_none() => {
                    let Some(batch) = batch else { return };
                    began = true;
                    next = Some(batch);
                }
            }
        }
        pause = if began { RECONNECT.first } else { RECONNECT.after(pause) };
        tokio::time::sleep(pause).await;
    }
}

/// Runs one stream until it ends.
async fn call_raft(channel: Channel, outbound: mpsc::Receiver<RaftMessage>) -> Result<(), Status> {
    let response = client(channel).raft(from_this_build(ReceiverStream::new(outbound))).await?;
    response.into_inner().message().await?;
    Ok(())
}

async fn snapshot_to(
    links: &PeerConnections,
    to: &RaftMember,
    message: Bytes,
    data: Box<dyn Read + Send>,
) -> Result<(), Status> {
    // Read while it is sent: a state may be larger than the free memory.
    let (outbox, outbound) = mpsc::channel(CHUNKS_AHEAD);
    let reading = task::blocking("snapshot read", move || read_chunks(message, data, &outbox));
    client(links.channel(&to.address)).snapshot(from_this_build(ReceiverStream::new(outbound))).await?;
    reading.await.map_err(|error| Status::internal(error.to_string()))
}

fn read_chunks(mut message: Bytes, mut data: Box<dyn Read + Send>, outbox: &mpsc::Sender<SnapshotChunk>) {
    let mut checksum = 0;
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        // If the file cannot be read, the stream ends before its last chunk, and the receiver refuses it.
        let Ok(n_read) = data.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk) else { return };
        checksum = copepod_replica::crc32c_append(checksum, &chunk);
        let last = n_read < CHUNK_BYTES;
        let chunk = SnapshotChunk {
            message: std::mem::take(&mut message),
            data: chunk.into(),
            checksum: if last { checksum } else { 0 },
            last,
        };
        if outbox.blocking_send(chunk).is_err() || last {
            return;
        }
    }
}

fn client(channel: Channel) -> PeersClient<Channel> {
    PeersClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// The receiving side.
pub struct PeerService {
    pub replica: Replica,
    pub admission: Arc<JoinService>,
    pub clocks: Arc<ServerClocks>,
    pub hashes: Arc<RecentHashes>,
}

impl PeerService {
    pub fn service(self) -> copepod_proto::peers::peers_server::PeersServer<PeerService> {
        copepod_proto::peers::peers_server::PeersServer::new(self)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl Peers for PeerService {
    type RaftStream = BoxStream<'static, Result<RaftClosed, Status>>;

    async fn join(&self, request: Request<PeerJoinRequest>) -> Result<Response<PeerJoinReply>, Status> {
        let (metadata, _, request) = request.into_parts();
        let join_id = metadata.get(crate::join_service::JOIN_ID_METADATA_KEY).and_then(|id| id.to_str().ok());
        self.admission.server(request, join_id).await.map(Response::new)
    }

    async fn rejoin(&self, request: Request<RejoinRequest>) -> Result<Response<RejoinReply>, Status> {
        self.admission.rejoin(request.into_inner()).await.map(Response::new)
    }

    async fn state_hashes(&self, request: Request<StateHashesRequest>) -> Result<Response<StateHashesReply>, Status> {
        Ok(Response::new(self.hashes.reply(request.get_ref())))
    }

    async fn raft(&self, request: Request<Streaming<RaftMessage>>) -> Result<Response<Self::RaftStream>, Status> {
        let sender = request.extensions().get::<User>().map(|user| user.name.clone()).unwrap_or_default();
        let receiving = receive_batches(request.into_inner(), sender, self.replica.clone(), self.clocks.clone());

        let mut response = Response::new(stream::once(receiving).boxed());
        if Gate::ImpliedCapabilities.is_needed() {
            response.metadata_mut().insert(ACCEPTS_PATCHES, MetadataValue::from_static("true"));
        }
        Ok(response)
    }

    async fn snapshot(&self, request: Request<Streaming<SnapshotChunk>>) -> Result<Response<SnapshotReply>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.ok_or_else(|| Status::data_loss("the snapshot has no chunks"))?;
        let message = first.message.clone();
        let (inbox, arriving) = mpsc::channel(CHUNKS_AHEAD);
        let replica = self.replica.clone();
        // Decoded and written to disk as it arrives, on a thread that may block.
        let taking = task::blocking("snapshot receipt", move || {
            let mut data = ChunkReader { chunks: arriving, rest: Bytes::new(), has_ended: false };
            replica.receive_snapshot(message, &mut data).map_err(refusal)
        });
        let fed = forward_chunks(first, &mut chunks, inbox).await;
        let taken = taking.await.map_err(|error| Status::internal(error.to_string()))?;
        fed?;
        taken?;
        Ok(Response::new(SnapshotReply {}))
    }
}

/// Passes a peer's messages to the replica until the stream ends.
async fn receive_batches(
    mut batches: Streaming<RaftMessage>,
    sender: Arc<str>,
    replica: Replica,
    clocks: Arc<ServerClocks>,
) -> Result<RaftClosed, Status> {
    let mut decoder = BatchDecoder::default();
    while let Some(batch) = batches.message().await? {
        clocks.note(sender.trim_start_matches("system:server:"), batch.unix_milliseconds);
        let Ok(messages) = decoder.decode(batch) else {
            return Err(Status::invalid_argument("a patch does not fit the previous Raft message"));
        };
        replica.receive(messages);
    }
    Ok(RaftClosed {})
}

/// The status for the sender, which writes a new snapshot if this one was damaged.
fn refusal(error: SnapshotError) -> Status {
    match error {
        SnapshotError::Io(error) => Status::unavailable(error.to_string()),
        damaged => Status::data_loss(damaged.to_string()),
    }
}

/// Passes the chunks on to the reader. After an error the reader never gets an end, so nothing is taken over.
async fn forward_chunks(
    first: SnapshotChunk,
    chunks: &mut Streaming<SnapshotChunk>,
    inbox: mpsc::Sender<Option<Bytes>>,
) -> Result<(), Status> {
    let (mut n_bytes, mut checksum) = (0, 0);
    let mut next = Some(first);
    while let Some(chunk) = next {
        n_bytes += chunk.data.len() as u64;
        if n_bytes > SNAPSHOT_BYTES_MAX {
            return Err(Status::resource_exhausted("the snapshot exceeds this server's size limit"));
        }
        checksum = copepod_replica::crc32c_append(checksum, &chunk.data);
        if chunk.last && checksum != chunk.checksum {
            return Err(Status::data_loss("the snapshot's checksum does not match"));
        }
        // If the reader has stopped, its own error says why.
        let is_wanted = inbox.send(Some(chunk.data)).await.is_ok();
        if chunk.last || !is_wanted {
            let _ = inbox.send(None).await;
            return Ok(());
        }
        next = chunks.message().await?;
    }
    Err(Status::data_loss("the snapshot ended before its last chunk"))
}

/// Chunks as they arrive, as a reader. `None` is the end; a closed channel without it is an error.
struct ChunkReader {
    chunks: mpsc::Receiver<Option<Bytes>>,
    rest: Bytes,
    has_ended: bool,
}

impl Read for ChunkReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() && !self.has_ended && !into.is_empty() {
            match self.chunks.blocking_recv() {
                Some(Some(chunk)) => self.rest = chunk,
                Some(None) => self.has_ended = true,
                None => return Err(io::ErrorKind::ConnectionAborted.into()),
            }
        }
        let length = self.rest.len().min(into.len());
        into[..length].copy_from_slice(&self.rest.split_to(length));
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::Timestamp;
    use copepod_identity::CertificateAuthority;

    use super::*;

    /// A server that starts, or one behind a network that drops everything: its port takes connections and never
    /// answers.
    #[tokio::test]
    async fn a_peer_that_does_not_answer_is_dialled_again_however_much_waits_for_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let authority = CertificateAuthority::create(Timestamp::now()).unwrap();
        let links = PeerConnections::new(copepod_identity::client_config(authority.certificate_pem(), None).unwrap());
        let transport = PeerTransport::new(links);
        let peer = RaftMember { id: 2, name: "s2".to_owned(), address, learner: false };
        let say = async {
            loop {
                transport.send(&peer, vec![Bytes::from_static(b"heartbeat")]);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let dialled_twice = async {
            let _first = listener.accept().await.unwrap();
            listener.accept().await.unwrap();
        };
        tokio::select! {
            () = say => (),
            dialled = tokio::time::timeout(Duration::from_secs(60), dialled_twice) => dialled.expect("dialled again"),
        }
    }
}
