//! Streams a backup of the state to a client.

use std::io;

use axum::{body::Body, extract::State, response::Response};
use bytes::Bytes;
use copepod_api::Status;
use copepod_base::task;
use copepod_rpc::refusal;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::AdminApiState;
use crate::state_backup::backup_beginning;

/// Pieces that are written and not sent yet.
const PIECES_AHEAD: usize = 4;

/// Sends a backup of everything acknowledged before the request.
pub async fn stream(State(backups): AdminApiState) -> Response {
    let view = match backups.store.linearizable_view().await {
        Ok(view) => view,
        Err(status) => return refusal(&status),
    };
    let beginning = match backup_beginning(&backups.replica, &backups.keys) {
        Ok(beginning) => beginning,
        Err(error) => return refusal(&Status::internal(error)),
    };
    let (outbox, pieces) = mpsc::channel::<io::Result<Bytes>>(PIECES_AHEAD);
    task::blocking("backup", move || {
        let gone = |_| io::Error::from(io::ErrorKind::BrokenPipe);
        let send = |piece: Bytes| outbox.blocking_send(Ok(piece)).map_err(gone);
        let sent = send(beginning.into())
            .and_then(|()| backups.replica.save(&view, &mut |piece| send(Bytes::copy_from_slice(piece))));
        match sent {
            Ok(n_bytes) => tracing::info!(revision = view.revision().0, n_bytes, "sent a backup to the client"),
            Err(error) => tracing::warn!(%error, "failed to send a backup; the client's copy is incomplete"),
        }
    });
    Response::new(Body::from_stream(ReceiverStream::new(pieces)))
}
