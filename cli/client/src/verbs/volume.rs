//! `copepod volume`: takes local volumes to another node, and deals with their copies.

mod copies;
mod promote;

use clap::{Args, Subcommand};
use copepod_api::volume_moves::MoveRequest;
use k8s_openapi::api::core::v1::Pod;

use super::drain::AcceptedLosses;
use crate::{client::Client, error::CliResult, volume_moves};

#[derive(Subcommand)]
pub enum VolumeCommand {
    /// List every copy of a local volume that the nodes have, in use or not
    #[command(after_help = "Examples:
  copepod volume list
  copepod volume list -n shop --no-sizes")]
    List(copies::VolumeListArgs),
    /// Give a copy to a PVC, or bring a deleted PVC back with its files
    ///
    /// The PVC's pods are deleted, and their replacements start on the copy's node. The files that the PVC had before are
    /// kept as another copy.
    #[command(after_help = "Examples:
  copepod volume adopt 3f9c01ab7e
  copepod volume adopt 3f9c01ab7e --claim data-of-yesterday -n shop")]
    Adopt(copies::VolumeAdoptArgs),
    /// Delete copies that nothing uses, for good
    #[command(after_help = "Examples:
  copepod volume delete 3f9c01ab7e")]
    Delete(copies::VolumeDeleteArgs),
    /// Move local volumes to another node, and their pods with them
    ///
    /// The files are copied while the pods run. Then the pods are evicted, within their PodDisruptionBudgets, and the
    /// rest is copied. Other local volumes of those pods move too. The move succeeds when the pods are ready on the
    /// target; if they cannot start there, the volumes move back. Interrupting the command cancels the move.
    #[command(after_help = "Examples:
  copepod volume move data-db-0 --to n2
  copepod volume move data-db-0 -n shop --dry-run")]
    Move(VolumeMoveArgs),
    /// Start pods on the standbys of their volumes, and give up the writes that those lack
    ///
    /// For a node that is down. It prints the time from which writes are lost, and asks. A backup of a schedule is used
    /// if it is newer than the standby, or if there is no standby. The former node keeps its copy until you delete it.
    /// Do not promote one member of a replicated database.
    #[command(after_help = "Examples:
  copepod volume promote data-db-0 -n shop
  copepod volume promote --node n2 --dry-run")]
    Promote(promote::VolumePromoteArgs),
}

#[derive(Args)]
pub struct VolumeMoveArgs {
    /// PVC names; all go to one node
    #[arg(required = true, value_name = "CLAIM")]
    claims: Vec<String>,
    /// The target node [default: the scheduler's choice among the nodes with room]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Print what would move where, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    losses: AcceptedLosses,
}

/// `namespace` is the one that the user has named, and `scope` the one that applies.
pub async fn run(command: VolumeCommand, client: &Client, namespace: Option<&str>, scope: &str) -> CliResult {
    match command {
        VolumeCommand::List(args) => copies::list(args, client, namespace).await,
        VolumeCommand::Adopt(args) => copies::adopt(args, client, namespace, scope).await,
        VolumeCommand::Delete(args) => copies::delete(args, client).await,
        VolumeCommand::Move(args) => move_volumes(args, client, scope).await,
        VolumeCommand::Promote(args) => promote::run(args, client, namespace, scope).await,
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
