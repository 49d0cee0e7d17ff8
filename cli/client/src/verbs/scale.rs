//! `copepod scale`.

mod consequences;

use clap::Args;
use copepod_api::Kind;

use self::consequences::Resize;
use crate::{
    cluster::targets::{self, label},
    connection::Client,
    consent::{Consent, ConsentMode},
    error::{CliError, CliResult},
    flags,
};

/// The exit status of an invalid command line, which the parser uses too.
const USAGE_STATUS: i32 = 2;

#[derive(Args)]
pub struct Scale {
    /// Service or workload to scale (NAME, TYPE/NAME or TYPE NAME), or one or more NAME=REPLICAS pairs
    #[arg(required = true)]
    what: Vec<String>,
    /// New number of replicas
    #[arg(long)]
    replicas: Option<u32>,
    /// Check the change without making it
    #[arg(long, value_name = "WHERE", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "none", default_missing_value = "server", value_parser = flags::is_dry_run())]
    dry_run: bool,
}

pub async fn run(scale: Scale, client: &Client, namespace: &str) -> CliResult {
    let client = &client.keeping_connections();
    if scale.dry_run {
        client.consent().set_mode(ConsentMode::DryRun);
    }

    let mut resizes = Vec::new();
    let changes = read_changes(&scale, client, namespace).await?;
    for ((kind, name), replicas) in &changes {
        let before = client.api_of(kind, namespace).get_scale(name).await??;
        let from = before["spec"]["replicas"].as_u64().unwrap_or(0);
        resizes.push(Resize { kind, namespace, name, from, to: (*replicas).into() });
    }

    // A mistake or a hazard in one operand must not leave the earlier ones scaled.
    if scale.dry_run || resizes.len() > 1 {
        let preview = client.with_consent(&Consent::of(Vec::new(), ConsentMode::Plan));
        for resize in &resizes {
            preview.api_of(resize.kind, namespace).scale(resize.name, resize.to, true).await??;
        }
        client.obtain_consent(preview.consent().unaccepted()).await?;
    }

    for resize in resizes {
        let forecast = resize.start_forecast(client).await;
        if !scale.dry_run {
            client.api_of(resize.kind, namespace).scale(resize.name, resize.to, false).await??;
        }

        let suffix = if scale.dry_run { " (dry run)" } else { "" };
        println!("{} scaled from {} to {}{suffix}", label(resize.kind, resize.name), resize.from, resize.to);
        for warning in resize.warnings(client, forecast).await {
            eprintln!("warning: {warning}");
        }
    }
    Ok(())
}

/// Returns each workload with its new number of replicas.
async fn read_changes(
    scale: &Scale,
    client: &Client,
    namespace: &str,
) -> CliResult<Vec<((&'static Kind, String), u32)>> {
    if let Some(replicas) = scale.replicas {
        return Ok(vec![(targets::one_workload(client, namespace, &scale.what).await?, replicas)]);
    }

    let mut changes = Vec::new();
    for word in &scale.what {
        let Some((what, Ok(replicas))) = word.split_once('=').map(|(what, count)| (what, count.parse::<u32>())) else {
            let error = CliError::new(format!("{word:?} has no valid number of replicas"))
                .hint("use `copepod scale NAME=3` or `copepod scale NAME --replicas 3`");
            eprintln!("{error}");
            std::process::exit(USAGE_STATUS)
        };
        changes.push((targets::one_workload(client, namespace, &[what.to_owned()]).await?, replicas));
    }
    Ok(changes)
}
