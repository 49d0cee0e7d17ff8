//! `copepod backup change-password`: gives a repository a new password, and passes it to the schedules that write there.
//!
//! The repository changes first, in one write. Running the command again completes whatever has failed after that.

use std::{io, path::PathBuf};

use clap::Args;
use copepod_api::{backups::RepositoryAccess, json::text_at, resource::BACKUP_SCHEDULES};
use copepod_backup::{BackupCatalog, BackupDestination, BackupRepository, ClusterLineage, ObjectSource};
use copepod_client::{
    connection::{Global, connect},
    error::{CliError, CliResult, ErrorContext},
    os::limited_input,
    verbs::admin::backups::{RepositoryArgs, check_may_change_schedule, set_schedule_password},
};
use tokio::runtime::Handle;

use super::{blocking, cluster::RemoteCluster, lineage};

const CLUSTER_HINT: &str =
    "select the repository's cluster with --context, or pass --no-cluster if it no longer exists";

#[derive(Args)]
pub struct PasswordChangeArgs {
    /// Repository to update (DIRECTORY or s3://BUCKET/PREFIX)
    #[arg(value_name = "REPOSITORY")]
    place: String,
    /// Read the new password from the first line of this file
    #[arg(long, value_name = "FILE", requires = "password_file")]
    new_password_file: PathBuf,
    /// Do not connect to a cluster or update its backup schedules
    #[arg(long)]
    no_cluster: bool,
    /// Accepts nothing. Scripts for the previous release pass it
    #[arg(long = "yes", hide = true)]
    _yes: bool,
    #[command(flatten)]
    repository: RepositoryArgs,
}

pub async fn run(wanted: PasswordChangeArgs, global: &Global) -> CliResult {
    if wanted.no_cluster {
        return blocking(move |runtime| change(&wanted, None, &runtime)).await;
    }

    let client = connect(global).await.map_err(|error| error.hint(CLUSTER_HINT))?;
    blocking(move |runtime| change(&wanted, Some(&RemoteCluster::new(&client, runtime.clone())), &runtime)).await
}

fn change(wanted: &PasswordChangeArgs, cluster: Option<&RemoteCluster>, runtime: &Handle) -> CliResult {
    let place = &wanted.place;
    let access = wanted.repository.access(place)?;
    let text = limited_input::read_text_file(&wanted.new_password_file).context(wanted.new_password_file.display())?;
    let password = text.lines().next().unwrap_or_default().trim_end();
    if password.is_empty() {
        return Err(CliError::new("--new-password-file: its first line is empty"));
    }
    if access.password.as_deref() == Some(password) {
        return Err(CliError::new("the new password is the same as the old one"));
    }

    let (mut repository, is_changed) = open_with_either(place, access, password, runtime).context(place)?;
    let schedules = match cluster {
        Some(cluster) => schedules_of(cluster, place, &repository.catalog().context(place)?)?,
        None => Vec::new(),
    };

    if let Some((cluster, name)) = cluster.zip(schedules.first()) {
        runtime.block_on(check_may_change_schedule(&cluster.client, name))?;
    }

    if !is_changed {
        repository = repository.change_password(password).context(place)?;
    }
    println!("{place} has the new password, which opens all its backups");
    delete_old_keys(&repository);

    let Some(cluster) = cluster else {
        eprintln!("note: no schedule was updated");
        return Ok(());
    };
    let mut failures = Vec::new();
    for name in schedules {
        match runtime.block_on(set_schedule_password(&cluster.client, &name, password)) {
            Ok(()) => println!("backupschedule/{name} has the new password"),
            Err(error) => failures.push(format!("backupschedule/{name} still has its old password: {}", error.message)),
        }
    }
    if failures.is_empty() {
        return Ok(());
    }
    Err(CliError::new(failures.join("\n")).hint("if it writes to this repository, fix that and run this command again"))
}

/// Opens the repository, and returns whether it has the new password already.
fn open_with_either(
    place: &str,
    mut access: RepositoryAccess,
    new_password: &str,
    runtime: &Handle,
) -> io::Result<(BackupRepository, bool)> {
    let with_old = BackupDestination { place, access: &access, runtime: runtime.clone() }.open();
    match with_old {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            access.password = Some(new_password.to_owned());
            Ok((BackupDestination { place, access: &access, runtime: runtime.clone() }.open()?, true))
        }
        opened => Ok((opened?, false)),
    }
}

/// Lists the schedules that write to the repository. Servers may have mounted it under another path.
fn schedules_of(cluster: &RemoteCluster, place: &str, catalog: &BackupCatalog) -> CliResult<Vec<String>> {
    let own = lineage(cluster).map_err(|error| error.hint(CLUSTER_HINT))?;
    let writer = catalog.manifests.first().map(|newest| &newest.lineage).filter(|it| **it != ClusterLineage::default());
    if writer.is_some_and(|writer| !writer.has_origin_of(&own)) {
        return Err(
            CliError::new(format!("{place} belongs to another cluster; nothing was changed")).hint(CLUSTER_HINT)
        );
    }

    let mut schedules = cluster.objects(&BACKUP_SCHEDULES, None).context("failed to list the schedules")?;
    schedules.retain(|schedule| {
        text_at(schedule, "spec.destination").trim_end_matches('/') == place.trim_end_matches('/')
            || catalog.find(text_at(schedule, "status.lastBackup")).is_some()
    });
    Ok(schedules.iter().map(|schedule| text_at(schedule, "metadata.name").to_owned()).collect())
}

/// Also says what the old password can still open.
fn delete_old_keys(repository: &BackupRepository) {
    eprintln!(
        "note: the old password opens nothing that is stored from now on, but existing data is not encrypted again"
    );
    match repository.delete_old_keys() {
        Ok(false) => eprintln!("note: whoever has it, and has read the repository before, can still decrypt that data"),
        Ok(true) => eprintln!(
            "warning: the bucket keeps the old key headers as noncurrent versions; with those, the old password still \
             decrypts that data"
        ),
        Err(error) => eprintln!(
            "warning: the old password still decrypts that data, because its key headers could not be deleted: {error}; \
             run this command again when they can"
        ),
    }
}
