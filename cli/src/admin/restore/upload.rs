//! Supplies the data of a restore operation from a backup that only this command can read.
//!
//! The leader creates missing claims, stops the pods and switches the volumes. Each claim has a connection for its data,
//! and all are opened at the start. They are this command's lease: if one closes early, the leader ends the operation.

use std::{collections::BTreeMap, io};

use copepod_api::volume_operations::{OperationPhase, OperationSpec, OperationStatus};
use copepod_archive::{ArchiveRecord, RestoreGreeting, RestoreOptions, TreeTotals, VolumeLink, VolumeOperation};
use copepod_backup::{BackupReader, SavedVolume};
use copepod_client::{
    output::plain,
    volumes::volume_operations::{
        self, OperationWatch,
        interruption::{INTERRUPTED_STATUS, Interruption},
    },
};
use copepod_control_plane::VolumeRequest;

use crate::admin::backup::cluster::RemoteCluster;

/// An operation that is waiting for its data.
pub(super) struct RestoreUpload<'a> {
    cluster: &'a RemoteCluster,
    watch: OperationWatch,
    /// By the names of the claims.
    links: BTreeMap<String, VolumeLink>,
    has_sent: bool,
    /// How many of the operation's notes were printed before the transfer.
    n_printed_notes: usize,
}

impl<'a> RestoreUpload<'a> {
    pub fn start(cluster: &'a RemoteCluster, namespace: &str, spec: &OperationSpec) -> io::Result<RestoreUpload<'a>> {
        let name = cluster.wait(volume_operations::start(&cluster.client, namespace, spec))?;
        let mut watch = OperationWatch::new(&cluster.client, namespace, &name);
        let status = cluster.wait(watch.until(|operation| operation.status.attempt > 0))?.status;
        if status.phase.has_ended() {
            return Err(io::Error::other(plain(&status.message)));
        }

        status.notes.iter().for_each(|warning| eprintln!("{}", plain(warning)));

        let n_printed_notes = status.notes.len();
        let mut upload = RestoreUpload { cluster, watch, links: BTreeMap::new(), has_sent: false, n_printed_notes };
        for claim in &spec.claims {
            // The leader takes the node and the options from the operation.
            let target = SavedVolume { namespace: namespace.to_owned(), name: claim.clone(), ..SavedVolume::default() };
            let request = VolumeRequest::of(&target, None, VolumeOperation::Restore(RestoreOptions::default()));
            match cluster.open_upload(&request, &name) {
                Ok(link) => upload.links.insert(claim.clone(), link),
                Err(error) => return Err(upload.abandon(&error)),
            };
        }
        Ok(upload)
    }

    /// Sends the backup's current volume for a claim. The first claim of the spec has to be sent first.
    pub fn send(&mut self, backup: &mut dyn BackupReader, claim: &str) -> io::Result<TreeTotals> {
        let link = self.links.get_mut(claim).ok_or_else(|| io::Error::other("the operation does not restore it"))?;
        if std::mem::replace(&mut self.has_sent, true) {
            link.send(&ArchiveRecord::Checkpoint)?;
        }

        link.reader.read_document::<RestoreGreeting>()?;
        let totals = copepod_backup::send_volume(backup, link)?;

        // If the connection breaks now, the node may still get all files. Only the operation knows.
        let _ = link.send(&ArchiveRecord::End);
        Ok(totals)
    }

    /// Waits for the end of an operation that has all its data, and fails unless it has succeeded. The status has only
    /// the notes that are yet to be printed.
    ///
    /// The operation no longer needs this command, so Ctrl-C has to cancel it before the process exits.
    pub fn finish(mut self) -> io::Result<OperationStatus> {
        let runtime = &self.cluster.runtime;
        let interruption = runtime.block_on(async { Interruption::catch() });
        let label = format!("PVC {}", Vec::from_iter(self.links.keys().map(String::as_str)).join(", "));

        // Only the restart of pods takes long enough to be reported.
        let mut n_seen = 0;
        let ended = self.watch.until(|operation| {
            let status = &operation.status;
            let has_pods = status.stopping.as_ref().is_some_and(|pods| !pods.is_empty());
            if has_pods && status.n_steps > n_seen && !status.phase.has_ended() {
                eprintln!("{label}: {}", plain(&status.message));
            }
            n_seen = status.n_steps;
            false
        });

        let Some(ended) = runtime.block_on(interruption.token().run_until_cancelled(ended)) else {
            eprintln!("{}", runtime.block_on(volume_operations::cancel_interrupted(&mut self.watch, &label)));
            std::process::exit(INTERRUPTED_STATUS)
        };

        let mut status = ended.map_err(|error| io::Error::other(error.message))?.status;
        status.notes = status.notes.into_iter().skip(self.n_printed_notes).collect();
        if status.phase == OperationPhase::Done { Ok(status) } else { Err(io::Error::other(plain(&status.message))) }
    }

    /// Ends the operation after a failure, and adds to the error where that leaves the volumes.
    pub fn abandon(mut self, error: &io::Error) -> io::Error {
        // A cancellation has no effect in `Switch`, where only the end of the connections ends the operation.
        let cancelled = self.cluster.wait(self.watch.cancel());
        self.links.clear();
        let outcome = match cancelled.and_then(|_| self.cluster.wait(self.watch.until(|_| false))) {
            Ok(operation) => operation.status.message,
            Err(unknown) => unknown.to_string(),
        };

        // Both sides report a node's refusal.
        let cause = error.to_string();
        let message = if outcome.contains(&cause) { outcome } else { format!("{cause}; {outcome}") };
        io::Error::new(error.kind(), plain(&message))
    }
}
