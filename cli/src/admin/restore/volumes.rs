//! Turns a saved claim and the command's flags into a restore operation, and starts or checks it.

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    io,
};

use copepod_api::{
    persistent_volumes::{LOCAL_PROVISIONER, NOMINAL_SIZE_LABEL},
    validation::names,
    volume_operations::{OperationConsent, OperationSource, OperationSpec, RestoredClaim, StartedOperation},
};
use copepod_archive::{
    DiskSpace, NodeGreeting, RestoreGreeting, RestoreOptions, TreeTotals, VolumeOperation, space_sum,
};
use copepod_backup::{BackupReader, SavedVolume};
use copepod_client::{
    connection::Api,
    error::{CliError, CliResult, ErrorContext, if_found},
    volumes::volume_operations,
};
use copepod_control_plane::VolumeRequest;
use k8s_openapi::api::{
    core::v1::{Namespace, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use kube_core::Resource;
use serde_json::{Value, json};

use super::{sizes::VolumeSizes, upload::RestoreUpload};
use crate::admin::backup::cluster::RemoteCluster;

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
            // With the original's other labels, its owners would take the copy for their own, and prune it.
            volume.labels.retain(|key, _| key == NOMINAL_SIZE_LABEL);
        }
        volume
    }

    /// Returns what a volume takes of a disk, as far as that is known.
    pub fn size_of(&self, saved: &SavedVolume) -> DiskSpace {
        self.sizes.get_or_init(VolumeSizes::default).estimate(saved)
    }

    /// Does the same, but fails if the old files would be discarded for a volume that has not been verified.
    pub fn size_to_write(&self, saved: &SavedVolume) -> io::Result<DiskSpace> {
        if !self.options.discards {
            return Ok(self.size_of(saved));
        }
        let sizes = self.sizes.get_or_init(VolumeSizes::default);
        sizes.exact(saved).map_err(copepod_archive::about("nothing was discarded"))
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

    /// A volume has files if only `overwrite` makes its node accept a restore.
    pub fn has_files(&self, saved: &SavedVolume, claim: &Value) -> io::Result<bool> {
        self.ask_node(saved, claim, true, true)?;
        Ok(self.ask_node(saved, claim, false, true).is_err())
    }

    pub fn check_accepts(&self, saved: &SavedVolume, claim: &Value) -> io::Result<()> {
        self.ask_node(saved, claim, self.options.overwrite, self.options.in_use)
    }

    /// Returns the operation that restores a saved claim as the flags ask.
    pub fn spec(&self, saved: &SavedVolume) -> io::Result<OperationSpec> {
        let size = self.size_to_write(saved)?;
        let target = self.target(saved);
        let restored = RestoredClaim {
            namespace: saved.namespace.clone(),
            name: saved.name.clone(),
            size,
            node: target.node,
            labels: target.labels,
            spec: target.spec,
        };
        let consent = OperationConsent {
            overwrite: self.options.overwrite,
            in_use: self.options.in_use,
            discard_old_files: self.options.discards,
            ..OperationConsent::default()
        };

        Ok(OperationSpec {
            claims: vec![target.name.clone()],
            source: OperationSource::Client,
            node: self.node.clone(),
            consent,
            restored: BTreeMap::from([(target.name, restored)]),
            ..OperationSpec::default()
        })
    }

    /// Starts an operation, which then waits for its data.
    pub fn start(&self, namespace: &str, spec: &OperationSpec) -> io::Result<RestoreUpload<'_>> {
        if self.find::<Namespace>(None, namespace)?.is_some() {
            return RestoreUpload::start(&self.cluster, namespace, spec);
        }

        // The namespace is created with the operation, and would outlast a refusal.
        self.dry_run(namespace, spec)?;
        let upload = RestoreUpload::start(&self.cluster, namespace, spec)?;
        eprintln!("namespace/{namespace} created");
        Ok(upload)
    }

    /// Checks one volume of the operation `group`.
    pub fn check(
        &self,
        backup: &mut dyn BackupReader,
        saved: &SavedVolume,
        group: &OperationSpec,
    ) -> io::Result<(TreeTotals, String)> {
        let target = self.target(saved);
        match self.find::<PersistentVolumeClaim>(Some(&target.namespace), &target.name)? {
            Some(claim) if claim["status"]["phase"] != "Pending" => {
                let plan = self.dry_run(&target.namespace, group)?;
                let uid = claim["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
                let in_use = self.options.in_use || !plan.pods.is_empty();
                Ok((self.rehearse(backup, &SavedVolume { uid, ..target }, in_use)?, plan.message))
            }
            claim => {
                let outcome = self.check_new_volume(&target, claim.as_ref(), group.clone())?;
                Ok((copepod_backup::check_volume(backup)?, outcome))
            }
        }
    }

    pub fn dry_run(&self, namespace: &str, spec: &OperationSpec) -> io::Result<StartedOperation> {
        self.cluster.wait(volume_operations::dry_run(&self.cluster.client, namespace, spec))
    }

    /// Asks the node of a bound PVC whether it would accept data of this size.
    fn ask_for_room(&self, volume: &SavedVolume, size: DiskSpace, in_use: bool) -> io::Result<RestoreGreeting> {
        let staged_for = Some("check".to_owned());
        let options = RestoreOptions { check: true, in_use, staged_for, ..self.options.clone() }.with_size(size);
        let request = VolumeRequest::of(volume, Some(volume.node.clone()), VolumeOperation::Restore(options));
        self.cluster.open_volume(&request)?.reader.read_document()
    }

    /// Asks the node whether the volume would fit after those that were checked before it, and reads the volume.
    fn rehearse(&self, backup: &mut dyn BackupReader, volume: &SavedVolume, in_use: bool) -> io::Result<TreeTotals> {
        let (totals, measured) = copepod_backup::check_and_measure_volume(backup)?;
        let size =
            if volume.totals.n_entries > 0 && !self.options.discards { totals.estimated_space() } else { measured };

        let greeting = self.ask_for_room(volume, size, in_use)?;
        let mut checked = self.checked.borrow_mut();
        let taken = checked.entry(greeting.node.clone()).or_default();
        let earlier = if greeting.growth.is_some() { *taken } else { DiskSpace::default() };
        let together = self.ask_for_room(volume, space_sum(earlier, size), in_use)?;
        if let Some(growth) = together.growth {
            *taken = growth;
        }
        Ok(totals)
    }

    /// Checks the restore of a claim that is missing or pending, and returns what it would do.
    fn check_new_volume(
        &self,
        target: &SavedVolume,
        claim: Option<&Value>,
        mut spec: OperationSpec,
    ) -> io::Result<String> {
        let outcome = if self.is_local(claim.map_or(&target.spec, |claim| &claim["spec"]))? {
            // The node must also have room for the volumes that were checked before.
            let mut together = self.checked.borrow().get(&target.node).copied().unwrap_or_default();
            if let Some(restored) = spec.restored.get_mut(&target.name) {
                together = space_sum(together, restored.size);
                restored.size = together;
            }
            let outcome = self.dry_run(&target.namespace, &spec)?.message;
            self.checked.borrow_mut().insert(target.node.clone(), together);
            outcome
        } else {
            self.dry_run(&target.namespace, &spec)?.message
        };

        let client = &self.cluster.client;
        if self.find::<Namespace>(None, &target.namespace)?.is_none() {
            let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": target.namespace}});
            self.check_admitted(&client.api::<Namespace>(None), &namespace)?;
            return Ok(format!("{outcome}, in a new namespace"));
        }
        if claim.is_none() {
            let claim = json!({
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": target.spec,
                "metadata": {"name": target.name, "labels": target.labels},
            });
            // A review would take this stand-in for a PVC that stays empty.
            let client = client.without_review();
            self.check_admitted(&client.api::<PersistentVolumeClaim>(target.namespace.as_str()), &claim)?;
        }
        Ok(outcome)
    }

    fn is_local(&self, claim_spec: &Value) -> io::Result<bool> {
        let Some(name) = claim_spec["storageClassName"].as_str().filter(|name| !name.is_empty()) else {
            return Ok(false);
        };
        Ok(self.find::<StorageClass>(None, name)?.is_some_and(|class| class["provisioner"] == LOCAL_PROVISIONER))
    }

    /// Fails if a quota or a policy would refuse to create the object.
    fn check_admitted(&self, api: &Api<'_>, object: &Value) -> io::Result<()> {
        self.cluster.wait(async { Ok(api.create(object, true).await??) }).map(drop)
    }

    fn find<K: Resource<DynamicType = ()>>(&self, namespace: Option<&str>, name: &str) -> io::Result<Option<Value>> {
        self.cluster.wait(async { if_found(self.cluster.client.api::<K>(namespace).get(name).await?) })
    }
}
