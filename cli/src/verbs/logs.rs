//! `copepod logs`.

use std::io::Write;

use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use kube_core::subresource::LogParams;

use crate::{client::Client, error::CliResult, flags::seconds, targets::pods};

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
    /// Print only lines newer than this, such as 10m
    #[arg(long, alias = "since-seconds", value_name = "TIME", value_parser = seconds)]
    since: Option<u32>,
    /// Prefix each line with its timestamp
    #[arg(long)]
    timestamps: bool,
}

pub async fn run(logs: Logs, client: &Client, namespace: &str) -> CliResult {
    let pod = pods::one(&logs.what, client, namespace).await?;
    let params = LogParams {
        container: logs.container,
        follow: logs.follow,
        previous: logs.previous,
        timestamps: logs.timestamps,
        tail_lines: logs.tail.map(|lines| lines.try_into().unwrap_or(i64::MAX)),
        since_seconds: logs.since.map(i64::from),
        ..LogParams::default()
    };
    let mut stream = client.api::<Pod>(namespace).logs(&pod, &params).await??;
    let mut out = std::io::stdout();
    while let Some(chunk) = stream.chunk().await {
        // It is no failure if a reader such as `head` has seen enough.
        if out.write_all(&chunk).and_then(|()| out.flush()).is_err() {
            return Ok(());
        }
    }
    Ok(())
}
