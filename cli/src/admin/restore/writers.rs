//! Finds out whether two clusters have written to one repository.
//!
//! After a recovery, a repository has backups of the original cluster and then of the restored one. That is one history, and
//! its newest backup is the right one. But if the original kept writing after the restore, or two restored copies have
//! written, only the user knows which cluster is production.

use std::collections::BTreeSet;

use copepod_backup::{BackupCatalog, BackupManifest, ClusterLineage};
use copepod_client::error::{CliError, CliResult};

use super::overwrites;

/// Fails unless all backups belong to the history of the cluster that wrote the newest.
pub(super) fn check_single_history(catalog: &BackupCatalog) -> CliResult {
    let Some(newest) = catalog.manifests.first() else { return Ok(()) };
    if catalog.manifests.iter().all(|it| is_in_history(&it.id, &it.lineage.restores, &newest.lineage.restores)) {
        return Ok(());
    }

    let backups = newest_backups(catalog).join("\n  ");
    let message =
        format!("more than one cluster has written to this repository; their newest backups are:\n  {backups}");
    Err(CliError::new(message).hint("choose one with --id; to end this, delete the other cluster's backups"))
}

/// Asks on a terminal whether the copy from `restore` has replaced its original. A test copy looks like a recovery if the
/// original has taken no backup since.
pub(super) fn confirm_successor(catalog: &BackupCatalog, restore: &str, yes: bool) -> CliResult {
    let heading = format!("note: the newest backup is of a restored cluster ({restore}); for its original's, use --id");
    overwrites::confirm(&heading, &newest_backups(catalog), yes)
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

/// Whether a restore into `cluster` needs `--id` for this backup, because another cluster wrote it. A restored cluster
/// without backups of its own may use all of its original's.
pub(super) fn is_of_rival(catalog: &BackupCatalog, backup: &BackupManifest, cluster: &ClusterLineage) -> bool {
    !is_in_history(&backup.id, &backup.lineage.restores, &cluster.restores) && has_written(catalog, cluster)
}

pub(super) fn has_written(catalog: &BackupCatalog, cluster: &ClusterLineage) -> bool {
    catalog.manifests.iter().any(|backup| backup.lineage == *cluster)
}

/// Whether the backup `id` was written by `cluster`, or by one of its ancestors before the restore that replaced it. Clusters
/// are given by their restores, whose ids sort by time like those of backups.
fn is_in_history(id: &str, writer: &[String], cluster: &[String]) -> bool {
    cluster.strip_prefix(writer).is_some_and(|later| later.first().is_none_or(|restore| id < restore.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_has_its_ancestors_only_until_they_were_replaced() {
        for (id, writer, cluster, expected) in [
            ("1", "", "", true),
            ("1", "", "2 4", true),
            ("3", "2", "2 4", true),
            ("5", "2 4", "2 4", true),
            ("3", "", "2 4", false),
            ("3", "2", "", false),
            ("3", "2", "4", false),
        ] {
            let [writer, cluster] = [writer, cluster].map(|it| Vec::from_iter(it.split_whitespace().map(String::from)));
            assert_eq!(is_in_history(id, &writer, &cluster), expected, "{id} {writer:?} {cluster:?}");
        }
    }
}
