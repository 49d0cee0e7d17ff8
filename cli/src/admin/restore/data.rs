//! Restores volumes and images into a running cluster.
//!
//! For whole namespaces, the cluster decides what is restored: what it has lost, and nothing that is intact or was
//! deleted. A selector of PVCs is an order, and a PVC that cannot take it is a failure.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use copepod_api::{
    Resource, Timestamp,
    backups::{ClaimSelector, REHEARSAL_NOTICE, RESTORES_NAMESPACE, needs_backup},
    persistent_volumes::LOCAL_PROVISIONER,
    resource::{BACKUP_SCHEDULES, NAMESPACES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
    shell_word,
    volume_copies::{CopyQuery, CopyReport, CopyState, ListedCopy, VolumeStanding},
    volume_state::{ClaimMarks, VolumeMarks},
};
use copepod_backup::{ClusterLineage, ObjectSource, SavedImage, SavedVolume};
use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    volumes::{volume_copies, volume_operations},
};
use serde_json::Value;

use super::{
    batch::{self, RestoreBatch, VolumePlan},
    choice::{BackupChoice, OpenedBackup, RestoreScope},
    deleted::{self, FormerClaim},
    host_paths::HostPathRestore,
    images::{self, ImageRestore},
    lost_nodes::{self, LostNodes},
    outcomes::{check_saved, first_error},
    overwrites,
    sizes::VolumeSizes,
    survivors, terminating,
    volumes::VolumeRestore,
};
use crate::admin::backup::lineage;

pub(super) struct DataRestore {
    pub volumes: VolumeRestore,
    pub choice: BackupChoice,
    pub selector: ClaimSelector,
    /// If there are any, only their volumes are restored.
    pub lost_nodes: Vec<String>,
    /// All hazards of giving up nodes are accepted.
    pub accepts_lost_nodes: bool,
    pub is_rehearsal: bool,
}

/// The storage of the cluster before the restore.
struct ClusterStorage {
    /// By `NAMESPACE/NAME`.
    claims: BTreeMap<String, Value>,
    volumes: BTreeMap<String, Value>,
    copies: CopyReport,
    /// What nodes still have of PVCs that were deleted, and the standbys of volumes that are not intact.
    spare_copies: Vec<ListedCopy>,
}

impl ClusterStorage {
    fn volume_of(&self, claim: &Value) -> &Value {
        claim["spec"]["volumeName"].as_str().and_then(|name| self.volumes.get(name)).unwrap_or(&Value::Null)
    }

    fn standing_of(&self, claim: &Value) -> Option<&VolumeStanding> {
        self.copies.volumes.get(claim["spec"]["volumeName"].as_str()?)
    }
}

