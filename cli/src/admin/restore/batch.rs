//! Restores the chosen volumes of a backup, with one operation for each group of PVCs that are mounted together.
//!
//! A backup is read once from start to end, and the volumes of a group need not be adjacent in it. So a group's operation
//! starts with its first volume and ends with its last, and several can be under way. A group that fails changes none
//! of its PVCs, and does not keep the other groups from being restored.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
};

use copepod_api::{
    backups::host_data::HostData,
    hazards::{Hazard, HazardId, HazardKind},
    volume_operations::OperationSpec,
};
use copepod_archive::TreeTotals;
use copepod_backup::{BackupReader, SavedVolume};
use copepod_client::{error::CliResult, output::plain};

use super::{
    choice::OpenedBackup,
    host_paths,
    outcomes::{OutcomePrinter, VolumeOutcome, check_saved, next_volume},
    upload::RestoreUpload,
    volumes::VolumeRestore,
};

/// What to do with a saved volume.
pub(super) enum VolumePlan {
    /// Says why it is not restored.
    Skip(String),
    /// Reads it for a check, which has this outcome.
    Verify(String),
    Refuse(io::Error),
    /// Its PVC has no files and cannot be restored, which matters only if the backup has some.
    RefuseUnlessEmpty(io::Error),
    /// The operation for this volume alone.
    Restore(Box<OperationSpec>),
    /// It goes to this path of a node, without an operation.
    HostPath(Box<HostData>),
}

pub(super) struct RestoreBatch<'a> {
    restore: &'a VolumeRestore,
    /// The plans of the volumes that are in no group, by the labels of the saved PVCs.
    plans: BTreeMap<String, VolumePlan>,
    groups: Vec<RestoreGroup<'a>>,
    /// The labels of the PVCs that were restored, or would be.
    pub restored: Vec<String>,
}

/// The volumes of one operation.
struct RestoreGroup<'a> {
    namespace: String,
    spec: OperationSpec,
    /// The labels of the saved PVCs.
    labels: Vec<String>,
    upload: Option<RestoreUpload<'a>>,
    /// The volumes that have been read. A check also has the outcome of each.
    sent: Vec<(SavedVolume, TreeTotals, String)>,
    /// The label of the volume because of which the others are not restored.
    failed: Option<String>,
}

/// The outcomes that have become known.
type GroupOutcomes = Vec<(SavedVolume, io::Result<(TreeTotals, String)>)>;

/// Joins the sets of labels that have a label in common.
pub fn merge_overlapping(sets: Vec<Vec<String>>) -> Vec<Vec<String>> {
    let mut merged: Vec<Vec<String>> = Vec::new();
    for set in sets {
        let overlapping = merged.extract_if(.., |other| other.iter().any(|label| set.contains(label)));
        let labels: BTreeSet<String> = overlapping.flatten().chain(set.iter().cloned()).collect();
        merged.push(Vec::from_iter(labels));
    }
    merged
}

impl<'a> RestoreBatch<'a> {
    /// `mounted_together` are sets of labels of the PVCs that get the data.
    pub fn new(
        restore: &'a VolumeRestore,
        planned: Vec<(SavedVolume, VolumePlan)>,
        mounted_together: &[Vec<String>],
        exists: &dyn Fn(&str) -> bool,
    ) -> RestoreBatch<'a> {
        let mut batch = RestoreBatch { restore, plans: BTreeMap::new(), groups: Vec::new(), restored: Vec::new() };
        let mut sets = Vec::new();
        let mut refused = BTreeMap::new();
        for (saved, plan) in planned {
            let target = restore.target(&saved);
            let set = mounted_together.iter().position(|set| set.contains(&target.label()));
            let VolumePlan::Restore(spec) = plan else {
                // Without --overwrite, the others have no files that could be from another moment. But if this PVC
                // is missing, nothing would keep their pod from starting with an empty one.
                if matches!(plan, VolumePlan::Refuse(_)) && (restore.options.overwrite || !exists(&target.label())) {
                    refused.extend(set.map(|set| (set, saved.label())));
                }
                batch.plans.insert(saved.label(), plan);
                continue;
            };

            // An operation has one target, and gives up one node.
            let key = set.map(|set| (set, spec.node.clone(), spec.consent.gives_up_node.clone()));
            match sets.iter().position(|known| *known == key && key.is_some()) {
                Some(index) => batch.groups[index].add(saved.label(), *spec),
                None => {
                    batch.groups.push(RestoreGroup::new(target.namespace, saved.label(), *spec));
                    sets.push(key);
                }
            }
        }

