//! `copepod scale`.

mod consequences;

use clap::Args;
use copepod_api::Kind;
use serde_json::json;

use self::consequences::Resize;
use crate::{
    cluster::targets::{self, label},
    connection::Client,
    error::{CliError, CliResult},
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
}

pub async fn run(scale: Scale, client: &Client, namespace: &str) -> CliResult {
    let client = &client.keeping_connections();
    if let Some(replicas) = scale.replicas {
        let (kind, name) = targets::one_workload(client, namespace, &scale.what).await?;
        return scale_one(client, namespace, kind, &name, replicas).await;
    }

    // A mistyped argument must not leave the earlier ones scaled.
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

    for ((kind, name), replicas) in changes {
        scale_one(client, namespace, kind, &name, replicas).await?;
    }
    Ok(())
}

async fn scale_one(client: &Client, namespace: &str, kind: &'static Kind, name: &str, replicas: u32) -> CliResult {
    let api = client.api_of(kind, namespace);
    let before = api.get_scale(name).await??;
    let had = before["spec"]["replicas"].as_u64().unwrap_or(0);

    let resize = Resize { kind, namespace, name, from: had, to: replicas.into() };
    let forecast = resize.start_forecast(client).await;

    api.merge_scale(name, &json!({"spec": {"replicas": replicas}})).await??;
    println!("{} scaled from {had} to {replicas}", label(kind, name));
    for warning in resize.warnings(client, forecast).await {
        eprintln!("warning: {warning}");
    }

    Ok(())
}