impl DataRestore {
    pub fn run(&self) -> CliResult {
        let cluster = &self.volumes.cluster;
        let lineage = lineage(cluster)?;
        let mut backup =
            self.choice.open(RestoreScope::Claims(&self.selector, Some(&lineage)), cluster.runtime.clone())?;
        let selected = self.selected(&backup);
        self.check_unambiguous(&backup)?;
        self.volumes.check_targets(selected.iter())?;
        if self.lost_nodes.is_empty() {
            backup.print_elsewhere();
        }
        if !self.is_by_need() || self.lost_nodes.is_empty() && !backup.has_data {
            backup.check_has_claims(&self.selector)?;
        }
        self.read_sizes(&mut backup)?;
        let deleted = self.deleted_claims(&mut backup, &lineage)?;
        let saved_groups = self.saved_groups(&mut backup, &selected);
        self.check_none_busy(&selected, &deleted)?;
        let mut paths = HostPathRestore::new(&self.volumes, &self.selector, &backup, !self.lost_nodes.is_empty())?;
        let (lost, path_plans) = self.plan_lost_nodes(&mut backup, &deleted, &mut paths)?;

        let plan = |backup: &OpenedBackup, without: &[String]| -> CliResult<_> {
            let storage = self.storage(&selected, without)?;
            let planned = self.plan_volumes(backup, &storage, &lost, &deleted);
            let groups = batch::merge_overlapping([storage.copies.groups.clone(), saved_groups.clone()].concat());
            let batch = RestoreBatch::new(&self.volumes, planned, &groups, &|label| storage.claims.contains_key(label));
            Ok((storage, batch))
        };
        let obtain_consent = |hazards| cluster.runtime.block_on(cluster.client.obtain_consent(hazards));
        if !lost.is_empty() {
            let (_, mut preview) = plan(&backup, &lost.names)?;
            obtain_consent([lost.hazards.clone(), preview.review(&backup), paths.downtime()].concat())?;
            if !self.volumes.options.check {
                lost.give_up(&self.volumes)?;
            }
        }
        let (storage, mut batch) = plan(&backup, &[])?;
        batch.add_host_paths(path_plans);
        let hazards = [batch.review(&backup), paths.downtime()].concat();
        obtain_consent(hazards).map_err(|error| lost.explain_late_refusal(error))?;

        let wanted = images::of_named_namespaces(&mut backup, &self.selector);
        // Pods whose volumes come back should find their images, but a file has those last.
        let images_first = backup.is_repository.then(|| self.restore_images(&mut backup, &wanted));
        paths.stop_services()?;
        let volumes = batch.run(&mut backup);
        let started = paths.finish(&batch.restored);
        let images = images_first.unwrap_or_else(|| self.restore_images(&mut backup, &wanted));
        let found = match &images {
            Ok(0) if self.lost_nodes.is_empty() && lost.is_empty() => backup.check_has_claims(&self.selector),
            _ => Ok(()),
        };
        let is_saved = |label: &str| !deleted.contains_key(label) && selected.iter().any(|it| it.label() == label);
        let unsaved = self.check_unsaved(&storage, &|label| is_saved(label) || lost.has_settled(label));
        if volumes.is_ok() && batch.restored.is_empty() && lost.is_empty() && self.lost_nodes.is_empty() {
            self.print_all_skipped(&backup, &storage, &deleted);
        }
        self.print_next_steps(&storage)?;
        let kept = self.check_kept(&batch.restored, &storage);
        first_error([lost.check_none_left(), volumes, started, kept, images.map(drop), unsaved, found])
    }

    /// A namesake counts even if it has no backup, because the user may mean that one. It does not count if it is the target.
    fn check_unambiguous(&self, backup: &OpenedBackup) -> CliResult {
        let mut claims = backup.all_claims();
        if self.volumes.namespace.is_none() {
            claims.extend(self.list(&PERSISTENT_VOLUME_CLAIMS)?.values().map(SavedVolume::of));
        }
        overwrites::check_unambiguous(&self.selector, &claims)
    }

    /// Returns the labels of the targets that the backup's workloads mount together. A deleted or new namespace has no
    /// workloads that could show this. Of a file, it must be read before the first volume.
    fn saved_groups(&self, backup: &mut OpenedBackup, selected: &[SavedVolume]) -> Vec<Vec<String>> {
        if selected.len() < 2 {
            return Vec::new();
        }
        let Ok(state) = backup.state() else {
            eprintln!(
                "warning: the backup's workloads are unreadable, so PVCs that they share may be restored separately"
            );
            return Vec::new();
        };

        let mut claims = BTreeMap::<&str, Vec<String>>::new();
        for saved in selected {
            claims.entry(&saved.namespace).or_default().push(saved.name.clone());
        }

        let mut groups = Vec::new();
        for (namespace, names) in claims {
            let target = self.volumes.namespace.as_deref().unwrap_or(namespace);
            for group in copepod_forecast::groups_among(&state.objects.0, namespace, &names) {
                groups.push(group.iter().map(|name| format!("{target}/{name}")).collect());
            }
        }
        groups
    }