        for (group, key) in batch.groups.iter_mut().zip(sets) {
            group.failed = key.and_then(|(set, ..)| refused.get(&set).cloned());
        }
        batch
    }

    /// Adds the plans of host paths, by their labels.
    pub fn add_host_paths(&mut self, plans: Vec<(String, VolumePlan)>) {
        self.plans.extend(plans);
    }

    /// Lists the hazards of all groups. The batch may run only once they are accepted, because it then restarts pods.
    pub fn review(&mut self, backup: &OpenedBackup) -> Vec<Hazard> {
        let mut hazards = Vec::new();
        let mut planned = Vec::new();
        let mut restored = BTreeSet::new();
        for group in self.groups.iter_mut().filter(|group| group.failed.is_none()) {
            let targets = Vec::from_iter(group.spec.claims.iter().map(|claim| format!("{}/{claim}", group.namespace)));
            restored.extend(targets.iter().map(|target| HazardId::new(HazardKind::InconsistentData, target)));

            let sources = group.labels.iter().filter_map(|label| backup.sources.get(label));
            if BTreeSet::from_iter(sources.map(|source| &source.id)).len() > 1 {
                let labels = group.labels.join(" and ");
                let effect = format!("restore {labels}, which are mounted together, from different backups");
                hazards.extend(targets.iter().map(|target| {
                    Hazard::new(HazardKind::InconsistentData, target, &effect).with_fix("select one backup with --id")
                }));
            }

            // The restore itself reports a refusal.
            if let Ok(plan) = self.restore.dry_run(&group.namespace, &group.spec) {
                group.spec.consent.in_use |= plan.has_downtime() && !self.restore.options.check;
                planned.extend(plan.hazards);
            }
        }

        // The leader plans each group alone, and does not know that another one restores the PVC that it leaves out.
        hazards.extend(planned.into_iter().filter(|hazard| !restored.contains(&hazard.id)));
        hazards
    }

    /// A copy that is not good is restored too, because it may be all there is, and fails the command.
    pub fn run(&mut self, backup: &mut OpenedBackup) -> CliResult {
        let OpenedBackup { reader, sources, .. } = backup;
        let n_chosen = self.plans.len() + self.groups.iter().map(|group| group.labels.len()).sum::<usize>();
        let mut printer = OutcomePrinter::new(sources, n_chosen);
        let read = self.read_volumes(&mut **reader, &mut printer);

        for group in &mut self.groups {
            let cause = io::Error::other("the backup ends before a PVC that is mounted together with it");
            if let Some(error) = group.upload.take().map(|upload| upload.abandon(&cause)) {
                group
                    .sent
                    .iter()
                    .for_each(|(saved, ..)| printer.print(saved, Err(io::Error::other(error.to_string()))));
            }
        }
        read.and_then(|()| printer.finish())
    }

    fn read_volumes(&mut self, reader: &mut dyn BackupReader, printer: &mut OutcomePrinter<'_>) -> CliResult {
        while let Some(saved) = next_volume(reader)? {
            match self.plans.remove(&saved.label()) {
                Some(VolumePlan::HostPath(target)) => {
                    let sent = host_paths::send(self.restore, reader, &saved, &target);
                    self.restored.extend(sent.is_ok().then(|| saved.label()));
                    printer
                        .print(&saved, sent.map(|totals| VolumeOutcome::Read(totals, format!("restored to {target}"))));
                }
                Some(plan) => {
                    printer.print(&saved, check_saved(saved.failure.as_ref()).and_then(|()| leave(plan, reader)))
                }
                None => (),
            }

            let Some(group) = self.groups.iter_mut().find(|group| group.labels.contains(&saved.label())) else {
                continue;
            };
            for (saved, done) in group.take(self.restore, reader, saved) {
                let target = self.restore.target(&saved).label();
                let renamed = if target == saved.label() { String::new() } else { format!(" as {target}") };
                let done = done.map_err(|error| match renamed.is_empty() {
                    true => error,
                    false => copepod_archive::about(format!("restoring into {target}"))(error),
                });
                self.restored.extend(done.is_ok().then_some(target));
                printer.print(&saved, done.map(|(totals, outcome)| VolumeOutcome::Read(totals, outcome + &renamed)));
            }
        }
        Ok(())
    }
}

