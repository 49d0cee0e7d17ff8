//! The orders that a node answers with one document, and their substitutes for agents of version 0.2.0.

use std::io;

use copepod_api::{
    Key, NodeReadiness,
    k8s_openapi::api::core::v1::PersistentVolume,
    resource::NODES,
    volume_copies::{COPIES_PER_PAGE, CopyOrder, StoredCopy, VolumeRecord},
};
use copepod_archive::{
    ArchiveRecord, NodeGreeting, VolumeLink, VolumeOperation, VolumePlace, VolumeTransfer, malformed,
};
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
            let page: Vec<StoredCopy> = match self.send_order(node, &CopyOrder::List { sizes, after }).await {
                Err(OrderFailure::Unsupported(_)) => return self.confirm_each(node).await,
                answer => decode(node, answer?)?,
            };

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
        match (order, self.send_order(node, order).await) {
            (CopyOrder::Stamp { handle, generation, .. }, Err(OrderFailure::Unsupported(_))) => {
                self.confirm(node, handle, VolumeOperation::Confirm).await?;
                Ok(OrderAnswer::Generation(*generation))
            }
            (CopyOrder::Supersede { handle, retire: true, .. }, Err(OrderFailure::Unsupported(_))) => {
                self.confirm(node, handle, VolumeOperation::Retire).await?;
                Ok(OrderAnswer::Done)
            }
            (
                CopyOrder::Stamp { .. }
                | CopyOrder::Adopt { .. }
                | CopyOrder::InstallStaged { .. }
                | CopyOrder::Promote { .. },
                answer,
            ) => decode(node, answer?).map(OrderAnswer::Generation),
            (CopyOrder::Standbys { .. }, answer) => decode(node, answer?).map(OrderAnswer::Standbys),
            (_, answer) => answer.map(|_| OrderAnswer::Done),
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

    /// Sends an operation whose success the node confirms with a greeting.
    pub async fn confirm(&self, node: &str, handle: &str, operation: VolumeOperation) -> OrderResult<()> {
        self.ask::<NodeGreeting>(node, handle, operation).await.map(drop)
    }

    /// Lists the copies of an agent that can only say whether it has a directory. They have no ids.
    async fn confirm_each(&self, node: &str) -> OrderResult<Vec<StoredCopy>> {
        let volumes = Vec::from_iter(self.backups.store.view().list::<PersistentVolume>(None));
        let mut copies = Vec::new();
        for volume in &volumes {
            let Some(record) = VolumeRecord::of(volume).filter(|record| record.node == node) else { continue };
            let handle = record.handle.to_owned();

            match self.confirm(node, &handle, VolumeOperation::Confirm).await {
                Ok(()) => copies.push(StoredCopy { node: node.to_owned(), handle, ..StoredCopy::default() }),
                // A broken connection does not show that the directory is missing.
                Err(failure) if failure.is_transient() => return Err(failure),
                Err(_) => (),
            }
        }
        Ok(copies)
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