    /// Decides about each chosen volume before any is restored, because those of a group share one operation.
    fn plan_volumes(
        &self,
        backup: &OpenedBackup,
        storage: &ClusterStorage,
        lost: &LostNodes,
        deleted: &BTreeMap<String, &str>,
    ) -> Vec<(SavedVolume, VolumePlan)> {
        let newer = deleted::newer_copies(&storage.spare_copies, &backup.sources);
        let failure_of = |saved: &SavedVolume| {
            saved.failure.clone().or_else(|| self.volumes.sizes.get()?.failures.get(&saved.label()).cloned())
        };
        let plan = |saved: &SavedVolume| {
            let label = saved.label();
            check_saved(failure_of(saved).as_ref())?;

            let newer = newer.get(&label);
            if let Some(why) = deleted.get(&label) {
                let adoption = newer.map(|newer| format!("\n  {newer}")).unwrap_or_default();
                return Ok(VolumePlan::Skip(format!("{why}; {}{adoption}", self.way_back(saved))));
            }
            if let Some(source) = backup.sources.get(&label).filter(|_| !lost.has(&label)) {
                self.check_no_survivor(saved, source.taken, storage)?;
            }
            if let Some(newer) = newer {
                eprintln!("warning: {label}: {newer}");
            }
            if lost.has(&label) { lost.plan_volume(&self.volumes, saved) } else { self.plan_volume(saved, storage) }
        };

        let is_chosen = |saved: &SavedVolume| {
            let label = saved.label();
            let is_named = self.lost_nodes.is_empty() && saved.is_selected_by(&self.selector);
            let is_gone = failure_of(saved).is_some() && deleted.contains_key(&label);
            lost.has(&label) || is_named && !lost.has_settled(&label) && !is_gone
        };
        let chosen = backup.reader.claims().into_iter().filter(|saved| !saved.is_host_path() && is_chosen(saved));
        chosen.map(|saved| (saved.clone(), plan(&saved).unwrap_or_else(VolumePlan::Refuse))).collect()
    }

    /// Fails if a PVC that would be overwritten is busy. Overwriting only the others would mix data of different times.
    fn check_none_busy(&self, selected: &[SavedVolume], deleted: &BTreeMap<String, &str>) -> CliResult {
        let VolumeRestore { cluster, options, .. } = &self.volumes;
        if !options.overwrite || options.check || !self.lost_nodes.is_empty() {
            return Ok(());
        }

        let mut targets = BTreeMap::<String, Vec<String>>::new();
        for saved in selected.iter().filter(|saved| saved.failure.is_none() && !deleted.contains_key(&saved.label())) {
            let target = self.volumes.target(saved);
            targets.entry(target.namespace).or_default().push(target.name);
        }

        for (namespace, claims) in &targets {
            let operations = cluster.runtime.block_on(volume_operations::unfinished(&cluster.client, namespace))?;
            overwrites::check_free(namespace, claims, &operations)?;
        }
        Ok(())
    }

    /// Reads the backup an extra time, if it does not record its sizes or has to be verified first.
    fn read_sizes(&self, backup: &mut OpenedBackup) -> CliResult {
        let discards = self.volumes.options.discards;
        if backup.is_repository && !discards {
            return Ok(());
        }

        match self.choice.read_again(backup)? {
            Some(mut reader) => {
                self.volumes.sizes.get_or_init(|| VolumeSizes::read(&mut *reader, &self.selector, discards));
                Ok(())
            }
            None if discards => {
                Err(CliError::new("--discard-old-files must verify the backup first, and a pipe can be read only once")
                    .hint("pass the backup as a file or a repository"))
            }
            None => Ok(()),
        }
    }

    fn check_no_survivor(&self, saved: &SavedVolume, taken: Timestamp, storage: &ClusterStorage) -> io::Result<()> {
        let claim = storage.claims.get(&saved.label()).filter(|_| !self.volumes.renames());
        // A restore by need leaves other volumes alone anyway.
        let claim = claim.filter(|it| !self.is_by_need() || storage.standing_of(it) == Some(&VolumeStanding::Lost));
        let volume = claim.and_then(|claim| claim["spec"]["volumeName"].as_str());
        match volume.and_then(|volume| survivors::newer_survivor(&storage.copies, &saved.label(), volume, taken)) {
            Some(copy) if !self.volumes.options.overwrite => Err(io::Error::other(survivors::refusal(copy))),
            _ => Ok(()),
        }
    }

    /// Fails if a PVC with one of these labels will not keep what was restored into it.
    fn check_kept(&self, restored: &[String], before: &ClusterStorage) -> CliResult {
        if restored.is_empty() {
            return Ok(());
        }
        let claims = self.list(&PERSISTENT_VOLUME_CLAIMS)?;
        first_error(restored.iter().map(|label| {
            let Some(former) = before.claims.get(label) else { return Ok(()) };
            terminating::check_kept(label, former, claims.get(label), before.volume_of(former))
        }))
    }