impl<'a> RestoreGroup<'a> {
    fn new(namespace: String, label: String, spec: OperationSpec) -> RestoreGroup<'a> {
        RestoreGroup { namespace, spec, labels: vec![label], upload: None, sent: Vec::new(), failed: None }
    }

    fn add(&mut self, label: String, spec: OperationSpec) {
        self.labels.push(label);
        self.spec.claims.extend(spec.claims);
        self.spec.restored.extend(spec.restored);
        self.spec.consent.volumes.extend(spec.consent.volumes);
    }

    /// Restores or checks the backup's current volume.
    fn take(&mut self, restore: &'a VolumeRestore, reader: &mut dyn BackupReader, saved: SavedVolume) -> GroupOutcomes {
        if let Some(failed) = &self.failed {
            return vec![(saved, Err(left_out(failed)))];
        }

        // A file records the node only with each volume's data. A group was on one node.
        let target = restore.target(&saved);
        for restored in self.spec.restored.values_mut().filter(|restored| restored.node.is_empty()) {
            restored.node.clone_from(&target.node);
        }

        loop {
            let done = check_saved(saved.failure.as_ref()).and_then(|()| self.attempt(restore, reader, &saved));
            let error = match done {
                Ok(outcomes) => return outcomes,
                Err(error) => match self.upload.take() {
                    Some(upload) => upload.abandon(&error),
                    None => error,
                },
            };

            // Only the current volume can be read again.
            if self.sent.is_empty() && reader.rewind_after_outage() {
                eprintln!("{}: the connection was lost; restoring it again", saved.label());
                continue;
            }

            let label = self.failed.insert(saved.label());
            let others = self.sent.drain(..).map(|(other, ..)| (other, Err(left_out(label))));
            return [(saved, Err(error))].into_iter().chain(others).collect();
        }
    }

    fn attempt(
        &mut self,
        restore: &'a VolumeRestore,
        reader: &mut dyn BackupReader,
        saved: &SavedVolume,
    ) -> io::Result<GroupOutcomes> {
        let is_last = self.sent.len() + 1 == self.labels.len();
        if restore.options.check {
            let (totals, outcome) = restore.check(reader, saved, &self.spec)?;
            self.sent.push((saved.clone(), totals, outcome));
            let known = if is_last { mem::take(&mut self.sent) } else { Vec::new() };
            return Ok(known.into_iter().map(|(saved, totals, outcome)| (saved, Ok((totals, outcome)))).collect());
        }

        let claim = restore.target(saved).name;
        let upload = match &mut self.upload {
            Some(upload) => upload,
            None => {
                self.spec.claims.sort_by_key(|name| *name != claim);
                self.upload.insert(restore.start(&self.namespace, &self.spec)?)
            }
        };
        self.sent.push((saved.clone(), upload.send(reader, &claim)?, String::new()));
        let Some(upload) = self.upload.take_if(|_| is_last) else { return Ok(Vec::new()) };

        // A failure from here on is that of all volumes, and may be after the switch. The notes are printed once.
        let ended = upload.finish();
        let mut outcomes = GroupOutcomes::new();
        for (saved, mut totals, _) in mem::take(&mut self.sent) {
            let done = ended.as_ref().map_err(|error| io::Error::other(error.to_string())).map(|status| {
                let is_last = outcomes.len() + 1 == self.labels.len();
                totals.notes =
                    status.notes.iter().filter(|_| is_last).map(|note| note.replace(char::is_control, "?")).collect();
                totals.n_notes = 0;
                (totals, plain(&status.message))
            });
            outcomes.push((saved, done));
        }
        Ok(outcomes)
    }
}

/// Carries out a plan that restores nothing.
fn leave(plan: VolumePlan, reader: &mut dyn BackupReader) -> io::Result<VolumeOutcome> {
    match plan {
        VolumePlan::Skip(why) => Ok(VolumeOutcome::Skipped(why)),
        VolumePlan::Verify(outcome) => Ok(VolumeOutcome::Read(copepod_backup::check_volume(reader)?, outcome)),
        VolumePlan::RefuseUnlessEmpty(_) if copepod_backup::check_volume(reader)?.n_entries == 0 => {
            Ok(VolumeOutcome::Skipped("it is empty, and so is its backup".to_owned()))
        }
        VolumePlan::Refuse(refusal) | VolumePlan::RefuseUnlessEmpty(refusal) => Err(refusal),
        VolumePlan::Restore(_) | VolumePlan::HostPath(_) => Err(io::Error::other("it is in no operation")),
    }
}

fn left_out(failed: &str) -> io::Error {
    io::Error::other(format!("not restored, because it is mounted together with {failed}, which has failed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_of_the_cluster_and_of_the_backup_are_one_if_they_share_a_volume() {
        let sets = [["data", "uploads"], ["cache", "index"], ["data", "wal"]];
        let merged = merge_overlapping(sets.iter().map(|set| set.map(str::to_owned).to_vec()).collect());
        assert_eq!(merged, [vec!["cache", "index"], vec!["data", "uploads", "wal"]]);
    }
}
