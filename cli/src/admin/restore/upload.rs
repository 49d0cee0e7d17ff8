//! Supplies the data of a restore operation from a backup that only this command can read.
//!
//! The leader holds the claim's pods, creates a missing claim and switches the volume. The connection that carries the
//! data is this command's lease: if it closes early, the leader ends the operation.

use std::io;

use copepod_api::volume_operations::{OperationPhase, OperationSpec};
use copepod_archive::{ArchiveRecord, RestoreGreeting, RestoreOptions, TreeTotals, VolumeLink, VolumeOperation};
use copepod_backup::{BackupReader, SavedVolume};
use copepod_client::{
    output::plain,
    volume_operations::{self, OperationWatch},
};
use copepod_control_plane::VolumeRequest;

use crate::admin::backup::cluster::RemoteCluster;

/// Restores the backup's current volume into the claim `target`. Returns what was sent, and the operation's outcome.
pub(super) fn run(
    cluster: &RemoteCluster,
    backup: &mut dyn BackupReader,
    target: &SavedVolume,
    spec: &OperationSpec,
) -> io::Result<(TreeTotals, String)> {
    let name = cluster.wait(volume_operations::start(&cluster.client, &target.namespace, spec))?;
    let mut watch = OperationWatch::new(&cluster.client, &target.namespace, &name);

    let status = cluster.wait(watch.until(|operation| operation.status.attempt > 0))?.status;
    if status.phase.has_ended() {
        return Err(io::Error::other(plain(&status.message)));
    }

    let mut link = connect(cluster, target, &name).map_err(|error| abandon(cluster, &mut watch, &error))?;
    let mut totals = match copepod_backup::send_volume(backup, &mut link) {
        Ok(totals) => totals,
        Err(error) => {
            drop(link);
            return Err(abandon(cluster, &mut watch, &error));
        }
    };

    // If the connection breaks now, the node may still have replaced the files. Only the operation knows.
    let receipt = link.send(&ArchiveRecord::End).and_then(|()| link.reader.read_document::<TreeTotals>());
    drop(link);
    let status = cluster.wait(watch.until(|_| false))?.status;
    if status.phase != OperationPhase::Done {
        return Err(io::Error::other(plain(&status.message)));
    }

    totals.notes = status.notes.iter().map(|note| note.replace(char::is_control, "?")).collect();
    totals.n_notes = receipt.map_or(0, |written| written.n_notes);
    Ok((totals, plain(&status.message)))
}

/// Opens the connection for the operation's data, and waits until the node is ready for it.
fn connect(cluster: &RemoteCluster, target: &SavedVolume, operation: &str) -> io::Result<VolumeLink> {
    // The leader takes the node and the options from the operation.
    let request = VolumeRequest::of(target, None, VolumeOperation::Restore(RestoreOptions::default()));
    let mut link = cluster.open_upload(&request, operation)?;
    link.reader.read_document::<RestoreGreeting>()?;
    Ok(link)
}

/// Ends the operation after a failure, and adds to the error where that leaves the volume.
fn abandon(cluster: &RemoteCluster, watch: &mut OperationWatch, error: &io::Error) -> io::Error {
    let ended = cluster.wait(async {
        watch.cancel().await?;
        watch.until(|_| false).await
    });
    let outcome = match ended {
        Ok(operation) => operation.status.message,
        Err(unknown) => unknown.to_string(),
    };

    // Both sides report a node's refusal.
    let cause = error.to_string();
    let message = if outcome.contains(&cause) { outcome } else { format!("{cause}; {outcome}") };
    io::Error::new(error.kind(), plain(&message))
}
