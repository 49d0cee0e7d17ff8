//! `copepod restore`: the state of a backup into the directory of a new server, and then its data to the nodes.

mod batch;
mod choice;
mod data;
mod deleted;
mod directory;
mod host_paths;
mod images;
mod lost_nodes;
mod outcomes;
mod overwrites;
mod sizes;
mod state;
mod survivors;
mod terminating;
mod upload;
mod verification;
mod volumes;
mod writers;

use std::{
    cell::{OnceCell, RefCell},
    path::PathBuf,
};

use clap::{ArgGroup, ArgMatches, Args};
use copepod_api::{
    backups::{ClaimSelector, REHEARSAL_ANNOTATION, RESTORES_NAMESPACE},
    hazards::HazardKind,
};
use copepod_archive::RestoreOptions;
use copepod_client::{
    connection::{Global, connect},
    consent::ConsentMode,
    error::{CliError, CliResult, ErrorContext},
    verbs::admin::backups::selector,
};
use copepod_control_plane::RestorePurpose;
use k8s_openapi::api::core::v1::Namespace;

pub use self::{choice::BackupChoice, verification::verify};
use self::{data::DataRestore, directory::DirectoryRestore, volumes::VolumeRestore};
use super::backup::{blocking, cluster::RemoteCluster};
use crate::{install::RecoveryInstall, settings::ServerIdentityArgs};

const EXAMPLES: &str = "Examples:
  copepod restore s3://backups/prod --password-file password --check
  copepod restore s3://backups/prod --password-file password --name s1 --advertise 192.0.2.11:6443
  copepod restore s3://backups/prod --password-file password --install
  copepod restore s3://backups/prod --password-file password --rehearsal
  copepod restore s3://backups/prod --password-file password --volumes all
  copepod restore s3://backups/prod --password-file password --lost-node n2
  copepod restore s3://backups/prod --password-file password -n shop --to-directory restored
  copepod restore s3://backups/prod --password-file password --volumes metadata.name=data -n shop --to-claim data-copy";

#[derive(Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("data").args(["volumes", "lost_node"]))]
#[command(group = ArgGroup::new("overwritable").args(["volumes", "lost_node", "to_directory"]).multiple(true))]
pub struct Restore {
    /// Read the backup and report what would be restored and what is missing, without changing anything
    #[arg(long)]
    check: bool,
    /// Restore the cluster state as an isolated test cluster, with CronJobs, alert delivery, backup schedules, ACME
    /// orders and pod egress disabled. With --volumes, fail unless the target is such a cluster
    #[arg(long, conflicts_with = "to_directory")]
    rehearsal: bool,
    /// After restoring the cluster state, install and start a server and an agent on this machine, like `copepod
    /// install both`
    #[arg(long, conflicts_with_all = ["check", "rehearsal", "data"])]
    install: bool,
    /// Restore volume data into the running cluster instead of restoring the cluster state. Specify `all` for all
    /// missing volumes, host paths and pushed images, or select volumes with a label selector
    #[arg(long, value_name = "SELECTOR")]
    volumes: Option<String>,
    /// Delete a permanently lost node and restore its volumes, host paths and images on other nodes. If a volume
    /// has a standby copy that is newer than the backup, the standby is promoted instead. Can be repeated
    #[arg(long, value_name = "NODE", conflicts_with_all = ["in_use", "to_namespace", "to_claim", "to_directory"])]
    lost_node: Vec<String>,
    /// Accept the hazards other-cluster and inconsistent-data, and loses-writes and strands-data of lost nodes. With
    /// `--volumes all` for the entire cluster, every node that has not connected since the cluster state was restored
    /// counts as lost
    #[arg(long)]
    yes: bool,
    /// Overwrite volumes that are not empty. The previous files of a local volume are kept for up to a day
    #[arg(long, requires = "overwritable")]
    overwrite: bool,
    /// Verify the backup, then permanently delete the volume's existing files before restoring it. Use this if the disk
    /// is too small for both copies
    #[arg(long, requires = "overwrite", conflicts_with_all = ["lost_node", "to_directory"])]
    discard_old_files: bool,
    /// Restore while pods use the volume, and restart them once the files have arrived. An NFS or CSI volume requires
    /// this flag and an idle pod that mounts it, which is not restarted
    #[arg(long, requires = "volumes")]
    in_use: bool,
    /// Node on which to create local volumes [default: the node with the workload's other volumes, otherwise the
    /// original node; with --lost-node, the node chosen by the scheduler]
    #[arg(long, requires = "data")]
    node: Option<String>,
    /// Restore into this namespace, creating it if necessary
    #[arg(long, requires = "volumes", value_name = "NAMESPACE")]
    to_namespace: Option<String>,
    /// Restore into a PVC with this name. The selector must match exactly one PVC
    #[arg(long, requires = "volumes", value_name = "NAME")]
    to_claim: Option<String>,
    /// Write the objects of the selected namespaces, including Secrets, to DIRECTORY/.objects/NAMESPACE.yaml, without
    /// connecting to a cluster. With --volumes, also extract the files to DIRECTORY/NAMESPACE/CLAIM
    #[arg(long, value_name = "DIRECTORY", conflicts_with_all = ["check", "install", "in_use", "node", "to_namespace", "to_claim"])]
    to_directory: Option<PathBuf>,
    #[command(flatten)]
    pub itself: ServerIdentityArgs,
    #[command(flatten)]
    backup: BackupChoice,
}

