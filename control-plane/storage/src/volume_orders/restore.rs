//! Sends a node the files of a volume, from a schedule's repository or from a client.
//!
//! A node replaces the volume's files when it receives `End`, and discards them, if asked to, on the first record. The
//! record that does the damage is withheld until the operation has stored its switch and says `Finish`. A node that
//! only stages the files changes nothing, and gets the entire stream at once.

use std::{io, sync::Arc, time::Duration};

use copepod_api::{
    Key,
    resource::PERSISTENT_VOLUME_CLAIMS,
    volume_operations::{OperationSource, VOLUME_OPERATIONS},
};
use copepod_archive::{
    ArchiveRecord, DiskSpace, RestoreGreeting, RestoreOptions, TreeTotals, VolumeLink, VolumeOperation, VolumePlace,
    VolumeTransfer, malformed,
};
use copepod_store::View;
use copepod_volume_operations::{OrderFailure, RestoreOrder, RestoreReceipt};
use futures::{StreamExt, stream};

use super::{
    connection::{OrderConnection, link_failure},
    control::{OrderControl, OrderResult, on_thread},
};
use crate::{
    backups::{
        ClusterBackups,
        volumes::{VolumeRequest, locate},
    },
    saved_volumes::BackupFill,
    volume_service::VolumeService,
};

/// How long a node that is ready waits for the client with the data.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a filled transfer checks its node while it waits for the other volumes of its operation.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

pub(super) async fn run(
    service: &VolumeService,
    order: RestoreOrder,
    control: &OrderControl,
) -> OrderResult<RestoreReceipt> {
    if order.check {
        return check(&service.backups, &order, control).await;
    }

    match order.source {
        OperationSource::Client => from_client(service, order, control).await,
        _ => from_repository(&service.backups, order, control).await,
    }
}

async fn check(backups: &ClusterBackups, order: &RestoreOrder, control: &OrderControl) -> OrderResult<RestoreReceipt> {
    let restore = NodeRestore::open(backups, order, order.size, control).await?;
    Ok(restore.receipt(Vec::new()))
}

async fn from_repository(
    backups: &Arc<ClusterBackups>,
    order: RestoreOrder,
    control: &OrderControl,
) -> OrderResult<RestoreReceipt> {
    let opening = {
        let backups = backups.clone();
        let order = order.clone();
        let stop = control.stop.clone();
        on_thread("backup opening", move || BackupFill::open(&backups, &order, stop))
    };
    let fill = opening.await?;
    let mut restore = NodeRestore::open(backups, &order, fill.size(), control).await?;

    let control = control.clone();
    on_thread("volume restore", move || {
        let totals = restore.transfer(|node, _| fill.send(node, &mut |text| control.report_progress(text)))?;
        Ok(restore.receipt(totals.notes))
    })
    .await
}

async fn from_client(
    service: &VolumeService,
    order: RestoreOrder,
    control: &OrderControl,
) -> OrderResult<RestoreReceipt> {
    let operation = Key::new(VOLUME_OPERATIONS, order.namespace.as_str(), order.operation.as_str());
    let connection = service.expect_client(operation, &order.claim);
    let Ok(Ok(socket)) = tokio::time::timeout(CLIENT_TIMEOUT, connection).await else {
        return Err(OrderFailure::Refused("the client that has the backup is not connected".to_owned()));
    };
    let mut connection = OrderConnection::of_client(socket);

    // The client connects for all claims at once, and sends a record when it has reached this one. That may take longer
    // than a link would wait. The link must still read the record, because its checksum covers all records.
    let is_queued = order.is_queued;
    if is_queued {
        let first = connection.incoming.next().await.unwrap_or_else(|| Err(io::ErrorKind::ConnectionAborted.into()));
        connection.incoming = stream::iter([Ok(first.map_err(client_failure)?)]).chain(connection.incoming).boxed();
    }

    let mut client = connection.into_link(control);
    let opened = NodeRestore::open(&service.backups, &order, order.size, control).await;

    on_thread("volume restore", move || {
        let mut restore =
            opened.inspect_err(|failure| drop(client.send(&ArchiveRecord::Failed(failure.to_string()))))?;
        if is_queued {
            client.reader.read().map_err(client_failure)?;
        }

        let mut has_all_data = false;
        let outcome =
            restore.transfer(|node, greeting| forward(&mut client, node, greeting).inspect(|()| has_all_data = true));

        // The operation has the result even if the client has left.
        let _ = match &outcome {
            Ok(totals) => client.send_document(totals),
            Err(failure) => client.send(&ArchiveRecord::Failed(failure.to_string())),
        };
        match outcome {
            Ok(totals) => Ok(restore.receipt(totals.notes)),
            // Another attempt would only wait for a client that cannot send its data again.
            Err(OrderFailure::Interrupted(why)) if !has_all_data => Err(OrderFailure::Refused(why)),
            Err(failure) => Err(failure),
        }
    })
    .await
}

/// A restore that its node has accepted.
struct NodeRestore {
    link: VolumeLink,
    greeting: RestoreGreeting,
    /// The node deletes the old files when it receives the first record.
    discards: bool,
    control: OrderControl,
}

impl NodeRestore {
    async fn open(
        backups: &ClusterBackups,
        order: &RestoreOrder,
        size: DiskSpace,
        control: &OrderControl,
    ) -> OrderResult<NodeRestore> {
        let (node, transfer) = transfer_of(&backups.store.view(), order, size)?;
        let mut link = OrderConnection::open(backups, &node, transfer).await?.into_link(control);
        let control = control.clone();
        let discards = order.discards;
        let greeted = on_thread("restore greeting", move || {
            let greeting = link.reader.read_document().map_err(link_failure)?;
            Ok(NodeRestore { link, greeting, discards, control })
        });

        let restore = greeted.await?;
        if restore.greeting.stages != order.stages && !order.check {
            return Err(OrderFailure::Refused(format!("the volume's directory on node {node} has changed; try again")));
        }
        Ok(restore)
    }

