//! `copepod volume promote`: goes on with the standbys of volumes whose node is down.

use clap::{ArgGroup, Args};
use copepod_api::{
    hazards::HazardKind,
    standby::{PlannedPromotion, PromotionRequest},
};
use serde_json::json;

use super::claim_name;
use crate::{
    connection::Client,
    consent::ConsentMode,
    error::{CliError, CliResult, FailureCause},
    volumes::promotions,
};

#[derive(Args)]
#[command(group = ArgGroup::new("volumes").args(["claims", "node"]).required(true))]
pub struct VolumePromoteArgs {
    /// PVCs to promote. Other local volumes of their pods are also promoted
    #[arg(value_name = "CLAIM")]
    claims: Vec<String>,
    /// Promote all volumes on this node, in all namespaces
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Accept the loss of the latest writes (the hazard loses-writes)
    #[arg(long, short)]
    yes: bool,
    /// Print the plan and the expected data loss without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Output format for --dry-run
    #[arg(long, short, value_parser = ["json"], value_name = "FORMAT", requires = "dry_run")]
    output: Option<String>,
}

/// `namespace` is the one that the user has named, and `scope` the one that applies.
pub async fn run(args: VolumePromoteArgs, client: &Client, namespace: Option<&str>, scope: &str) -> CliResult {
    if args.node.is_some() && namespace.is_some() {
        return Err(
            CliError::new("--node promotes the volumes of all namespaces").hint("omit --namespace, or name PVCs")
        );
    }
    if args.dry_run {
        client.consent().set_mode(ConsentMode::DryRun);
    }
    if args.yes || args.dry_run {
        client.consent().imply(&[HazardKind::LosesWrites]);
    }

    let plans = plan(&args, client, scope).await?;
    match args.output {
        Some(_) => println!("{:#}", json!(plans)),
        None if plans.is_empty() => println!("no local volume is left on {}", args.node.as_deref().unwrap_or_default()),
        None => {
            client.cluster().await.print_plan_heading();
            plans.iter().for_each(|planned| promotions::print(planned, client.consent()));
        }
    }
    client.obtain_consent(plans.iter().flat_map(promotions::hazards).collect()).await?;

    let mut possible: Vec<&PlannedPromotion> = plans.iter().filter(|planned| planned.source.is_some()).collect();
    let mut n_left = plans.len() - possible.len();
    if args.dry_run && n_left > 0 {
        // The real command is refused for its hazards before it fails for the volumes that stay.
        client.consent().finish()?;
    }
    if !args.dry_run {
        // Standbys take no time, so their pods need not wait for restores.
        possible.sort_by_key(|planned| planned.source.as_ref().is_some_and(|source| source.backup.is_some()));
        for planned in possible {
            if let Err(error) = promotions::carry_out(client, planned).await {
                if plans.len() == 1 || error.cause == Some(FailureCause::Interrupted) {
                    return Err(error);
                }
                eprintln!("{}", error.message);
                n_left += 1;
            }
        }
    }
    match n_left {
        0 => Ok(()),
        _ if n_left == plans.len() => Err(CliError::new("no volume can be promoted")),
        _ => Err(CliError::new(format!("{n_left} of {} groups of volumes stay on their node", plans.len()))),
    }
}

async fn plan(args: &VolumePromoteArgs, client: &Client, namespace: &str) -> CliResult<Vec<PlannedPromotion>> {
    if let Some(node) = &args.node {
        let node = Some(node.trim_start_matches("node/").to_owned());
        return promotions::plan(client, &PromotionRequest { node, ..PromotionRequest::default() }).await;
    }
    // Claims that share no pod may have their standbys on different nodes.
    let mut plans: Vec<PlannedPromotion> = Vec::new();
    for claim in args.claims.iter().map(|claim| claim_name(claim)) {
        if plans.iter().all(|planned| !planned.claims.contains(&claim)) {
            let request = PromotionRequest {
                namespace: namespace.to_owned(),
                claims: vec![claim],
                ..PromotionRequest::default()
            };
            plans.extend(promotions::plan(client, &request).await?);
        }
    }
    Ok(plans)
}
