//! Brings the data of a claim back into the claim that has its name now, and makes that claim if there is none.

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    io,
    time::{Duration, Instant},
};

use copepod_api::{
    persistent_volumes::{
        AWAITS_RESTORE_ANNOTATION, AWAITS_RESTORE_IF_LOST, AWAITS_RESTORE_UNTIL_DONE, LOCAL_PROVISIONER,
        MISSING_ON_ANNOTATION, SELECTED_NODE_ANNOTATION,
    },
    validation::names,
};
use copepod_archive::{
    ArchiveRecord, DiskSpace, FREE_SPACE_ADVICE, NodeGreeting, RestoreGreeting, RestoreOptions, TreeTotals, VolumeLink,
    VolumeOperation, size_for_people, space_difference, space_sum,
};
use copepod_backup::{BackupReader, SavedVolume};
use copepod_client::{
    client::{Api, ObjectResult},
    error::{CliError, CliResult, ErrorContext, refused},
};
use copepod_control_plane::VolumeRequest;
use k8s_openapi::api::{
    core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use kube_core::Resource;
use serde_json::{Value, json};

use super::sizes::VolumeSizes;
use crate::admin::backup::cluster::RemoteCluster;

/// How long a claim may take to get its volume. One of the local class takes a transaction.
const BINDING_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct VolumeRestore {
    pub cluster: RemoteCluster,
    pub options: RestoreOptions,
    pub node: Option<String>,
    /// In place of the claims' own.
    pub namespace: Option<String>,
    pub name: Option<String>,
    /// What an extra reading of the backup has found.
    pub sizes: OnceCell<VolumeSizes>,
    /// For a check: what the volumes so far would have taken of each node's disk.
    pub checked: RefCell<BTreeMap<String, DiskSpace>>,
}

impl VolumeRestore {
    /// Rejects invalid names, and a restore in which one claim would overwrite another.
    pub fn check_targets<'a>(&self, selected: impl Iterator<Item = &'a SavedVolume>) -> CliResult {
        self.namespace.iter().try_for_each(|name| names::dns_label(name)).context("invalid --to-namespace")?;
        self.name.iter().try_for_each(|name| names::dns_subdomain(name)).context("invalid --to-claim")?;
        let mut targets = BTreeMap::new();
        for saved in selected {
            // One name is for one claim, whatever the namespaces are.
            let target = self.name.clone().unwrap_or_else(|| self.target(saved).label());
            if let Some(other) = targets.insert(target.clone(), saved.label()) {
                return Err(CliError::new(format!("{other} and {} would both be restored as {target}", saved.label()))
                    .hint("select one with -n NAMESPACE --volumes metadata.name=NAME"));
            }
        }
        Ok(())
    }

    pub fn target(&self, saved: &SavedVolume) -> SavedVolume {
        let mut volume = saved.clone();
        volume.namespace = self.namespace.clone().unwrap_or(volume.namespace);
        volume.node = self.node.clone().unwrap_or(volume.node);
        if let Some(name) = self.name.as_ref().filter(|name| **name != saved.name) {
            volume.name.clone_from(name);
            // With the original's labels, its owners would take the copy for their own, and prune it.
            volume.labels.clear();
        }
        volume
    }

    /// Returns what a volume takes of a disk, as far as that is known.
    pub fn size_of(&self, saved: &SavedVolume) -> DiskSpace {
        self.sizes.get_or_init(VolumeSizes::default).estimate(saved)
    }

    /// Whether the volume goes to a PVC with another name.
    pub fn renames(&self) -> bool {
        self.namespace.is_some() || self.name.is_some()
    }

    /// Asks the node of a bound PVC whether it would take a restore with these options.
    fn ask_node(&self, saved: &SavedVolume, claim: &Value, overwrite: bool, in_use: bool) -> io::Result<()> {
        let uid = claim["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
        let volume = SavedVolume { uid, ..self.target(saved) };
        let options = RestoreOptions { overwrite, in_use, check: true, ..RestoreOptions::default() };
        let request = VolumeRequest::of(&volume, Some(volume.node.clone()), VolumeOperation::Restore(options));
        self.cluster.open_volume(&request)?.reader.read_document::<NodeGreeting>().map(drop)
    }

    /// A volume has files if only `overwrite` makes its node accept a restore. Agents of all versions answer that.
    pub fn has_files(&self, saved: &SavedVolume, claim: &Value) -> io::Result<bool> {
        self.ask_node(saved, claim, true, true)?;
        Ok(self.ask_node(saved, claim, false, true).is_err())
    }

    pub fn check_accepts(&self, saved: &SavedVolume, claim: &Value) -> io::Result<()> {
        self.ask_node(saved, claim, self.options.overwrite, self.options.in_use)
    }

    pub fn restore(&self, backup: &mut dyn BackupReader, saved: &SavedVolume) -> io::Result<(TreeTotals, String)> {
        let target = self.target(saved);
        let renamed = if target.label() == saved.label() { String::new() } else { format!(" as {}", target.label()) };

        let size = if self.options.discards {
            let sizes = self.sizes.get_or_init(VolumeSizes::default);
            sizes.exact(saved).map_err(copepod_archive::about("nothing was discarded"))?
        } else {
            self.size_of(saved)
        };

        loop {
            let restored = self.restore_as(backup, target.clone(), size);
            if restored.is_ok() || !backup.rewind_after_outage() {
                return restored.map(|(totals, outcome)| (totals, outcome + &renamed));
            }
            eprintln!("{}: the connection was lost; restoring it again", saved.label());
        }
    }

    fn restore_as(
        &self,
        backup: &mut dyn BackupReader,
        mut volume: SavedVolume,
        size: DiskSpace,
    ) -> io::Result<(TreeTotals, String)> {
        let mut claim = self.find_claim(&volume)?;
        if claim.as_ref().is_none_or(|claim| claim["status"]["phase"] == "Pending") {
            let outcome = self.ask_for_volume(&volume, claim.as_ref(), size)?;
            if self.options.check {
                return Ok((copepod_backup::check_volume(backup)?, outcome));
            }
            claim = Some(self.wait_until_bound(&volume)?);
        }
        let claim = claim.unwrap_or_default();
        let metadata = &claim["metadata"];
        volume.uid = metadata["uid"].as_str().unwrap_or_default().to_owned();

        if self.options.discards {
            // Without a size, so that an older node's lack of room does not hide that it cannot discard.
            self.check_discards(&self.open(&volume, RestoreOptions { check: true, ..self.options.clone() })?.1)?;
        }
        let (mut link, greeting) = self.open(&volume, self.options.clone().with_size(size))?;
        self.check_discards(&greeting)?;

        let node = &greeting.node;
        let discarded = if self.options.discards { ", without keeping its old files" } else { "" };
        if self.options.check {
            return Ok((
                self.rehearse(backup, &volume, &greeting)?,
                format!("would be restored on node {node}{discarded}"),
            ));
        }

        let was_held = !metadata["annotations"][AWAITS_RESTORE_ANNOTATION].is_null();
        let totals = self.transfer(backup, &volume, &mut link, was_held || self.options.discards)?;
        if let Some(name) = claim["spec"]["volumeName"].as_str() {
            // If this fails, the leader does the same within seconds.
            let _ = self.unmark_lost(name);
        }
        Ok((totals, format!("restored on node {node}{discarded}")))
    }

    /// Asks the node of a bound PVC to begin. Nothing changes before the first record is sent.
    fn open(&self, volume: &SavedVolume, options: RestoreOptions) -> io::Result<(VolumeLink, RestoreGreeting)> {
        let request = VolumeRequest::of(volume, Some(volume.node.clone()), VolumeOperation::Restore(options));
        let mut link = self.cluster.open_volume(&request)?;
        let greeting = link.reader.read_document()?;
        Ok((link, greeting))
    }

    /// Fails if the leader or the node would ignore the request to discard the old files.
    fn check_discards(&self, greeting: &RestoreGreeting) -> io::Result<()> {
        if greeting.discards == self.options.discards {
            return Ok(());
        }
        let node = &greeting.node;
        Err(io::Error::other(format!(
            "the leader or node {node} is too old for --discard-old-files, so nothing was changed; upgrade the cluster"
        )))
    }

    /// Asks the node whether the volume would fit after those that were checked before it, and reads the volume.
    fn rehearse(
        &self,
        backup: &mut dyn BackupReader,
        volume: &SavedVolume,
        greeting: &RestoreGreeting,
    ) -> io::Result<TreeTotals> {
        let (totals, measured) = copepod_backup::check_and_measure_volume(backup)?;
        let size =
            if volume.totals.n_entries > 0 && !self.options.discards { totals.estimated_space() } else { measured };

        let mut checked = self.checked.borrow_mut();
        let taken = checked.entry(greeting.node.clone()).or_default();
        let earlier = if greeting.growth.is_some() { *taken } else { DiskSpace::default() };
        let (_, together) = self.open(volume, self.options.clone().with_size(space_sum(earlier, size)))?;
        if let Some(growth) = together.growth {
            *taken = growth;
        }
        Ok(totals)
    }

    /// Fails if the node of a new volume has no room for it. The PVC is then not created.
    fn check_room_for_new(&self, volume: &SavedVolume, size: DiskSpace) -> io::Result<()> {
        let node = &volume.node;
        let request = VolumeRequest::of(volume, Some(node.clone()), VolumeOperation::Room);
        let answer = self.cluster.open_volume(&request).and_then(|mut link| link.reader.read_document::<DiskSpace>());

        // A leader of 0.3.0 does not answer without a PVC. The node still refuses the restore itself.
        let Ok(room) = answer else { return Ok(()) };
        let mut checked = self.checked.borrow_mut();
        let taken = checked.entry(node.clone()).or_default();
        let room = space_difference(room, *taken);
        if let Some(shortage) = shortage(size, room) {
            return Err(io::Error::other(format!(
                "not enough disk space on node {node}: {shortage}. Choose another node with --node, or make room: \
                 {FREE_SPACE_ADVICE}"
            )));
        }

        if self.options.check {
            *taken = space_sum(*taken, size);
        }
        Ok(())
    }

    /// So that `why` does not advise giving up a volume that is back.
    fn unmark_lost(&self, name: &str) -> io::Result<()> {
        let volume = self.find::<PersistentVolume>(None, name)?.unwrap_or_default();
        if volume["metadata"]["annotations"][MISSING_ON_ANNOTATION].is_null() {
            return Ok(());
        }
        let patch = json!({"metadata": {"annotations": {MISSING_ON_ANNOTATION: null}}});
        self.expect(self.cluster.client.api::<PersistentVolume>(None).merge(name, &patch)).map(drop)
    }

    /// The claim's pods are held from the first byte to the last, whatever becomes of this program or of the node.
    fn transfer(
        &self,
        backup: &mut dyn BackupReader,
        volume: &SavedVolume,
        link: &mut VolumeLink,
        stays_held: bool,
    ) -> io::Result<TreeTotals> {
        let hold = |value: Option<&str>| self.annotate(volume, json!({AWAITS_RESTORE_ANNOTATION: value}));
        let state = if self.options.discards { "its old files may be gone, and " } else { "" };
        let still_held =
            |error: io::Error| io::Error::other(format!("{error}; {state}its pods wait until a restore succeeds"));
        hold(Some(AWAITS_RESTORE_UNTIL_DONE))?;
        let sent =
            copepod_backup::send_volume(backup, link).map_err(|error| match !stays_held && hold(None).is_ok() {
                true => io::Error::other(format!("{error}; its files are unchanged")),
                false => still_held(error),
            })?;
        let written = link.send(&ArchiveRecord::End).and_then(|()| link.reader.read_document::<TreeTotals>());
        let written = written.map_err(still_held)?;
        hold(None).map_err(still_held)?;
        let notes = written.notes.iter().map(|note| note.replace(char::is_control, "?")).collect();
        Ok(TreeTotals { n_notes: written.n_notes, notes, ..sent })
    }

    /// Makes the claim if need be, and names its node if its class is local. Returns what that leads to.
    fn ask_for_volume(&self, volume: &SavedVolume, claim: Option<&Value>, size: DiskSpace) -> io::Result<String> {
        let class = claim.map_or(&volume.spec, |claim| &claim["spec"])["storageClassName"]
            .as_str()
            .filter(|name| !name.is_empty());
        let class = class.map(|name| self.find::<StorageClass>(None, name));
        let mut annotations = json!({AWAITS_RESTORE_ANNOTATION: AWAITS_RESTORE_IF_LOST});
        let mut outcome = "would be restored once its PVC is bound".to_owned();
        if class.transpose()?.flatten().is_some_and(|class| class["provisioner"] == LOCAL_PROVISIONER) {
            if self.find::<Node>(None, &volume.node)?.is_none() {
                return Err(io::Error::other(format!(
                    "node {} does not exist: choose another with --node",
                    volume.node
                )));
            }
            self.check_room_for_new(volume, size)?;
            annotations[SELECTED_NODE_ANNOTATION] = json!(volume.node);
            outcome = format!("would be restored into a new volume on node {}", volume.node);
        }
        if claim.is_some() {
            return if self.options.check { Ok(outcome) } else { self.annotate(volume, annotations).map(|()| outcome) };
        }
        let new = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": volume.spec,
            "metadata": {"name": volume.name, "labels": volume.labels, "annotations": annotations},
        });
        let create = |api: Api<'_>, object: &Value| self.expect(api.create(object, self.options.check));
        if self.find::<Namespace>(None, &volume.namespace)?.is_none() {
            let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": volume.namespace}});
            create(self.cluster.client.api::<Namespace>(None), &namespace)?;
            if self.options.check {
                return Ok(format!("{outcome}, in a new namespace"));
            }
            eprintln!("namespace/{} created", volume.namespace);
        }
        create(self.claims(volume), &new).map(|_| outcome)
    }

    fn wait_until_bound(&self, volume: &SavedVolume) -> io::Result<Value> {
        let began = Instant::now();
        while began.elapsed() < BINDING_MAX {
            match self.find_claim(volume)? {
                Some(claim) if claim["status"]["phase"] == "Bound" => return Ok(claim),
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
        Err(io::Error::other("its PVC is still Pending; restore again once it is bound, which may require a pod"))
    }

    pub fn annotate(&self, volume: &SavedVolume, annotations: Value) -> io::Result<()> {
        let patch = json!({"metadata": {"annotations": annotations}});
        self.expect(self.claims(volume).merge(&volume.name, &patch)).map(drop)
    }

    fn claims(&self, volume: &SavedVolume) -> Api<'_> {
        self.cluster.client.api::<PersistentVolumeClaim>(&*volume.namespace)
    }

    fn find_claim(&self, volume: &SavedVolume) -> io::Result<Option<Value>> {
        self.find::<PersistentVolumeClaim>(Some(&volume.namespace), &volume.name)
    }

    fn find<K: Resource<DynamicType = ()>>(&self, namespace: Option<&str>, name: &str) -> io::Result<Option<Value>> {
        match self.cluster.wait(self.cluster.client.api::<K>(namespace).get(name))? {
            Err(status) if status.code() == 404 => Ok(None),
            found => found.map(Some).map_err(|status| io::Error::other(refused(&status).message)),
        }
    }

    pub fn expect(&self, request: impl Future<Output = CliResult<ObjectResult>>) -> io::Result<Value> {
        self.cluster.wait(async { request.await?.map_err(|status| refused(&status)) })
    }
}

/// Describes what is missing, if a volume of this size does not fit.
fn shortage(size: DiskSpace, room: DiskSpace) -> Option<String> {
    if size.n_bytes > room.n_bytes {
        let [size, room] = [size.n_bytes, room.n_bytes].map(size_for_people);
        Some(format!("it needs {size}, but there is room for {room}"))
    } else if size.n_files > room.n_files {
        Some(format!("it needs {} inodes, but there is room for {} files", size.n_files, room.n_files))
    } else {
        None
    }
}
