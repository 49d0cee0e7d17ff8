//! The WebSocket over which a client saves or restores the files of a volume.
//!
//! With the name of an operation, the socket is the source of that restore. Without one, its messages are passed to the
//! node as they are: for a backup, or for the check whether the node would accept a restore.

use std::sync::Arc;

use axum::{
    extract::{
        Query, State,
        ws::{Message, WebSocketUpgrade},
    },
    response::Response,
};
use copepod_api::{
    Key, Status, StatusResult,
    resource::PERSISTENT_VOLUME_CLAIMS,
    volume_operations::{OperationSource, VOLUME_OPERATIONS},
};
use copepod_apiserver::AuditNotes;
use copepod_archive::{ArchiveRecord, RecordWriter};
use copepod_rpc::refusal;
use futures::{SinkExt, StreamExt};
use serde::Deserialize;

use super::VolumeApiState;
use crate::{backups::volumes::VolumeRequest, volume_service::VolumeService};

pub const VOLUME_PROTOCOL: &str = "v1.volume.copepod.io";

/// Clients send 256 KiB at once.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// A WebSocket zeroes this much before each read, which yields only one TLS record.
const READ_BYTES: usize = 16 << 10;

#[derive(Deserialize)]
pub struct VolumeContentQuery {
    /// JSON of a `VolumeRequest`.
    request: String,
    operation: Option<String>,
}

pub async fn connect(
    State(service): VolumeApiState,
    Query(query): Query<VolumeContentQuery>,
    upgrade: WebSocketUpgrade,
) -> Response {
    let request: VolumeRequest = match serde_json::from_str(&query.request) {
        Ok(request) => request,
        Err(error) => return refusal(&Status::bad_request(format!("request: {error}"))),
    };
    AuditNotes::current().object(&Key::new(PERSISTENT_VOLUME_CLAIMS, &*request.namespace, &*request.claim));

    let upgrade = upgrade.protocols([VOLUME_PROTOCOL]).max_message_size(MESSAGE_BYTES_MAX).read_buffer_size(READ_BYTES);
    let joined = match &query.operation {
        Some(name) => join_operation(service, name, &request, upgrade).await,
        None => join_node(&service, request, upgrade).await,
    };
    joined.unwrap_or_else(|status| refusal(&status))
}

async fn join_operation(
    service: Arc<VolumeService>,
    name: &str,
    request: &VolumeRequest,
    upgrade: WebSocketUpgrade,
) -> StatusResult<Response> {
    let key = Key::new(VOLUME_OPERATIONS, request.namespace.as_str(), name);
    let spec = service.find(&key).await?.spec;
    if spec.source != OperationSource::Client || !spec.claims.contains(&request.claim) {
        let claim = &request.claim;
        return Err(Status::bad_request(format!("operation {name} does not restore PVC {claim} from a client")));
    }

    let claim = request.claim.clone();
    Ok(upgrade.on_upgrade(|mut socket| async move {
        tokio::select! {
            restore = service.attach_client(&key, &claim) => drop(restore.send(socket)),
            ended = service.until_ended(&key) => {
                let why = ended.map_or_else(|refusal| refusal.message().to_owned(), |status| status.message);
                let mut record = Vec::new();
                if RecordWriter::new(&mut record).write(&ArchiveRecord::Failed(why)).is_ok() {
                    let _ = socket.send(Message::Binary(record.into())).await;
                }
            }
        }
    }))
}

async fn join_node(
    service: &VolumeService,
    request: VolumeRequest,
    upgrade: WebSocketUpgrade,
) -> StatusResult<Response> {
    let (mut from_node, mut to_node) = service.backups.open_volume(request).await?;

    Ok(upgrade.on_upgrade(|socket| async move {
        let (mut to_client, mut from_client) = socket.split();
        let up = async {
            while let Some(Ok(data)) = from_node.next().await
                && to_client.send(Message::Binary(data)).await.is_ok()
            {}
            let _ = to_client.close().await;
        };
        let down = async {
            while let Some(Ok(message)) = from_client.next().await {
                if let Message::Binary(data) = message {
                    // If the node has gone, its last words may still be on their way up.
                    let _ = to_node.send(data).await;
                }
            }
        };
        tokio::select! {
            () = up => (),
            () = down => (),
        }
    }))
}