    /// Returns the selected PVCs, without the host paths.
    fn selected(&self, backup: &OpenedBackup) -> Vec<SavedVolume> {
        let claims = backup.reader.claims().into_iter().filter(|saved| !saved.is_host_path());
        claims.filter(|saved| saved.is_selected_by(&self.selector)).collect()
    }

    fn is_by_need(&self) -> bool {
        self.selector.takes_whole_namespaces() && !self.volumes.renames()
    }

    fn is_whole_cluster(&self) -> bool {
        self.selector.is_everything() && !self.volumes.renames() && self.lost_nodes.is_empty()
    }

    /// By `NAMESPACE/NAME`, or by name.
    fn list(&self, resource: &Resource) -> CliResult<BTreeMap<String, Value>> {
        let objects = self.volumes.cluster.objects(resource, None).context(format!("failed to list {resource}"))?;
        let label = |object: &Value| {
            let names = ["namespace", "name"].into_iter().filter_map(|field| object["metadata"][field].as_str());
            names.collect::<Vec<_>>().join("/")
        };
        Ok(objects.into_iter().map(|object| (label(&object), object)).collect())
    }

    /// Reads the storage as it would be `without` some nodes. Such a preview omits the spare copies, so that the advice
    /// about them is printed once.
    fn storage(&self, selected: &[SavedVolume], without: &[String]) -> CliResult<ClusterStorage> {
        let mut query = CopyQuery { without: without.to_vec(), ..CopyQuery::default() };
        for target in selected.iter().map(|saved| self.volumes.target(saved)) {
            query.grouped.entry(target.namespace).or_default().push(target.name);
        }

        let cluster = &self.volumes.cluster;
        let copies = cluster.runtime.block_on(volume_copies::report(&cluster.client, &query))?;
        let spare =
            copies.copies.iter().filter(|copy| !copy.is_empty && without.is_empty()).filter(|copy| match copy.state {
                CopyState::Deleted => true,
                CopyState::Standby => copies.volumes.get(&copy.handle) != Some(&VolumeStanding::Intact),
                _ => false,
            });
        Ok(ClusterStorage {
            spare_copies: spare.cloned().collect(),
            claims: self.list(&PERSISTENT_VOLUME_CLAIMS)?,
            volumes: self.list(&PERSISTENT_VOLUMES)?,
            copies,
        })
    }

