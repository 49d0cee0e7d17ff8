//! `copepod logs`.

use std::io::Write;

use clap::Args;

use super::resources::{paths::encode, pods};
use crate::{
    client::{Client, refused},
    error::CliResult,
};

#[derive(Args)]
pub struct Logs {
    /// Pod name, or deployment/NAME to select one of its pods
    what: String,
    /// Container name, if the pod has several
    #[arg(long, short)]
    container: Option<String>,
    /// Stream new log lines
    #[arg(long, short)]
    follow: bool,
    /// Print the logs of the previous, terminated container
    #[arg(long, short)]
    previous: bool,
    /// Print only this many of the most recent lines
    #[arg(long)]
    tail: Option<u64>,
    /// Print only lines from the last this many seconds
    #[arg(long)]
    since_seconds: Option<u64>,
    /// Prefix each line with its timestamp
    #[arg(long)]
    timestamps: bool,
}

pub async fn run(logs: Logs, client: &Client, namespace: &str) -> CliResult {
    let pod = pods::one(&logs.what, client, namespace).await?;
    let mut path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/log?follow={}", logs.follow);
    if let Some(container) = &logs.container {
        path.push_str(&format!("&container={}", encode(container)));
    }
    if logs.previous {
        path.push_str("&previous=true");
    }
    if logs.timestamps {
        path.push_str("&timestamps=true");
    }
    path.push_str(&logs.tail.map_or(String::new(), |lines| format!("&tailLines={lines}")));
    path.push_str(&logs.since_seconds.map_or(String::new(), |seconds| format!("&sinceSeconds={seconds}")));
    let mut stream = client.stream(&path, "*/*").await?.map_err(|status| refused(&status))?;
    let mut out = std::io::stdout();
    while let Some(chunk) = stream.chunk().await {
        // It is no failure if a reader such as `head` has seen enough.
        if out.write_all(&chunk).and_then(|()| out.flush()).is_err() {
            return Ok(());
        }
    }
    Ok(())
}
