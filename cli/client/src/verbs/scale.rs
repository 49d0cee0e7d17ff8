//! `copepod scale`.

mod consequences;

use clap::Args;
use serde_json::json;

use self::consequences::Resize;
use crate::{
    client::Client,
    error::CliResult,
    targets::{self, label},
    transactions::volumes::DeletedVolumes,
};

#[derive(Args)]
pub struct Scale {
    /// TYPE/NAME, or TYPE followed by a name
    #[arg(required = true)]
    what: Vec<String>,
    /// New number of replicas
    #[arg(long)]
    replicas: u32,
}

pub async fn run(scale: Scale, client: &Client, namespace: &str) -> CliResult {
    let (kind, name) = targets::one(client, &scale.what).await?;
    let api = client.api_of(kind, namespace);
    let before = api.get_scale(&name).await??;
    let had = before["spec"]["replicas"].as_u64().unwrap_or(0);

    let resize = Resize { kind, namespace, name: &name, from: had, to: scale.replicas.into() };
    if resize.to < resize.from {
        DeletedVolumes::of_objects(client, &[resize.to_txn_object()]).await.warn();
    }
    let warnings = resize.warnings(client).await;

    api.merge_scale(&name, &json!({"spec": {"replicas": scale.replicas}})).await??;
    println!("{} scaled from {had} to {}", label(kind, &name), scale.replicas);
    for warning in warnings {
        eprintln!("warning: {warning}");
    }

    Ok(())
}
