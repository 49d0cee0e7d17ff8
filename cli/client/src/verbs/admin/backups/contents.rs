//! `copepod backup list` and `backup files`: what the schedules' repositories have of a namespace's PVCs.

use clap::Args;
use copepod_api::{
    backups::{
        BackupFileEntry, BackupFileKind, BackupFileList, ClaimBackup, VolumeBackupList, VolumeBackupQuery,
        VolumeBackupRoute,
    },
    time::rfc3339,
    volume_moves::size_for_people,
};
use serde_json::json;

use crate::{
    connection::{Global, connect},
    error::{CliError, CliResult},
    output::table,
    volumes::volume_backups::{self, BackupSelectionArgs},
};

#[derive(Args)]
pub struct ScheduledBackupsArgs {
    /// List only the backups of this PVC
    #[arg(long, value_name = "NAME")]
    pvc: Option<String>,
    /// Search only this schedule's repository [default: all schedules that back up the namespace's volumes]
    #[arg(long, value_name = "NAME")]
    schedule: Option<String>,
    /// List the backups of PVCs in all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Output format
    #[arg(long, short, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
}

#[derive(Args)]
pub struct BackupFilesArgs {
    /// Name of the PVC
    claim: String,
    /// File or directory to list, relative to the volume's root [default: the root]
    path: Option<String>,
    /// List subdirectories recursively
    #[arg(long, short = 'R')]
    recursive: bool,
    #[command(flatten)]
    backup: BackupSelectionArgs,
    /// Output format
    #[arg(long, short, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
}

/// Prints what can be read, and then fails if something cannot.
pub async fn list_scheduled(args: ScheduledBackupsArgs, global: &Global) -> CliResult {
    let client = connect(global).await?;
    let namespace = if args.all_namespaces { "" } else { global.namespace.as_deref().unwrap_or(client.namespace()) };
    let query = VolumeBackupQuery {
        namespace: namespace.to_owned(),
        claim: args.pvc.as_deref().unwrap_or_default().trim_start_matches("pvc/").to_owned(),
        schedule: args.schedule.unwrap_or_default(),
        ..VolumeBackupQuery::default()
    };
    let list: VolumeBackupList = volume_backups::ask(&client, VolumeBackupRoute::List, &query).await?;

    if args.output.is_some() {
        println!("{:#}", json!(list));
    } else if !list.items.is_empty() {
        let mut rows = vec![["CLAIM", "ID", "SCHEDULE", "TAKEN", "FILES", "DATA", "STATE"].map(String::from)];
        rows.extend(list.items.iter().rev().map(|copy| backup_row(copy, args.all_namespaces)));
        rows[1..].sort_by(|one, other| one[0].cmp(&other[0]));
        print!("{}", table(&rows));
    } else if args.all_namespaces {
        eprintln!("no backups of PVCs found");
    } else {
        eprintln!("no backups of PVCs found in namespace {namespace}");
    }

    let problems = Vec::from_iter(list.problems());
    if problems.is_empty() {
        return Ok(());
    }
    Err(CliError::new(format!("the list may be incomplete:\n  {}", problems.join("\n  "))))
}

pub(super) async fn list_files(args: BackupFilesArgs, global: &Global) -> CliResult {
    let client = connect(global).await?;
    let namespace = global.namespace.as_deref().unwrap_or(client.namespace());
    let claims = [args.claim.trim_start_matches("pvc/").to_owned()];
    let copy = &args.backup.choose(&client, namespace, &claims).await?[0];
    eprintln!("reading {}", volume_backups::describe(copy));

    let mut query = volume_backups::path_query(copy, args.path.as_deref().unwrap_or_default());
    query.recursive = args.recursive;
    let list: BackupFileList = volume_backups::ask(&client, VolumeBackupRoute::Files, &query).await?;

    if args.output.is_some() {
        println!("{:#}", json!(list));
    } else {
        let mut rows = vec![["MODE", "OWNER", "BYTES", "MODIFIED", "PATH"].map(String::from)];
        rows.extend(list.items.iter().map(file_row));
        print!("{}", table(&rows));
    }

    if list.is_truncated {
        return Err(CliError::new(format!("the list was truncated after {} entries", list.items.len()))
            .hint("specify a subdirectory or a file"));
    }
    Ok(())
}

fn backup_row(copy: &ClaimBackup, shows_namespace: bool) -> [String; 7] {
    let claim = if shows_namespace { format!("{}/{}", copy.namespace, copy.claim) } else { copy.claim.clone() };

    let mut state = copy.state.clone();
    if copy.is_of_other_cluster {
        state.push_str(", of another cluster");
    }
    if copy.is_of_deleted_namespace {
        state.push_str(", of a deleted namespace");
    }

    let schedule = match copy.taken_by.as_str() {
        "" => "-",
        name => name,
    };
    let size = size_for_people(copy.n_bytes);
    [claim, copy.id.clone(), schedule.to_owned(), rfc3339(copy.taken), copy.n_files.to_string(), size, state]
}

fn file_row(file: &BackupFileEntry) -> [String; 5] {
    let path = &file.path;
    let (size, path) = match &file.kind {
        BackupFileKind::File { size } => (size.to_string(), path.clone()),
        BackupFileKind::Directory => ("-".to_owned(), format!("{path}/")),
        BackupFileKind::Symlink { target } => ("-".to_owned(), format!("{path} -> {target}")),
        BackupFileKind::Fifo => ("-".to_owned(), format!("{path}|")),
    };

    let modified = file.modified.map_or_else(|| "-".to_owned(), rfc3339);
    [format!("{:04o}", file.mode), format!("{}:{}", file.uid, file.gid), size, modified, path]
}
