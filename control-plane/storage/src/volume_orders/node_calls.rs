//! The orders that a node answers with one document.

use std::io;

use copepod_api::{
    Key, NodeReadiness,
    resource::NODES,
    volume_copies::{COPIES_PER_PAGE, CopyOrder, StoredCopy},
};
use copepod_archive::{ArchiveRecord, VolumeLink, VolumeOperation, VolumePlace, VolumeTransfer, malformed};
use copepod_forecast::VolumeGroup;
use copepod_volume_operations::{OrderAnswer, OrderFailure, images_of};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    connection::{OrderConnection, link_failure},
    control::{OrderControl, OrderResult, on_thread},
};
use crate::backups::ClusterBackups;

/// Bounds what one node can make the leader keep.
const COPIES_PER_NODE_MAX: usize = 10_000;

pub(super) struct NodeCalls<'a> {
    pub backups: &'a ClusterBackups,
    pub control: &'a OrderControl,
}

impl NodeCalls<'_> {
    /// Lists all copies of a node. A node that was deleted has none.
    pub async fn list(&self, node: &str, sizes: bool) -> OrderResult<Vec<StoredCopy>> {
        match self.backups.store.view().object(&Key::new(NODES, "", node)).map(|node| node.node_facts().health) {
            None => return Ok(Vec::new()),
            Some(NodeReadiness::Unknown) => return Err(OrderFailure::Unreachable("it is not reporting".to_owned())),
            Some(_) => (),
        }

        let mut copies: Vec<StoredCopy> = Vec::new();
        while copies.len() < COPIES_PER_NODE_MAX {
            let after = copies.last().map(|copy| copy.id.clone()).unwrap_or_default();
            let page: Vec<StoredCopy> = decode(node, self.send_order(node, &CopyOrder::List { sizes, after }).await?)?;

            let is_last = page.len() < COPIES_PER_PAGE;
            // A node speaks only for itself.
            copies.extend(page.into_iter().map(|copy| StoredCopy { node: node.to_owned(), ..copy }));
            if is_last {
                return Ok(copies);
            }
        }

        let why = format!("it has more than {COPIES_PER_NODE_MAX} copies; delete some from its storage/.old");
        Err(OrderFailure::Refused(why))
    }

    pub async fn copy_order(&self, node: &str, order: &CopyOrder) -> OrderResult<OrderAnswer> {
        let answer = self.send_order(node, order).await?;
        match order {
            CopyOrder::Stamp { .. }
            | CopyOrder::Adopt { .. }
            | CopyOrder::InstallStaged { .. }
            | CopyOrder::Promote { .. } => decode(node, answer).map(OrderAnswer::Generation),
            CopyOrder::Standbys { .. } => decode(node, answer).map(OrderAnswer::Standbys),
            _ => Ok(OrderAnswer::Done),
        }
    }

    pub async fn pull_images(&self, node: &str, namespace: &str, claims: &[String]) -> OrderResult<()> {
        let images = {
            let view = self.backups.store.view();
            images_of(&view, &VolumeGroup::exactly(&view, namespace, claims).map_err(OrderFailure::Refused)?)
        };
        self.call(node, "", VolumeOperation::PullImages, Some(json!(images))).await.map(drop)
    }

    /// Asks a node about one of its directories.
    pub async fn ask<T: DeserializeOwned>(
        &self,
        node: &str,
        handle: &str,
        operation: VolumeOperation,
    ) -> OrderResult<T> {
        decode(node, self.call(node, handle, operation, None).await?)
    }

    async fn send_order(&self, node: &str, order: &CopyOrder) -> OrderResult<Value> {
        self.call(node, "", VolumeOperation::Order, Some(json!(order))).await
    }

    async fn call(
        &self,
        node: &str,
        handle: &str,
        operation: VolumeOperation,
        body: Option<Value>,
    ) -> OrderResult<Value> {
        let transfer = VolumeTransfer {
            namespace: String::new(),
            claim: String::new(),
            place: VolumePlace::Local { handle: handle.to_owned() },
            operation,
            companions: Vec::new(),
            size: None,
        };
        let link = OrderConnection::open(self.backups, node, transfer).await?.into_link(self.control);
        on_thread("volume call", move || exchange(link, body).map_err(link_failure)).await
    }
}

fn exchange(mut link: VolumeLink, body: Option<Value>) -> io::Result<Value> {
    if let Some(body) = body {
        link.send_document(&body)?;
    }

    loop {
        match link.reader.read()? {
            ArchiveRecord::Checkpoint => (),
            ArchiveRecord::Document(json) => return Ok(serde_json::from_slice(&json)?),
            ArchiveRecord::Failed(why) => return Err(io::Error::other(why)),
            _ => return Err(malformed("a record is out of place")),
        }
    }
}

fn decode<T: DeserializeOwned>(node: &str, answer: Value) -> OrderResult<T> {
    serde_json::from_value(answer)
        .map_err(|error| OrderFailure::Refused(format!("node {node} has sent an invalid answer: {error}")))
}
