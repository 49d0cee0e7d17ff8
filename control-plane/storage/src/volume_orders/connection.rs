//! The connections of an order, which end when it is stopped, and the meaning of their errors.

use std::{
    future::ready,
    io::{self, ErrorKind},
    pin::Pin,
};

use axum::extract::ws::{Message, WebSocket};
use bytes::Bytes;
use copepod_api::Status;
use copepod_archive::{VolumeLink, VolumeTransfer};
use copepod_volume_operations::OrderFailure;
use futures::{Sink, SinkExt, StreamExt, sink, stream::BoxStream};
use tokio::runtime::Handle;

use super::control::{OrderControl, OrderResult};
use crate::backups::ClusterBackups;

pub(super) struct OrderConnection {
    pub incoming: BoxStream<'static, io::Result<Bytes>>,
    pub outgoing: Pin<Box<dyn Sink<Bytes, Error = io::Error> + Send>>,
}

impl OrderConnection {
    pub async fn open(backups: &ClusterBackups, node: &str, transfer: VolumeTransfer) -> OrderResult<OrderConnection> {
        let (incoming, outgoing) = backups.open_tunnel(node, transfer).await.map_err(tunnel_failure)?;
        Ok(OrderConnection { incoming: incoming.boxed(), outgoing: Box::pin(outgoing) })
    }

    pub fn of_client(socket: WebSocket) -> OrderConnection {
        let (outgoing, incoming) = socket.split();
        let incoming = incoming.filter_map(|message| match message {
            Ok(Message::Binary(data)) => ready(Some(Ok(data))),
            Ok(_) => ready(None),
            Err(error) => ready(Some(Err(client_lost(error)))),
        });
        let outgoing = outgoing.sink_map_err(client_lost).with(|data| ready(Ok(Message::Binary(data))));
        OrderConnection { incoming: incoming.boxed(), outgoing: Box::pin(outgoing) }
    }

    /// Returns a link for a thread. Its reads and writes fail once the order is stopped.
    pub fn into_link(self, control: &OrderControl) -> VolumeLink {
        let incoming = self.incoming.take_until(control.stop.clone().cancelled_owned());
        let outgoing = sink::unfold((self.outgoing, control.clone()), |(mut outgoing, control), data| async move {
            control.unless_stopped(outgoing.send(data)).await??;
            io::Result::Ok((outgoing, control))
        });
        VolumeLink::over_messages(Handle::current(), incoming, outgoing)
    }
}

/// Distinguishes a broken link from an error that the node has sent.
pub(super) fn link_failure(error: io::Error) -> OrderFailure {
    match error.kind() {
        ErrorKind::ConnectionAborted | ErrorKind::BrokenPipe | ErrorKind::TimedOut => {
            OrderFailure::Interrupted(error.to_string())
        }
        _ => OrderFailure::Refused(error.to_string()),
    }
}

/// A client that cannot read its backup drops the connection, and the TLS library's words for that mislead.
fn client_lost(error: axum::Error) -> io::Error {
    tracing::debug!(%error, "the connection of a restore's client has ended");
    io::Error::other("the client stopped sending the backup")
}

fn tunnel_failure(status: Status) -> OrderFailure {
    let why = status.message().to_owned();
    match status.code() {
        400 => OrderFailure::Refused(why),
        504 => OrderFailure::Interrupted(why),
        _ => OrderFailure::Unreachable(why),
    }
}
