//! `copepod restore`: the state of a backup into the directory of a new server, and then its data to the nodes.

mod choice;
mod data;
mod deleted;
mod images;
mod lost_nodes;
mod outcomes;
mod rehearsal;
mod sizes;
mod state;
mod survivors;
mod terminating;
mod volumes;

use std::{
    cell::{OnceCell, RefCell},
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use clap::{ArgGroup, Args};
use copepod_api::backups::ClaimSelector;
use copepod_archive::RestoreOptions;
use copepod_backup::{BackupReader, SavedVolume};
use copepod_client::{
    admin::backups::selector,
    client::{Global, connect},
    error::{CliError, CliResult},
};
use tokio::runtime::Handle;

pub use self::{choice::BackupChoice, rehearsal::verify};
use self::{
    choice::RestoreScope,
    data::DataRestore,
    outcomes::{VolumeOutcome, each_volume},
    volumes::VolumeRestore,
};
use super::{
    backup::{blocking, cluster::RemoteCluster},
    local_room,
};
use crate::settings::ServerIdentityArgs;

const EXAMPLES: &str = "Examples:
  copepod restore /backups/ --check
  copepod restore /backups/ --name s1 --advertise 192.0.2.11:6443
  copepod restore /backups/ --volumes all
  copepod restore /backups/ --lost-node n2
  copepod restore /backups/ --volumes metadata.name=data -n shop --to-claim data-copy";

#[derive(Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("data").args(["volumes", "lost_node"]))]
pub struct Restore {
    /// Read all data that a restore would, and print what would happen and what the backup lacks, without changing anything
    #[arg(long)]
    check: bool,
    /// Restore data into the running cluster, instead of the state: all for the volumes and pushed images that it lacks, or a label selector of PVCs
    #[arg(long, value_name = "SELECTOR")]
    volumes: Option<String>,
    /// Delete this node, which is gone for good, and restore its volumes and images on other nodes, or promote newer standbys; may be repeated
    #[arg(long, value_name = "NODE", conflicts_with_all = ["in_use", "to_namespace", "to_claim", "to_directory"])]
    lost_node: Vec<String>,
    /// Do not ask before giving up nodes: those of --lost-node, or with --volumes all those that have not connected since the state was restored
    #[arg(long, requires = "data")]
    yes: bool,
    /// Replace the files of a volume that is not empty; a local volume keeps the old ones for a day
    #[arg(long, requires = "data")]
    overwrite: bool,
    /// Verify the backup, then permanently delete the volume's old files before writing the new ones; for a disk without room for both
    #[arg(long, requires = "overwrite", conflicts_with_all = ["lost_node", "to_directory"])]
    discard_old_files: bool,
    /// Restore while a pod has the volume mounted; NFS and CSI volumes require this
    #[arg(long, requires = "volumes")]
    in_use: bool,
    /// The node for new local volumes [default: the node that the data came from; with --lost-node, the scheduler's choice]
    #[arg(long, requires = "data")]
    node: Option<String>,
    /// Restore into this namespace, which is created if it is missing
    #[arg(long, requires = "volumes", value_name = "NAMESPACE")]
    to_namespace: Option<String>,
    /// Restore into a PVC of this name; the selector must match exactly one
    #[arg(long, requires = "volumes", value_name = "NAME")]
    to_claim: Option<String>,
    /// Write the files to DIRECTORY/NAMESPACE/CLAIM on this machine; needs no cluster
    #[arg(long, requires = "volumes", value_name = "DIRECTORY", conflicts_with_all = ["check", "in_use", "node", "to_namespace", "to_claim"])]
    to_directory: Option<PathBuf>,
    #[command(flatten)]
    pub itself: ServerIdentityArgs,
    #[command(flatten)]
    backup: BackupChoice,
}

pub async fn run(restore: Restore, global: &Global) -> CliResult {
    if !restore.lost_node.is_empty() && global.namespace.is_some() {
        return Err(CliError::new("--lost-node restores the volumes of all namespaces").hint("omit --namespace"));
    }
    let wanted = if restore.lost_node.is_empty() { restore.volumes.as_deref() } else { Some("all") };
    if wanted == Some("none") {
        return Err(CliError::new("--volumes none restores nothing").hint("omit --volumes to restore the state"));
    }
    let Some(selector) = selector(wanted, global)? else {
        return blocking(move |runtime| match restore.check {
            true => rehearsal::rehearse(&restore.backup, &restore.itself.data_dir, runtime),
            false => state::restore(&restore.backup, &restore.itself, runtime),
        })
        .await;
    };
    let Restore {
        check,
        lost_node,
        yes,
        overwrite,
        discard_old_files,
        in_use,
        node,
        to_namespace,
        to_claim,
        to_directory,
        backup,
        ..
    } = restore;
    let options = RestoreOptions { overwrite, in_use, check, discards: discard_old_files, ..RestoreOptions::default() };
    if let Some(directory) = to_directory {
        return blocking(move |runtime| extract_all(&backup, &selector, &directory, &options, runtime)).await;
    }
    let client = connect(global).await?;
    blocking(move |runtime| {
        let cluster = RemoteCluster::new(&client, runtime);
        let volumes = VolumeRestore {
            cluster,
            options,
            node,
            namespace: to_namespace,
            name: to_claim,
            sizes: OnceCell::new(),
            checked: RefCell::default(),
        };
        DataRestore { volumes, choice: backup, selector, lost_nodes: lost_node, is_confirmed: yes }.run()
    })
    .await
}

fn extract_all(
    choice: &BackupChoice,
    selector: &ClaimSelector,
    directory: &Path,
    options: &RestoreOptions,
    runtime: Handle,
) -> CliResult {
    let mut backup = choice.open(RestoreScope::Claims(selector, None), runtime)?;
    backup.print_elsewhere();
    backup.check_has_claims(selector)?;
    let is_chosen = |volume: &SavedVolume| volume.is_selected_by(selector);
    each_volume(&mut backup, &is_chosen, &mut |reader, volume| extract(reader, volume, directory, options))
}

fn extract(
    backup: &mut dyn BackupReader,
    volume: &SavedVolume,
    directory: &Path,
    options: &RestoreOptions,
) -> io::Result<VolumeOutcome> {
    if [&volume.namespace, &volume.name]
        .iter()
        .any(|name| name.is_empty() || name.starts_with('.') || name.contains('/'))
    {
        return Err(copepod_archive::malformed("invalid PVC name"));
    }
    // Closed to other users: the files keep their owners and modes, set-user-id included.
    let root = directory.join(&volume.namespace).join(&volume.name);
    copepod_archive::check_overwrite(&root, options)?;
    local_room::check(&root, volume.totals.estimated_space())?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&root)?;
    Ok(VolumeOutcome::Read(copepod_backup::extract_volume(backup, &root)?, format!("written to {}", root.display())))
}
