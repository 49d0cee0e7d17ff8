//! `copepod apply`: server-side apply of whole directories, as one transaction where the server has them.

mod wait;

use std::time::Duration;

use clap::Args;

use crate::{
    client::Client,
    error::CliResult,
    flags::duration,
    manifests::{self, sources::ManifestSources},
    transactions::{ApplyOptions, Transactions, one_by_one},
};

#[derive(Args)]
#[command(after_help = "Examples:\n  copepod apply -f app/ --prune --wait\n  copepod apply -f compose.yaml")]
pub struct Apply {
    #[command(flatten)]
    sources: ManifestSources,
    #[command(flatten)]
    options: ApplyOptions,
    /// Validate on the server and print the result, without changing anything
    #[arg(long, value_name = "WHERE", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "none", default_missing_value = "server", value_parser = crate::flags::is_dry_run())]
    dry_run: bool,
    /// Wait until workloads are ready and Jobs are complete; fail early if they cannot be
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Maximum time to wait
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "10m", requires = "wait")]
    timeout: Duration,
}

pub async fn run(apply: Apply, client: &Client, namespace: Option<&str>) -> CliResult {
    let client = &client.keeping_connections();
    let manifests = manifests::read(&apply.sources, client, namespace).await?;
    let transactions = Transactions::of(client, &manifests, &apply.sources, &apply.options, namespace).await?;
    let is_done = match transactions {
        Some(transactions) if apply.dry_run => transactions.dry_run().await?,
        Some(transactions) => transactions.apply().await?,
        None => false,
    };
    if !is_done {
        apply.options.check_without_transactions()?;
        one_by_one::run(client, &manifests, apply.options.force, apply.dry_run).await?;
    }
    if apply.wait { wait::until_ready(client, &manifests, apply.timeout).await } else { Ok(()) }
}
