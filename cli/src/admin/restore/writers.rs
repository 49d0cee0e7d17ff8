//! Finds out whether two clusters have written to one repository.
//!
//! After a recovery, a repository has backups of the original cluster and then of the restored one. That is one history, and
//! its newest backup is the right one. But if the original kept writing after the restore, or two restored copies have
//! written, only the user knows which cluster is production.

use std::collections::BTreeSet;

use copepod_api::hazards::{Hazard, HazardKind};
use copepod_backup::BackupCatalog;
use copepod_client::error::{CliError, CliResult};

/// Fails unless all backups belong to the history of the cluster that wrote the newest.
pub(super) fn check_single_history(catalog: &BackupCatalog) -> CliResult {
    let Some(newest) = catalog.manifests.first() else { return Ok(()) };
    if catalog.manifests.iter().all(|it| newest.lineage.has_in_history(&it.id, &it.lineage)) {
        return Ok(());
    }

    let backups = newest_backups(catalog).join("\n  ");
    let message =
        format!("more than one cluster has written to this repository; their newest backups are:\n  {backups}");
    Err(CliError::new(message).hint("choose one with --id; to end this, delete the other cluster's backups"))
}

/// Returns the hazard of reading the backup `id`, which the copy from `restore` has written. A test copy looks like a
/// recovery if the original has taken no backup since.
pub(super) fn successor_hazard(catalog: &BackupCatalog, id: &str, restore: &str) -> Hazard {
    let effect = format!("read backup {id} of a restored cluster ({restore}), which may be a test copy");
    let fix = format!("choose the cluster whose backup you want:\n  {}", newest_backups(catalog).join("\n  "));
    Hazard::new(HazardKind::OtherCluster, id, effect).with_fix(fix)
}

/// Describes the newest backup of each cluster, for each selection of volumes.
fn newest_backups(catalog: &BackupCatalog) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let mut lines = Vec::new();
    for backup in catalog.manifests.iter().filter(|it| seen.insert((&it.lineage.restores, &it.selector))) {
        let volumes = if backup.selector.is_empty() { "none" } else { &backup.selector };
        let writer = match backup.lineage.restores.last() {
            Some(restore) => format!("the copy from the restore {restore}"),
            None => "the original cluster".to_owned(),
        };
        lines.push(format!("--id {}  of {writer} (volumes: {volumes})", backup.id));
    }
    lines
}
