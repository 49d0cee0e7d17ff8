//! `copepod cordon` and `copepod uncordon`.

use clap::Args;
use serde_json::json;

use crate::{
    client::{Client, refused},
    error::CliResult,
};

#[derive(Args)]
pub struct CordonArgs {
    /// Node names
    #[arg(required = true)]
    nodes: Vec<String>,
}

pub async fn run(nodes: CordonArgs, client: &Client, cordoned: bool) -> CliResult {
    for node in &nodes.nodes {
        set(client, node, cordoned).await?;
    }
    Ok(())
}

pub async fn set(client: &Client, node: &str, cordoned: bool) -> CliResult {
    let path = format!("/api/v1/nodes/{node}");
    let before = client.get(&path).await?.map_err(|status| refused(&status))?;
    let was = before["spec"]["unschedulable"].as_bool().unwrap_or(false);
    let word = if cordoned { "cordoned" } else { "uncordoned" };
    if was == cordoned {
        println!("node/{node} already {word}");
        return Ok(());
    }
    let patch = json!({"spec": {"unschedulable": if cordoned { json!(true) } else { json!(null) }}});
    client.merge(&path, &patch).await?.map_err(|status| refused(&status))?;
    println!("node/{node} {word}");
    Ok(())
}
