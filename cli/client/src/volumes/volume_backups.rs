//! Asks the leader for the backups of PVCs. The leader opens the schedules' repositories, so no password is needed here.

mod choice;
mod download;

use std::time::Duration;

use clap::Args;
use copepod_api::{
    Timestamp,
    backups::{ClaimBackup, VolumeBackupList, VolumeBackupQuery, VolumeBackupRoute},
    time::rfc3339,
    volume_moves::size_for_people,
};
use serde::de::DeserializeOwned;

pub use self::download::{download_to_directory, download_to_stdout};
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext, refused_by_endpoint},
    flags::moments,
    output::{counted, plain, with_progress},
};

/// How long `describe` waits for the repositories.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(10);

/// The flags that select one backup.
#[derive(Args)]
pub struct BackupSelectionArgs {
    /// Use the latest good backup taken at or before this time. Accepts a relative duration (10m, 7d), a local time
    /// (02:45, "2030-01-31 02:45") or an RFC 3339 timestamp [default: the latest good backup]
    #[arg(long, value_name = "TIME", value_parser = moments::past_timestamp, conflicts_with = "id")]
    at: Option<Timestamp>,
    /// ID of the backup to use, as shown by `copepod backup list`
    #[arg(long)]
    id: Option<String>,
    /// Search only this schedule's repository [default: all schedules that back up the namespace's volumes]
    #[arg(long, value_name = "NAME")]
    schedule: Option<String>,
}

impl BackupSelectionArgs {
    /// Returns a copy of each PVC, in the order of `claims`. All are from one backup.
    pub async fn choose(&self, client: &Client, namespace: &str, claims: &[String]) -> CliResult<Vec<ClaimBackup>> {
        if claims.iter().chain(&self.id).chain(&self.schedule).any(String::is_empty) {
            return Err(CliError::new("a PVC name, --id or --schedule is empty"));
        }

        let query = VolumeBackupQuery {
            namespace: namespace.to_owned(),
            claim: if let [claim] = claims { claim.clone() } else { String::new() },
            schedule: self.schedule.clone().unwrap_or_default(),
            id: self.id.clone().unwrap_or_default(),
            ..VolumeBackupQuery::default()
        };
        let list: VolumeBackupList = ask(client, VolumeBackupRoute::List, &query).await?;
        list.problems().for_each(|problem| eprintln!("warning: {}", plain(&problem)));

        let chosen = match &self.id {
            Some(id) => choice::by_id(&list, claims, id)?,
            None => choice::by_time(&list, claims, self.at)?,
        };
        chosen.notes.iter().for_each(|note| eprintln!("note: {}", plain(note)));
        Ok(chosen.copies.into_iter().cloned().collect())
    }
}

pub async fn ask<T: DeserializeOwned>(
    client: &Client,
    route: VolumeBackupRoute,
    query: &VolumeBackupQuery,
) -> CliResult<T> {
    let url = query.url(route);
    let answer = with_progress(|| "the leader is reading the backups".to_owned(), client.get(&url)).await?;
    serde_json::from_value(answer.map_err(|status| refused_by_endpoint(&status))?)
        .context("the server's answer about backups")
}

/// Returns the query for a path in this copy.
pub fn path_query(copy: &ClaimBackup, path: &str) -> VolumeBackupQuery {
    VolumeBackupQuery {
        namespace: copy.namespace.clone(),
        claim: copy.claim.clone(),
        schedule: copy.schedule.clone(),
        id: copy.id.clone(),
        path: path.to_owned(),
        ..VolumeBackupQuery::default()
    }
}

/// Returns a text such as `backup ID, taken TIME (2 files, 2.3 MiB, crash-consistent)`.
pub fn describe(copy: &ClaimBackup) -> String {
    let files = counted::<u64>(copy.n_files, "file");
    let size = size_for_people(copy.n_bytes);
    plain(&format!("backup {}, taken {} ({files}, {size}, {})", copy.id, rfc3339(copy.taken), copy.state))
}

/// Returns the lines about a PVC's backups for `copepod describe`.
pub async fn summary(client: &Client, namespace: &str, claim: &str, uid: &str) -> CliResult<Vec<String>> {
    let query = VolumeBackupQuery { namespace: namespace.to_owned(), claim: claim.to_owned(), ..Default::default() };
    let answer = tokio::time::timeout(SUMMARY_TIMEOUT, ask(client, VolumeBackupRoute::List, &query)).await;
    let mut list: VolumeBackupList = answer.map_err(|_| CliError::new("timed out; try `copepod backup list`"))??;

    list.items.retain(|copy| copy.is_complete && !copy.is_damaged && !copy.is_of_other_cluster);
    let (own, earlier): (Vec<_>, Vec<_>) = list.items.iter().partition(|copy| copy.claim_uid == uid);

    let mut lines = Vec::new();
    if let Some(newest) = own.first() {
        lines.push(format!("{}; the newest is {}", own.len(), describe(newest)));
    }
    if !earlier.is_empty() {
        lines.push(format!("{} of an earlier PVC with this name", earlier.len()));
    }
    lines.extend(list.problems());
    Ok(lines)
}
