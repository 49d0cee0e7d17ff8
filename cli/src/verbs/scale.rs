//! `copepod scale`.

use clap::Args;
use serde_json::json;

use super::{
    plan::volumes::DeletedVolumes,
    resources::paths::{self, label},
};
use crate::{
    client::{Client, refused},
    error::CliResult,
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
    let (kind, name) = paths::one(client, &scale.what).await?;
    let path = format!("{}/scale", paths::path(kind, namespace, &name));
    let before = client.get(&path).await?.map_err(|status| refused(&status))?;
    let patch = json!({"spec": {"replicas": scale.replicas}});
    let had = before["spec"]["replicas"].as_u64().unwrap_or(0);
    if u64::from(scale.replicas) < had {
        let mut object = paths::place(kind, namespace, &name);
        (object["version"], object["mergePatch"]) = (json!(kind.version), patch.clone());
        DeletedVolumes::of_objects(client, &[object]).await.warn();
    }
    client.merge(&path, &patch).await?.map_err(|status| refused(&status))?;
    println!("{} scaled from {had} to {}", label(kind, &name), scale.replicas);
    Ok(())
}
