//! The local volumes that are down with each node, and their newest copies elsewhere.

use std::collections::BTreeMap;

use copepod_api::{
    Object, Timestamp,
    backups::{ClaimSelector, OFF_MACHINE_CONDITION, REPOSITORY_DAMAGED_CONDITION, needs_backup},
    json::{list_at, text_at},
    persistent_volumes,
    resource::{BACKUP_SCHEDULES, PERSISTENT_VOLUME_CLAIMS},
    standby::StandbyStatus,
};
use copepod_problems::{FindingSubject, VolumeLoss};
use copepod_store::View;

/// The last complete backup of a schedule whose repository is outside the cluster, and not known to be damaged.
struct RemoteBackup {
    claims: ClaimSelector,
    started: Timestamp,
}

/// Returns the local volumes of each node, except ephemeral ones.
pub fn volumes_by_node(view: &View) -> BTreeMap<String, Vec<VolumeLoss>> {
    let backups: Vec<RemoteBackup> =
        view.objects(&BACKUP_SCHEDULES, None).filter_map(|it| RemoteBackup::of(it)).collect();

    let mut by_node: BTreeMap<String, Vec<VolumeLoss>> = BTreeMap::new();
    for claim in view.objects(&PERSISTENT_VOLUME_CLAIMS, None) {
        let Some(volume) = view.bound_volume(claim.key.namespace(), claim.key.name()) else { continue };
        let Some((node, _)) = volume.spec.as_ref().and_then(persistent_volumes::local) else { continue };
        if claim.meta.controller().is_none_or(|owner| owner.kind != "Pod") {
            by_node.entry(node.to_owned()).or_default().push(with_newest_copy(claim, node, &backups));
        }
    }
    by_node
}

fn with_newest_copy(claim: &Object, node: &str, backups: &[RemoteBackup]) -> VolumeLoss {
    let backed_up = backups.iter().filter(|backup| backup.has(claim)).map(|backup| backup.started).max();
    let standby = StandbyStatus::of(claim).and_then(|standby| standby.node.zip(standby.taken));
    let claim = FindingSubject::new(&claim.key, "PersistentVolumeClaim");

    match standby.filter(|(other, taken)| other != node && Some(*taken) >= backed_up) {
        Some((other, taken)) => VolumeLoss { claim, copy_taken: Some(taken), standby_node: Some(other) },
        None => VolumeLoss { claim, copy_taken: backed_up, standby_node: None },
    }
}

impl RemoteBackup {
    fn of(schedule: &Object) -> Option<RemoteBackup> {
        let schedule = schedule.value();
        let mut conditions = list_at(schedule, "status.conditions").iter();
        let unusable = [(OFF_MACHINE_CONDITION, "False"), (REPOSITORY_DAMAGED_CONDITION, "True")];
        if conditions.any(|it| unusable.contains(&(text_at(it, "type"), text_at(it, "status")))) {
            return None;
        }

        Some(RemoteBackup {
            claims: ClaimSelector::parse(text_at(schedule, "spec.volumes"), None).ok()?,
            started: text_at(schedule, "status.lastSuccessfulTime").parse().ok()?,
        })
    }

    fn has(&self, claim: &Object) -> bool {
        claim.meta.creation_timestamp <= Some(self.started)
            && self.claims.matches(claim.key.namespace(), claim.key.name(), claim.meta.labels.iter())
            && needs_backup(&claim.to_value())
    }
}
