//! Lists the backups of PVCs across the repositories of all schedules.

use std::{collections::BTreeSet, io::ErrorKind};

use copepod_api::{
    Object,
    backups::{ClaimBackup, ClaimSelector, VolumeBackupList, VolumeBackupQuery},
    json::text_at,
    resource::BACKUP_SCHEDULES,
};
use copepod_backup::{BackupManifest, ClaimCopy};
use copepod_store::View;

use super::{error::SavedVolumeError, repository::ScheduleRepository};
use crate::{backup_schedules::repositories::lineage, backups::ClusterBackups};

/// A repository that cannot be read becomes a warning, unless the query specifies its schedule.
pub(crate) fn list(
    backups: &ClusterBackups,
    view: &View,
    query: &VolumeBackupQuery,
    is_cluster_wide: bool,
) -> Result<VolumeBackupList, SavedVolumeError> {
    let mut listing = Listing { backups, view, query, is_cluster_wide, list: VolumeBackupList::default() };
    if query.schedule.is_empty() {
        listing.add_all();
    } else {
        listing.add(&query.schedule)?;
    }

    // Schedules may share a repository.
    let mut list = listing.list;
    let mut seen = BTreeSet::new();
    list.items.retain(|item| seen.insert((item.id.clone(), item.claim_uid.clone())));
    list.items.sort_by(|one, other| other.id.cmp(&one.id));
    Ok(list)
}

struct Listing<'a> {
    backups: &'a ClusterBackups,
    view: &'a View,
    query: &'a VolumeBackupQuery,
    is_cluster_wide: bool,
    list: VolumeBackupList,
}

impl Listing<'_> {
    fn add_all(&mut self) {
        for schedule in self.view.objects(&BACKUP_SCHEDULES, None) {
            if !saves_volumes_of(schedule, &self.query.namespace) {
                continue;
            }

            let is_new = text_at(schedule.value(), "status.lastBackup").is_empty();
            match self.add(schedule.key.name()) {
                Ok(()) => (),
                Err(SavedVolumeError::Repository { cause, .. }) if is_new && cause.kind() == ErrorKind::NotFound => (),
                Err(error) => self.list.warnings.push(error.explain(self.is_cluster_wide)),
            }
        }
    }

    fn add(&mut self, schedule: &str) -> Result<(), SavedVolumeError> {
        let opened = ScheduleRepository::open(self.backups, self.view, schedule)?;
        let catalog = &opened.catalog;
        self.list.damaged.extend(catalog.damaged.iter().cloned());

        let cluster = lineage(self.view);
        let query = self.query;
        for copy in catalog.manifests.iter().flat_map(BackupManifest::copies).filter(|copy| matches(query, *copy)) {
            // A host path belongs to its node, so a role in one namespace gives no access to it.
            let is_host_path = copy.volume().is_host_path();
            let is_of_deleted_namespace = !is_host_path && !opened.is_of_current_namespace(copy)?;
            if (is_host_path || is_of_deleted_namespace) && !self.is_cluster_wide {
                continue;
            }

            let is_of_other_cluster =
                catalog.is_of_rival(copy.backup, &cluster) || copy.backup.lineage.is_side_branch_of(&cluster);
            self.list.items.push(ClaimBackup { is_of_deleted_namespace, is_of_other_cluster, ..item(schedule, copy) });
        }
        Ok(())
    }
}

/// An empty namespace stands for any.
fn saves_volumes_of(schedule: &Object, namespace: &str) -> bool {
    let selector = ClaimSelector::parse(text_at(schedule.value(), "spec.volumes"), None);
    selector.is_ok_and(|selector| namespace.is_empty() || selector.covers(namespace))
}

fn matches(query: &VolumeBackupQuery, copy: ClaimCopy<'_>) -> bool {
    let saved = copy.volume();
    let fields = [(&query.namespace, &saved.namespace), (&query.claim, &saved.name), (&query.id, &copy.backup.id)];
    fields.iter().all(|(wanted, actual)| wanted.is_empty() || wanted == actual)
}

fn item(schedule: &str, copy: ClaimCopy<'_>) -> ClaimBackup {
    let saved = copy.volume();
    ClaimBackup {
        namespace: saved.namespace.clone(),
        claim: saved.name.clone(),
        claim_uid: saved.uid.clone(),
        schedule: schedule.to_owned(),
        taken_by: copy.backup.schedule.clone(),
        id: copy.backup.id.clone(),
        taken: copy.taken(),
        n_files: saved.totals.n_entries,
        n_bytes: saved.totals.n_bytes,
        state: copy.mark().to_owned(),
        has_data: copy.has_data(),
        is_complete: saved.problem().is_none(),
        is_damaged: copy.is_damaged(),
        ..ClaimBackup::default()
    }
}