    /// The labels of the saved PVCs that stay deleted, each with the reason.
    fn deleted_claims(
        &self,
        backup: &mut OpenedBackup,
        cluster: &ClusterLineage,
    ) -> CliResult<BTreeMap<String, &'static str>> {
        let claims = self.list(&PERSISTENT_VOLUME_CLAIMS)?;
        let mut former = self.selected(backup);
        let volumes = self.list(&PERSISTENT_VOLUMES)?;
        let goes_on = |saved: &SavedVolume, claim: &Value| {
            let volume = claim["spec"]["volumeName"].as_str().and_then(|name| volumes.get(name));
            claim["metadata"]["uid"] == saved.uid || volume.is_some_and(|volume| saved.is_backup_of(volume))
        };
        former.retain(|saved| !claims.get(&saved.label()).is_some_and(|claim| goes_on(saved, claim)));
        let is_order = self.selector.names_claims() || self.volumes.name.is_some() || !self.lost_nodes.is_empty();
        if former.is_empty() || is_order {
            return Ok(BTreeMap::new());
        }
        let state = backup.state()?;
        let alive: BTreeSet<String> = deleted::claim_uids(&state).context("the saved state")?;
        let namespaces = state.objects.objects(&NAMESPACES, None).context("the saved state")?;
        let origin = namespaces.iter().find(|namespace| namespace["metadata"]["name"] == RESTORES_NAMESPACE);
        let is_same_cluster = origin.is_some_and(|origin| ClusterLineage::of(origin).has_origin_of(cluster));
        let is_unasked = is_same_cluster && self.is_whole_cluster() && self.volumes.node.is_none();
        let reasons = former.iter().filter_map(|saved| {
            let has_successor = claims.contains_key(&saved.label());
            let claim = FormerClaim { was_alive: alive.contains(&saved.uid), has_successor, is_unasked };
            Some((saved.label(), claim.reason_to_skip()?))
        });
        Ok(reasons.collect())
    }

    fn way_back(&self, saved: &SavedVolume) -> String {
        let SavedVolume { namespace, name, .. } = saved;
        format!("to bring it back: {} -n {namespace} --volumes metadata.name={name}", self.choice.command())
    }

    /// Returns the nodes whose volumes go elsewhere, and the plans of all host paths, which depend on that.
    fn plan_lost_nodes(
        &self,
        backup: &mut OpenedBackup,
        deleted: &BTreeMap<String, &str>,
        paths: &mut HostPathRestore<'_>,
    ) -> CliResult<(LostNodes, Vec<(String, VolumePlan)>)> {
        let (is_named, command) = (!self.lost_nodes.is_empty(), self.choice.command());
        let unmoved = paths.unmoved();
        let mut lost = match () {
            () if is_named => LostNodes::named(&self.volumes, &self.lost_nodes, &paths.nodes())?,
            () if self.is_whole_cluster() => LostNodes::found(&self.volumes, &unmoved)?,
            () => LostNodes::default(),
        };
        if !lost.is_empty() {
            deleted.iter().for_each(|(label, why)| lost.strand(label, why));
            lost.plan(&self.volumes, backup, &unmoved)?;
        }
        let plans = paths.plan(&lost, is_named, &command);
        lost.hazards.extend(paths.losses(&lost.names));

        // Without a hazard there is no question, and the restore does not need to delete nodes that nobody has chosen.
        if !lost.is_empty() && lost.hazards.is_empty() && !is_named && !self.accepts_lost_nodes {
            eprintln!("note: no node is given up; start them, or if they are gone for good, use {}", lost.as_flags());
            let none = LostNodes::default();
            let plans = paths.plan(&none, false, &command);
            return Ok((none, plans));
        }
        Ok((lost, plans))
    }

    /// Returns how many of the cluster's images the backup has.
    fn restore_images(&self, backup: &mut OpenedBackup, wanted: &[SavedImage]) -> CliResult<usize> {
        let images = ImageRestore { cluster: &self.volumes.cluster, is_check: self.volumes.options.check, wanted };
        if self.is_by_need() { images.restore_all(&mut *backup.reader, &self.selector) } else { Ok(0) }
    }

    fn plan_volume(&self, saved: &SavedVolume, storage: &ClusterStorage) -> io::Result<VolumePlan> {
        let restore = || Ok(VolumePlan::Restore(Box::new(self.volumes.spec(saved)?)));
        let claim = storage.claims.get(&saved.label()).filter(|claim| {
            self.is_by_need()
                && !self.volumes.options.overwrite
                && claim["status"]["phase"] == "Bound"
                && !ClaimMarks::of(*claim).is_restoring()
        });
        let Some(claim) = claim else { return restore() };
        let spec = &storage.volume_of(claim)["spec"];
        let is_on_node =
            spec["csi"]["driver"] == LOCAL_PROVISIONER || spec["hostPath"].is_object() || spec["local"].is_object();
        let why = match storage.standing_of(claim) {
            Some(VolumeStanding::Lost) => return restore(),
            Some(VolumeStanding::Awaited { nodes }) => return Err(io::Error::other(lost_nodes::awaited(nodes))),
            Some(VolumeStanding::Elsewhere { node, .. }) => format!("node {node} has a newer copy"),
            _ if !is_on_node && !self.volumes.options.in_use => {
                "its storage is not on a node, and is not lost with one".to_owned()
            }
            _ if self.volumes.has_files(saved, claim)? => "its volume is intact".to_owned(),
            _ => match self.volumes.check_accepts(saved, claim) {
                Err(refusal) if saved.totals.n_entries == 0 => return Ok(VolumePlan::RefuseUnlessEmpty(refusal)),
                _ => return restore(),
            },
        };
        match self.volumes.options.check {
            true => Ok(VolumePlan::Verify(format!("would be skipped: {why}"))),
            false => Ok(VolumePlan::Skip(why)),
        }
    }

    /// Names the volumes that are lost, and that this restore has no data for.
    fn check_unsaved(&self, storage: &ClusterStorage, is_covered: &dyn Fn(&str) -> bool) -> CliResult {
        let is_lost = |claim: &Value| {
            self.is_by_need()
                && needs_backup(claim)
                && self.selector.covers(claim["metadata"]["namespace"].as_str().unwrap_or_default())
                && storage.standing_of(claim) == Some(&VolumeStanding::Lost)
                && (VolumeMarks::of(storage.volume_of(claim)).is_created() || ClaimMarks::of(claim).restore.is_some())
        };
        let unsaved = storage.claims.iter().filter(|(label, claim)| !is_covered(label) && is_lost(claim));
        match unsaved.map(|(label, _)| label.as_str()).collect::<Vec<_>>().join(", ") {
            labels if labels.is_empty() || !self.lost_nodes.is_empty() => Ok(()),
            labels => Err(CliError::new(format!("no node has the data of {labels}, and neither has this backup"))
                .hint("use another backup, or delete such a PVC to start empty")),
        }
    }

    /// Prints the commands that restore the skipped volumes. This is no failure, because scripts repeat a restore.
    fn print_all_skipped(&self, backup: &OpenedBackup, storage: &ClusterStorage, deleted: &BTreeMap<String, &str>) {
        let mut existing = BTreeSet::new();
        // For each namespace, the deleted PVCs and the last backups from before their deletion.
        let mut missing = BTreeMap::<String, (Vec<String>, BTreeSet<&str>)>::new();
        for saved in self.selected(backup) {
            let label = saved.label();
            if !deleted.contains_key(&label) {
                existing.insert(saved.namespace);
            } else if !storage.claims.contains_key(&self.volumes.target(&saved).label()) {
                let (names, ids) = missing.entry(saved.namespace).or_default();
                names.push(saved.name);
                ids.extend(backup.sources.get(&label).filter(|_| self.choice.id.is_none()).map(|it| it.id.as_str()));
            }
        }

        let selector = if self.selector.takes_whole_namespaces() { "all" } else { self.selector.as_str() };
        let target = self.volumes.namespace.as_ref().map(|name| format!(" --to-namespace {name}")).unwrap_or_default();
        let command = |namespace: &str, selector: &str| {
            format!("{} -n {namespace} --volumes {}{target}", self.choice.command(), shell_word(selector))
        };

        eprintln!("note: no volume {} changed", if self.volumes.options.check { "would be" } else { "was" });
        for (namespace, (names, ids)) in missing {
            // One backup also has the namespace's images. If none has all PVCs, each is read from its own by name.
            let command = match Vec::from_iter(ids)[..] {
                [] => command(&namespace, selector),
                [id] => format!("{} --id {id}", command(&namespace, selector)),
                _ => command(&namespace, &format!("metadata.name in ({})", names.join(","))),
            };
            eprintln!("  to bring back the deleted PVCs: {command}");
        }

        // Whether `--in-use` is safe depends on the volume, so the refusal of that command has to suggest it.
        for namespace in existing {
            eprintln!("  to replace the current files: {} --overwrite", command(&namespace, selector));
        }
    }

    fn print_next_steps(&self, storage: &ClusterStorage) -> CliResult {
        if !self.is_whole_cluster() {
            return Ok(());
        }
        // The leader decides on the copies of volumes that it is still looking for.
        let is_settled = |handle: &String| {
            !matches!(
                storage.copies.volumes.get(handle),
                Some(VolumeStanding::Elsewhere { .. } | VolumeStanding::Awaited { .. })
            )
        };
        let unused = storage.copies.copies.iter().filter(|copy| copy.state == CopyState::Unused && !copy.is_empty);
        for copy in unused.filter(|copy| is_settled(&copy.handle)) {
            let (node, volume, id) = (&copy.node, &copy.handle, &copy.id);
            let claim = copy.claim.as_ref().map(|claim| format!(" of PVC {claim}")).unwrap_or_default();
            println!("note: node {node} has the unused volume {volume}{claim}; to use it: copepod volume adopt {id}");
        }
        if self.is_rehearsal {
            println!("note: {REHEARSAL_NOTICE}");
            return Ok(());
        }
        for (name, _) in self.list(&BACKUP_SCHEDULES)?.iter().filter(|(_, it)| it["spec"]["suspend"] == true) {
            println!("note: backupschedule/{name} is suspended; when all is back: copepod backup resume {name}");
        }
        Ok(())
    }
}