pub async fn run(mut restore: Restore, global: &Global, matches: &ArgMatches) -> CliResult {
    restore.backup.consent = global.consent.clone();
    if restore.check {
        global.consent.set_mode(ConsentMode::Plan);
    }
    if restore.yes {
        global.consent.imply(&[HazardKind::OtherCluster, HazardKind::InconsistentData]);
    }

    if !restore.lost_node.is_empty() && global.namespace.is_some() {
        return Err(CliError::new("--lost-node restores the volumes of all namespaces").hint("omit --namespace"));
    }
    if let Some(directory) = restore.to_directory.take() {
        return restore_to_directory(restore, directory, global.namespace.as_deref()).await;
    }
    let wanted = if restore.lost_node.is_empty() { restore.volumes.as_deref() } else { Some("all") };
    if wanted == Some("none") {
        return Err(CliError::new("--volumes none restores nothing").hint("omit --volumes to restore the state"));
    }
    let Some(selector) = selector(wanted, global.namespace.as_deref())? else {
        return restore_state(restore, matches).await;
    };
    let Restore {
        check,
        rehearsal,
        lost_node,
        yes,
        overwrite,
        discard_old_files,
        in_use,
        node,
        to_namespace,
        to_claim,
        backup,
        ..
    } = restore;
    let options = RestoreOptions { overwrite, in_use, check, discards: discard_old_files, ..RestoreOptions::default() };

    let client = connect(global).await?;
    let namespace = client.api::<Namespace>(None).get(RESTORES_NAMESPACE).await?.map_err(|refusal| {
        CliError::from(refusal)
            .hint("this command needs the role cluster-admin; a namespace's admin can use `copepod volume restore`")
    })?;
    let is_rehearsal = namespace["metadata"]["annotations"][REHEARSAL_ANNOTATION].is_string();
    if rehearsal && !is_rehearsal {
        return Err(CliError::new(format!(
            "cluster {} is not a rehearsal; nothing was changed",
            client.cluster().await
        ))
        .hint("restore the state with --rehearsal first, and use the kubeconfig of that server"));
    }

    // The nodes that a rehearsal is missing are production's, and nobody should be asked to switch those off.
    let accepts_lost_nodes = yes || is_rehearsal && lost_node.is_empty();
    if accepts_lost_nodes {
        global.consent.imply(&[HazardKind::LosesWrites, HazardKind::StrandsData]);
    }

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
        DataRestore { volumes, choice: backup, selector, lost_nodes: lost_node, accepts_lost_nodes, is_rehearsal }.run()
    })
    .await
}

async fn restore_to_directory(restore: Restore, directory: PathBuf, namespace: Option<&str>) -> CliResult {
    let Restore { volumes, overwrite, backup, .. } = restore;
    let volumes = selector(volumes.as_deref(), namespace)?;
    let has_volumes = volumes.is_some();
    let selector = match volumes {
        Some(selector) => selector,
        None => ClaimSelector::parse("all", namespace).context("--namespace")?,
    };

    let restore = DirectoryRestore { choice: backup, directory, selector, has_volumes, overwrite };
    blocking(move |runtime| restore.run(runtime)).await
}

async fn restore_state(restore: Restore, matches: &ArgMatches) -> CliResult {
    let Restore { check, rehearsal, install, itself, backup, .. } = restore;
    let purpose = if rehearsal { RestorePurpose::Rehearsal } else { RestorePurpose::Recovery };
    if check {
        return blocking(move |runtime| verification::check_restore(&backup, &itself.data_dir, purpose, runtime)).await;
    }

    let services = if install { Some(RecoveryInstall::prepare(&itself, matches)?) } else { None };
    blocking(move |runtime| state::restore(&backup, &itself, purpose, install, runtime)).await?;
    match services {
        Some(services) => services.start().await,
        None => Ok(()),
    }
}
