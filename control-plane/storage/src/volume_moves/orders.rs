//! Sends a node an order about its copies or its images, and waits for the answer.

use std::io;

use copepod_api::{Status, volume_copies::CopyOrder};
use copepod_archive::{ArchiveRecord, VolumeLink, VolumeOperation, VolumePlace, VolumeTransfer, malformed};
use copepod_base::task;
use futures::StreamExt;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::VolumeMoves;

#[derive(Debug, thiserror::Error)]
pub(crate) enum OrderError {
    /// The node runs version 0.2.0 or an earlier one.
    #[error("{0}")]
    Unsupported(String),
    #[error("{0}")]
    Failed(String),
}

impl From<OrderError> for Status {
    fn from(error: OrderError) -> Status {
        match error {
            OrderError::Unsupported(why) => Status::new(409, "Conflict", why),
            OrderError::Failed(why) => Status::unavailable(why),
        }
    }
}

impl VolumeMoves {
    pub(crate) async fn order<T: DeserializeOwned>(&self, node: &str, order: CopyOrder) -> Result<T, OrderError> {
        let answer = self.exchange(node, VolumeOperation::Order, json!(order)).await?;
        serde_json::from_value(answer).map_err(|error| OrderError::Failed(format!("node {node}: {error}")))
    }

    pub(crate) async fn exchange(&self, node: &str, kind: VolumeOperation, order: Value) -> Result<Value, OrderError> {
        let transfer = VolumeTransfer {
            namespace: String::new(),
            claim: String::new(),
            place: VolumePlace::Local { handle: String::new() },
            operation: kind,
            companions: Vec::new(),
            size: None,
        };
        let (from_node, to_node) =
            self.backups.open_tunnel(node, transfer).await.map_err(|status| match status.code() {
                400 => OrderError::Unsupported(status.message().to_owned()),
                _ => OrderError::Failed(status.message().to_owned()),
            })?;
        // The thread ends with this task.
        let stop = CancellationToken::new();
        let _waits = stop.clone().drop_guard();
        let mut link =
            VolumeLink::over_messages(Handle::current(), from_node.take_until(stop.cancelled_owned()), to_node);
        let answer =
            task::blocking("volume order", move || link.send_document(&order).and_then(|()| read_answer(&mut link)));
        answer.await.map_err(io::Error::from).and_then(|answer| answer).map_err(|it| OrderError::Failed(it.to_string()))
    }
}

fn read_answer(link: &mut VolumeLink) -> io::Result<Value> {
    loop {
        match link.reader.read()? {
            ArchiveRecord::Checkpoint => (),
            ArchiveRecord::Document(json) => return Ok(serde_json::from_slice(&json)?),
            ArchiveRecord::Failed(why) => return Err(io::Error::other(why)),
            _ => return Err(malformed("a record is out of place")),
        }
    }
}
