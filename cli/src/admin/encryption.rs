//! `copepod encryption`: the data keys with which servers encrypt their files.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use clap::Subcommand;
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::{CliError, CliResult, ErrorContext},
    output::{self, list, printable},
};

const PATH: &str = "/copepod/v1/encryption";

/// Enough to write a snapshot of many gigabytes.
const REWRITE_MAX: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Subcommand)]
pub enum EncryptionCommand {
    /// Show each server's data key and what protects it
    #[command(after_help = "Examples:\n  copepod encryption status")]
    Status,
    /// Give each server a new data key, and wait until its files are rewritten
    #[command(after_help = "Examples:\n  copepod encryption rotate")]
    Rotate,
}

pub async fn run(client: &Client, command: EncryptionCommand) -> CliResult {
    let by_server = |answer: Value| serde_json::from_value::<BTreeMap<String, Value>>(answer).context("the response");
    let is_rotation = matches!(command, EncryptionCommand::Rotate);
    let mut servers = by_server(match is_rotation {
        true => client.post(&format!("{PATH}/rotate"), &json!({})).await??,
        false => client.get(PATH).await??,
    })?;
    let deadline = Instant::now() + REWRITE_MAX;
    while is_rotation && servers.values().any(|server| server["isRewriting"] == true) {
        if Instant::now() > deadline {
            return Err(CliError::new("the servers are still rewriting their files, and go on with it")
                .hint("follow them with `copepod encryption status`, and see their logs"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut now = by_server(client.get(PATH).await??)?;
        // A server that missed the order has not rotated, even if it answers now.
        for (name, server) in servers.iter_mut().filter(|(_, server)| server["error"].is_null()) {
            *server = now.remove(name).unwrap_or_else(|| json!({"error": "it was removed"}));
        }
    }

    let mut rows = vec![["SERVER", "STATE", "DATA KEY", "ENCRYPTION KEY"].map(str::to_owned)];
    let mut failures = Vec::new();
    for (name, server) in &servers {
        let state = match server["error"].as_str() {
            Some(why) => {
                failures.push(format!("server {name}: {why}"));
                "unknown"
            }
            None if server["dataKey"].is_null() => "off until cluster level 2",
            None if server["isRewriting"] == true => "rewriting",
            None => "encrypted",
        };
        let [key, source] = ["dataKey", "source"].map(|field| server[field].as_str().unwrap_or("-").to_owned());
        rows.push([name.clone(), state.to_owned(), key, source]);
        for path in list(&server["plainCopies"]).iter().map(printable) {
            eprintln!("warning: {name}:{path} has Secrets as plain text; delete it once you no longer need it");
        }
    }
    print!("{}", output::table(&rows));
    if failures.is_empty() { Ok(()) } else { Err(CliError::new(failures.join("; "))) }
}
