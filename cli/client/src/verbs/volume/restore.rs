//! `copepod volume restore`: has the cluster restore PVCs from a scheduled backup, or downloads files of one.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use copepod_api::{
    backups::{ClaimBackup, VolumeBackupQuery, VolumeBackupRoute, VolumeRestoreParameters},
    volume_operations::StartedOperation,
};
use serde_json::json;

use super::claim_name;
use crate::{
    connection::Client,
    consent::ConsentMode,
    error::{CliError, CliResult, ErrorContext},
    output::{say, with_progress},
    volumes::{
        volume_backups::{self, BackupSelectionArgs},
        volume_operations::{self, interruption::Interruption},
    },
};

#[derive(Args)]
#[command(group = ArgGroup::new("download").args(["to_directory", "tar"]).conflicts_with_all(CLUSTER_FLAGS))]
pub struct VolumeRestoreArgs {
    /// PVCs to restore from the same backup. Either all of them are restored or none
    #[arg(required = true, value_name = "CLAIM")]
    claims: Vec<String>,
    #[command(flatten)]
    backup: BackupSelectionArgs,
    /// Replace the files in a non-empty volume. For a local volume, the old files are kept for up to a day
    #[arg(long)]
    overwrite: bool,
    /// Verify the backup, then permanently delete the volume's old files before restoring. Use this if the disk does
    /// not have space for both the old and the restored files
    #[arg(long, requires = "overwrite")]
    discard_old_files: bool,
    /// Restore while pods use the volume, and restart them once the files have arrived. An NFS or CSI volume requires
    /// this flag and an idle pod that mounts it, which is not restarted
    #[arg(long)]
    in_use: bool,
    /// Restore into this PVC, creating it if it does not exist
    #[arg(long, value_name = "NAME")]
    to_claim: Option<String>,
    /// Restore into this namespace, creating it if it does not exist
    #[arg(long, value_name = "NAMESPACE")]
    to_namespace: Option<String>,
    /// Node on which to create local volumes [default: the node with the workload's other volumes, otherwise the
    /// original node]
    #[arg(long)]
    node: Option<String>,
    /// Print the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Accepts nothing. Scripts for the previous release pass it
    #[arg(long = "yes", hide = true)]
    _yes: bool,
    /// Download only this file or directory, relative to the volume's root. Requires --to-directory or --tar
    #[arg(long)]
    path: Option<String>,
    /// Download the files to this directory without changing the volume
    #[arg(long, value_name = "DIRECTORY")]
    to_directory: Option<PathBuf>,
    /// Write the files to standard output as a tar archive, preserving owners and symlinks, without changing the volume
    #[arg(long)]
    tar: bool,
}

/// The flags that have no meaning for a download.
const CLUSTER_FLAGS: [&str; 7] =
    ["overwrite", "discard_old_files", "in_use", "to_claim", "to_namespace", "node", "dry_run"];

pub async fn run(args: VolumeRestoreArgs, client: &Client, namespace: &str) -> CliResult {
    let is_download = args.tar || args.to_directory.is_some();
    if args.path.is_some() && !is_download {
        return Err(CliError::new("--path needs --to-directory or --tar").hint(
            "to put the files back into the volume, add `--tar | copepod exec -i POD -- tar -xf - -C MOUNT_PATH`",
        ));
    }
    if args.claims.len() > 1 && (is_download || args.to_claim.is_some()) {
        return Err(CliError::new("--to-claim, --to-directory and --tar require exactly one PVC"));
    }

    let claims: Vec<String> = args.claims.iter().map(|claim| claim_name(claim)).collect();
    let copies = args.backup.choose(client, namespace, &claims).await?;
    for copy in &copies {
        eprintln!("{}: reading {}", copy.claim, volume_backups::describe(copy));
    }

    if is_download {
        download(&args, client, &copies[0]).await
    } else {
        restore(args, client, &copies[0], &claims).await
    }
}

async fn download(args: &VolumeRestoreArgs, client: &Client, copy: &ClaimBackup) -> CliResult {
    let query = volume_backups::path_query(copy, args.path.as_deref().unwrap_or_default());
    let Some(directory) = &args.to_directory else { return volume_backups::download_to_stdout(client, &query).await };

    let written = volume_backups::download_to_directory(client, &query, directory).await?;
    say!("{}: written to {}", copy.claim, written.display());
    Ok(())
}

/// Restores the claims from the backup that has `copy`.
async fn restore(args: VolumeRestoreArgs, client: &Client, copy: &ClaimBackup, claims: &[String]) -> CliResult {
    let mut query = volume_backups::path_query(copy, "");
    query.claim = claims.join(",");
    query.restore = VolumeRestoreParameters {
        to_namespace: args.to_namespace,
        to_claim: args.to_claim,
        node: args.node.map(|node| node.trim_start_matches("node/").to_owned()),
        overwrite: args.overwrite,
        in_use: args.in_use,
        discard_old_files: args.discard_old_files,
        dry_run: true,
    };

    let namespace = query.target_namespace().to_owned();
    let targets = claims.iter().map(|claim| query.restore.to_claim.as_ref().unwrap_or(claim));
    let targets: Vec<String> = targets.map(|claim| format!("{namespace}/{claim}")).collect();
    let label = format!("PVC {}", targets.join(", "));

    let plan = submit(client, &query).await?;
    if args.dry_run {
        say!("{label} {}", plan.message);
        client.consent().set_mode(ConsentMode::DryRun);
        return client.obtain_consent(plan.hazards).await;
    }

    query.restore.dry_run = false;
    query.restore.in_use |= plan.has_downtime();
    client.obtain_consent(plan.hazards).await?;

    // Ctrl-C must not end the process while the leader creates the operation.
    let _interruption = Interruption::catch();
    let started = submit(client, &query).await?;
    volume_operations::follow(client, &namespace, &started.name, &label).await
}

async fn submit(client: &Client, query: &VolumeBackupQuery) -> CliResult<StartedOperation> {
    let url = query.url(VolumeBackupRoute::Restore);
    let answer =
        with_progress(|| "the leader is planning the restore".to_owned(), client.post(&url, &json!({}))).await??;
    serde_json::from_value(answer).context("the server's answer about the restore")
}
