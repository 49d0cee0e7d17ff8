//! `copepod volume`: takes local volumes to another node, and deals with their copies.

mod cancel;
mod copies;
mod promote;
mod restore;

use clap::{Args, Subcommand};
use copepod_api::{
    volume_moves::MoveRequest,
    volume_operations::{OperationSource, StoredOperation},
};
use k8s_openapi::api::core::v1::Pod;

use super::drain::AcceptedLosses;
use crate::{
    connection::Client,
    error::CliResult,
    volumes::{volume_moves, volume_operations},
};

#[derive(Subcommand)]
pub enum VolumeCommand {
    /// List all copies of local volumes, including unused ones
    #[command(after_help = "Examples:
  copepod volume list
  copepod volume list -n shop --no-sizes")]
    List(copies::VolumeListArgs),
    /// Attach a volume copy to a PVC, or recover a deleted PVC
    ///
    /// The PVC's pods are deleted and recreated on the node that stores the copy. The PVC's previous files are kept as
    /// another copy.
    #[command(after_help = "Examples:
  copepod volume adopt 3f9c01ab7e
  copepod volume adopt 3f9c01ab7e 0b95dab892
  copepod volume adopt 3f9c01ab7e --claim data-recovered -n shop")]
    Adopt(copies::VolumeAdoptArgs),
    /// Permanently delete unused volume copies
    #[command(after_help = "Examples:
  copepod volume delete 3f9c01ab7e")]
    Delete(copies::VolumeDeleteArgs),
    /// Move local volumes and their pods to another node
    ///
    /// Files are copied while the pods are running. The pods are then evicted, respecting PodDisruptionBudgets, and the
    /// remaining changes are copied. Other local volumes of these pods also move. If the pods cannot start on the
    /// target node, the volumes move back.
    ///
    /// The command waits until the pods are ready. Press Ctrl-C to cancel the move. If the terminal closes, the move
    /// continues, and you can run the same command again to watch it.
    #[command(after_help = "Examples:
  copepod volume move data-db-0 --to n2
  copepod volume move data-db-0 -n shop --dry-run")]
    Move(VolumeMoveArgs),
    /// Fail over volumes to their standby copies
    ///
    /// Use this command to restart pods elsewhere when their node is down. Writes that have not reached the standby are
    /// lost. The command shows the time after which writes are lost, and needs your consent.
    ///
    /// A scheduled backup is used if it is newer than the standby, or if there is no standby. The old node keeps its
    /// copy until you delete the copy. Do not promote a single member of a replicated database.
    #[command(after_help = "Examples:
  copepod volume promote data-db-0 -n shop
  copepod volume promote --node n2 --dry-run")]
    Promote(promote::VolumePromoteArgs),
    /// Restore PVCs or individual files from a scheduled backup
    ///
    /// The cluster reads the schedule's repository, so you do not need its password. To download files without
    /// changing the volume, use --to-directory or --tar.
    #[command(after_help = "Examples:
  copepod volume restore data-db-0 --at 02:45 --overwrite --in-use
  copepod volume restore data-db-0 --at 3d --to-claim data-restored
  copepod volume restore uploads --path photos/cat.jpg --to-directory .")]
    Restore(Box<restore::VolumeRestoreArgs>),
    /// Cancel the move, promotion, adoption or restore of a volume
    ///
    /// The volume stays on its node with its current files. An operation cannot be cancelled once it starts switching
    /// to the new copy. To list operations, run `copepod get volumeoperations`.
    #[command(after_help = "Examples:
  copepod volume cancel data-db-0 -n shop")]
    Cancel(cancel::VolumeCancelArgs),
}

#[derive(Args)]
pub struct VolumeMoveArgs {
    /// PVCs to move to the same node
    #[arg(required = true, value_name = "CLAIM")]
    claims: Vec<String>,
    /// Target node [default: a node with enough free space, chosen by the scheduler]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Print the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    losses: AcceptedLosses,
}

/// `namespace` is the one that the user has named, and `scope` the one that applies.
pub async fn run(command: VolumeCommand, client: &Client, namespace: Option<&str>, scope: &str) -> CliResult {
    let role = match command {
        VolumeCommand::Cancel(_) => None,
        VolumeCommand::Restore(_) => Some("admin"),
        _ => Some("cluster-admin"),
    };
    let outcome = match command {
        VolumeCommand::List(args) => copies::list(args, client, namespace).await,
        VolumeCommand::Adopt(args) => copies::adopt(args, client, namespace, scope).await,
        VolumeCommand::Delete(args) => copies::delete(args, client).await,
        VolumeCommand::Cancel(args) => cancel::run(args, client, scope).await,
        VolumeCommand::Move(args) => move_volumes(args, client, scope).await,
        VolumeCommand::Restore(args) => restore::run(*args, client, scope).await,
        VolumeCommand::Promote(args) => promote::run(args, client, namespace, scope).await,
    };

    match (outcome, role) {
        (Err(mut error), Some(role)) if error.is_forbidden() => {
            error.message = format!("this command requires the role {role}: {}", error.message);
            Err(error.hint("ask an administrator; `copepod get pvc` shows the volumes of your namespace"))
        }
        (outcome, _) => outcome,
    }
}

fn claim_name(word: &str) -> String {
    match word.split_once('/') {
        Some(("pvc" | "persistentvolumeclaim", name)) => name.to_owned(),
        _ => word.to_owned(),
    }
}

async fn move_volumes(args: VolumeMoveArgs, client: &Client, namespace: &str) -> CliResult {
    let claims = args.claims.iter().map(|claim| claim_name(claim)).collect();
    let to = args.to.map(|node| node.trim_start_matches("node/").to_owned());
    let request = MoveRequest { namespace: namespace.to_owned(), claims, to, ..MoveRequest::default() };
    if !args.dry_run
        && let Some(running) = running_move(client, &request).await?
    {
        let claims: Vec<String> = running.spec.claims.iter().map(|claim| format!("{namespace}/{claim}")).collect();
        let label = format!("PVC {}", claims.join(", "));
        eprintln!("{label}: following the move that is already in progress");
        return volume_operations::follow(client, namespace, &running.metadata.name, &label).await;
    }

    let moves = volume_moves::plan(client, &request).await?;
    volume_moves::check(&moves)?;
    for planned in &moves {
        let mut pods = Vec::new();
        for pod in planned.pods.iter().filter(|_| planned.from != planned.to) {
            pods.extend(client.api::<Pod>(namespace).get(pod).await?.ok());
        }
        args.losses.check(&pods)?;
        if args.dry_run {
            println!("{}", volume_moves::describe(planned));
        } else {
            volume_moves::carry_out(client, planned).await?;
        }
    }
    Ok(())
}

/// Finds an unfinished move that does what the request asks for.
async fn running_move(client: &Client, request: &MoveRequest) -> CliResult<Option<StoredOperation>> {
    let operations = volume_operations::unfinished(client, &request.namespace).await?;
    Ok(operations.into_iter().find(|operation| {
        operation.spec.source == OperationSource::Live
            && !operation.spec.cancel
            && (request.to.is_none() || request.to == operation.spec.node)
            && request.claims.iter().all(|claim| volume_operations::involves(operation, claim))
    }))
}
