//! Restores a volume while the leader runs version 0.3.0 or earlier, which has no stored operations.
//!
//! Such a leader only relays the data to the node. The command itself has to create a missing claim, hold the claim's
//! pods, and move the PV away from a lost node.

use std::{
    io,
    time::{Duration, Instant},
};

use copepod_api::{
    json::set_field,
    persistent_volumes::SELECTED_NODE_ANNOTATION,
    volume_state::{ClaimEdit, ClaimMarks, RestoreHold, VolumeEdit, VolumeMarks},
};
use copepod_archive::{ArchiveRecord, NodeGreeting, RestoreOptions, TreeTotals, VolumeLink, VolumeOperation};
use copepod_backup::{BackupReader, SavedVolume};
use copepod_client::connection::Api;
use copepod_control_plane::VolumeRequest;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};

use super::volumes::VolumeRestore;

/// How long a claim may take to get its volume.
const BINDING_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The restore of one claim.
pub(super) struct DirectRestore<'a> {
    pub restore: &'a VolumeRestore,
    pub target: &'a SavedVolume,
}

impl DirectRestore<'_> {
    /// Restores or checks the backup's current volume. Returns what was read, and the outcome.
    pub fn run(&self, backup: &mut dyn BackupReader) -> io::Result<(TreeTotals, String)> {
        let options = RestoreOptions { n_bytes: self.target.totals.n_bytes, ..self.restore.options.clone() };
        let is_check = options.check;

        let claim = match self.find_claim()? {
            Some(claim) if claim["status"]["phase"] != "Pending" => claim,
            pending => {
                let outcome = self.request_volume(pending.as_ref())?;
                if is_check {
                    return Ok((copepod_backup::check_volume(backup)?, outcome));
                }
                self.wait_until_bound()?
            }
        };

        let uid = claim["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
        let volume = SavedVolume { uid, ..self.target.clone() };
        let request = VolumeRequest::of(&volume, Some(volume.node.clone()), VolumeOperation::Restore(options));
        let mut link = self.restore.cluster.open_volume(&request)?;
        let node = link.reader.read_document::<NodeGreeting>()?.node;
        if is_check {
            return Ok((copepod_backup::check_volume(backup)?, format!("would be restored on node {node}")));
        }

        let totals = self.transfer(backup, &mut link, ClaimMarks::of(&claim).restore.is_some())?;
        if let Some(name) = claim["spec"]["volumeName"].as_str() {
            // The data is restored even if this fails, and the remaining marks do not undo that.
            let _ = self.unmark_lost(name);
        }
        Ok((totals, format!("restored on node {node}")))
    }

    /// Holds the claim's pods, and points its PV to `node`. The PV records the lost node until the data has arrived, so
    /// that the command can be run again after a failure.
    pub fn relocate(&self, volume: &str, lost_node: &str, node: &str) -> io::Result<()> {
        self.hold(Some(RestoreHold::UntilDone))?;
        self.edit_volume(volume, &VolumeEdit::new().node(node).lost_node(Some(lost_node)))
    }

    /// Creates the claim if it is missing, and selects its node if its class is local. Returns the outcome of a check.
    fn request_volume(&self, pending: Option<&Value>) -> io::Result<String> {
        let SavedVolume { namespace, name, node, labels, spec, .. } = self.target;
        let is_check = self.restore.options.check;

        let mut marks = ClaimEdit::new().restore(Some(RestoreHold::IfLost)).patch();
        let mut outcome = "would be restored once its PVC is bound".to_owned();
        if self.restore.is_local(pending.map_or(spec, |claim| &claim["spec"]))? {
            if self.restore.find::<Node>(None, node)?.is_none() {
                return Err(io::Error::other(format!("node {node} does not exist: choose another with --node")));
            }
            set_field(&mut marks, ["metadata", "annotations", SELECTED_NODE_ANNOTATION], json!(node));
            outcome = format!("would be restored into a new volume on node {node}");
        }

        if pending.is_some() {
            if !is_check {
                self.merge(&self.claims(), name, &marks)?;
            }
            return Ok(outcome);
        }

        if self.restore.find::<Namespace>(None, namespace)?.is_none() {
            let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
            self.create(&self.restore.cluster.client.api::<Namespace>(None), &object)?;
            if is_check {
                return Ok(format!("{outcome}, in a new namespace"));
            }
            eprintln!("namespace/{namespace} created");
        }

        let claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": spec,
            "metadata": {"name": name, "labels": labels, "annotations": marks["metadata"]["annotations"]},
        });
        self.create(&self.claims(), &claim)?;
        Ok(outcome)
    }

    fn wait_until_bound(&self) -> io::Result<Value> {
        let began = Instant::now();
        while began.elapsed() < BINDING_TIMEOUT {
            match self.find_claim()? {
                Some(claim) if claim["status"]["phase"] == "Bound" => return Ok(claim),
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
        Err(io::Error::other("its PVC is still Pending; restore again once it is bound, which may require a pod"))
    }

    /// Sends the data. The claim's pods are held from the first byte to the last, even if this command or the node fails.
    fn transfer(&self, backup: &mut dyn BackupReader, link: &mut VolumeLink, was_held: bool) -> io::Result<TreeTotals> {
        self.hold(Some(RestoreHold::UntilDone))?;
        let sent = copepod_backup::send_volume(backup, link).map_err(|error| {
            if !was_held && self.hold(None).is_ok() {
                return io::Error::other(format!("{error}; its files are unchanged"));
            }
            still_held(&error)
        })?;

        let receipt = link.send(&ArchiveRecord::End).and_then(|()| link.reader.read_document::<TreeTotals>());
        let written = receipt.map_err(|error| still_held(&error))?;
        self.hold(None).map_err(|error| still_held(&error))?;

        let notes = written.notes.iter().map(|note| note.replace(char::is_control, "?")).collect();
        Ok(TreeTotals { n_notes: written.n_notes, notes, ..sent })
    }

    /// Removes the marks of a loss from a PV, so that `why` does not advise giving up a restored volume.
    fn unmark_lost(&self, name: &str) -> io::Result<()> {
        let Some(volume) = self.restore.find::<PersistentVolume>(None, name)? else { return Ok(()) };
        let marks = VolumeMarks::of(&volume);
        if marks.missing_on.is_none() && marks.lost_node.is_none() {
            return Ok(());
        }
        self.edit_volume(name, &VolumeEdit::new().missing_on(None).lost_node(None))
    }

    fn hold(&self, hold: Option<RestoreHold>) -> io::Result<()> {
        self.merge(&self.claims(), &self.target.name, &ClaimEdit::new().restore(hold).patch())
    }

    fn edit_volume(&self, name: &str, edit: &VolumeEdit) -> io::Result<()> {
        self.merge(&self.restore.cluster.client.api::<PersistentVolume>(None), name, &edit.patch())
    }

    fn find_claim(&self) -> io::Result<Option<Value>> {
        self.restore.find::<PersistentVolumeClaim>(Some(&self.target.namespace), &self.target.name)
    }

    fn claims(&self) -> Api<'_> {
        self.restore.cluster.client.api::<PersistentVolumeClaim>(self.target.namespace.as_str())
    }

    /// Creates an object. In a check, this is a dry run.
    fn create(&self, api: &Api<'_>, object: &Value) -> io::Result<()> {
        self.restore.cluster.wait(async { Ok(api.create(object, self.restore.options.check).await??) }).map(drop)
    }

    fn merge(&self, api: &Api<'_>, name: &str, patch: &Value) -> io::Result<()> {
        self.restore.cluster.wait(async { Ok(api.merge(name, patch).await??) }).map(drop)
    }
}

fn still_held(error: &io::Error) -> io::Error {
    io::Error::other(format!("{error}; its pods wait until a restore succeeds"))
}