    fn receipt(self, notes: Vec<String>) -> RestoreReceipt {
        RestoreReceipt { node: self.greeting.node, notes, stages: self.greeting.stages }
    }

    /// Has the node stage or replace the volume's files. `send_tree` sends all records except `End`.
    fn transfer(
        &mut self,
        send_tree: impl FnOnce(&mut VolumeLink, &RestoreGreeting) -> OrderResult<()>,
    ) -> OrderResult<TreeTotals> {
        let NodeRestore { link, greeting, discards, control } = self;
        if greeting.stages {
            send_tree(link, greeting)?;
        } else if *discards {
            control.wait_for_finish(KEEPALIVE_INTERVAL, || Ok(())).map_err(link_failure)?;
            send_tree(link, greeting)?;
        } else {
            send_tree(link, greeting)?;
            control.wait_for_finish(KEEPALIVE_INTERVAL, || checkpoint(link)).map_err(link_failure)?;
        }

        link.send(&ArchiveRecord::End).map_err(link_failure)?;
        link.reader.read_document().map_err(link_failure)
    }
}

/// Returns the node that has the volume's files, and the request to it.
fn transfer_of(view: &View, order: &RestoreOrder, size: DiskSpace) -> OrderResult<(String, VolumeTransfer)> {
    let RestoreOrder { overwrite, in_use, check, discards, generation, .. } = *order;
    let staged_for = order.stages.then(|| order.operation.clone());
    let options =
        RestoreOptions { overwrite, in_use, check, discards, generation, staged_for, ..RestoreOptions::default() };
    let claim = view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, order.namespace.as_str(), order.claim.as_str()));
    let request = VolumeRequest {
        namespace: order.namespace.clone(),
        claim: order.claim.clone(),
        uid: claim.map(|claim| claim.meta.uid.clone()).unwrap_or_default(),
        node: Some(order.node.clone()),
        host_data: None,
        operation: VolumeOperation::Restore(options.with_size(size)),
    };

    let (node, place) = match &order.handle {
        Some(handle) => (order.node.clone(), VolumePlace::Local { handle: handle.clone() }),
        None => locate(view, &request).map_err(OrderFailure::Refused)?,
    };
    let VolumeRequest { namespace, claim, operation, .. } = request;
    Ok((node, VolumeTransfer { namespace, claim, place, operation, companions: Vec::new(), size: None }))
}

/// Greets the client in the node's name, and forwards its records up to its `End`. The node verifies them.
fn forward(client: &mut VolumeLink, node: &mut VolumeLink, greeting: &RestoreGreeting) -> OrderResult<()> {
    client.send_document(greeting).map_err(client_failure)?;
    loop {
        match client.reader.read().map_err(client_failure)? {
            ArchiveRecord::End => return Ok(()),
            ArchiveRecord::Checkpoint => {
                checkpoint(node).map_err(link_failure)?;
                client.send(&ArchiveRecord::Checkpoint).map_err(client_failure)?;
            }
            record => {
                node.queue(&record).map_err(link_failure)?;
            }
        }
    }
}

/// Waits until the node has accepted all records so far.
fn checkpoint(node: &mut VolumeLink) -> io::Result<()> {
    node.send(&ArchiveRecord::Checkpoint)?;
    match node.reader.read()? {
        ArchiveRecord::Checkpoint => Ok(()),
        ArchiveRecord::Failed(why) => Err(io::Error::other(why)),
        _ => Err(malformed("a record is out of place")),
    }
}

fn client_failure(error: io::Error) -> OrderFailure {
    tracing::info!(%error, "the client of a restore has left");
    OrderFailure::Refused("lost the connection to the client that has the backup".to_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use copepod_base::task;
    use copepod_volume_operations::{VolumeEvent, WorkId};
    use tokio::sync::mpsc;

    use super::*;

    fn link_over(socket: UnixStream) -> VolumeLink {
        VolumeLink::new(socket.try_clone().unwrap(), socket)
    }

    /// Runs a transfer whose tree is one record, and finishes or stops it once it is filled. Returns what the node gets.
    async fn received(discards: bool, finishes: bool) -> Vec<ArchiveRecord> {
        let (leader, node) = UnixStream::pair().unwrap();
        let (reporter, mut reports) = mpsc::channel(1);
        let (running, control) = OrderControl::new(WorkId(1), reporter);
        let greeting = RestoreGreeting { node: "n1".to_owned(), discards, stages: false, growth: None };
        let mut restore = NodeRestore { link: link_over(leader), greeting, discards, control };
        let transfer = task::blocking("test transfer", move || {
            restore.transfer(|node, _| node.send(&tree()).map_err(link_failure))
        });

        let mut node = link_over(node);
        assert!(matches!(reports.recv().await, Some(VolumeEvent::Filled(_))));
        if finishes {
            node.send_document(&TreeTotals::default()).unwrap();
            running.finish();
        } else {
            drop(running);
        }

        assert_eq!(transfer.await.unwrap().is_ok(), finishes);
        std::iter::from_fn(|| node.reader.read().ok()).collect()
    }

    fn tree() -> ArchiveRecord {
        ArchiveRecord::Document(b"tree".to_vec())
    }

    #[tokio::test]
    async fn a_node_gets_the_record_that_changes_its_files_only_after_the_switch() {
        assert_eq!(received(false, false).await, [tree()]);
        assert_eq!(received(true, false).await, []);
        for discards in [false, true] {
            assert_eq!(received(discards, true).await, [tree(), ArchiveRecord::End]);
        }
    }
}
