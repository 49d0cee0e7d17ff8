//! `copepod cordon` and `copepod uncordon`.

use clap::Args;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::{connection::Client, error::CliResult};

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
    let nodes = client.api::<Node>(None);
    let before = nodes.get(node).await??;
    let was = before["spec"]["unschedulable"].as_bool().unwrap_or(false);
    let word = if cordoned { "cordoned" } else { "uncordoned" };
    if was == cordoned {
        println!("node/{node} already {word}");
        return Ok(());
    }
    let patch = json!({"spec": {"unschedulable": if cordoned { json!(true) } else { json!(null) }}});
    nodes.merge(node, &patch).await??;
    println!("node/{node} {word}");
    Ok(())
}
