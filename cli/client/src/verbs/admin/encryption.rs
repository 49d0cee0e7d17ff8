//! `copepod encryption`: the data keys with which servers encrypt their files.

use std::{collections::BTreeMap, time::Duration};

use clap::Subcommand;
use copepod_api::encryption_status::EncryptionStatus;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    follow::Wait,
    output::{self, printable},
};

const PATH: &str = "/copepod/v1/encryption";

/// Enough to write a snapshot of many gigabytes.
const REWRITE_MAX: Duration = Duration::from_secs(300);

#[derive(Subcommand)]
pub enum EncryptionCommand {
    /// Show each server's data key and how it is protected
    #[command(after_help = "Examples:\n  copepod encryption status")]
    Status,
    /// Rotate each server's data key and wait for re-encryption
    #[command(after_help = "Examples:\n  copepod encryption rotate")]
    Rotate,
}

#[derive(Default, Deserialize)]
struct ServerAnswer {
    /// Why there is no status.
    error: Option<String>,
    #[serde(flatten)]
    status: EncryptionStatus,
}

pub async fn run(client: &Client, command: EncryptionCommand) -> CliResult {
    let by_server =
        |answer: Value| serde_json::from_value::<BTreeMap<String, ServerAnswer>>(answer).context("the response");
    let is_rotation = matches!(command, EncryptionCommand::Rotate);
    let mut servers = by_server(match is_rotation {
        true => client.post(&format!("{PATH}/rotate"), &json!({})).await??,
        false => client.get(PATH).await??,
    })?;
    let mut wait = Wait::new(client, "the rotation").timeout(REWRITE_MAX);
    while is_rotation && servers.values().any(|server| server.status.is_rewriting) {
        if wait.is_late() {
            return Err(CliError::new("the servers are still rewriting their files, and will continue")
                .hint("follow them with `copepod encryption status`, and see their logs"));
        }
        let mut now = wait.poll(async |server| by_server(server.get(PATH).await??)).await?;
        // A server that missed the order has not rotated, even if it answers now.
        for (name, server) in servers.iter_mut().filter(|(_, server)| server.error.is_none()) {
            let removed = || ServerAnswer { error: Some("it was removed".to_owned()), ..ServerAnswer::default() };
            *server = now.remove(name).unwrap_or_else(removed);
        }
    }
    show(servers, is_rotation)
}

/// Fails if a server did not answer, or has a problem with its key.
fn show(servers: BTreeMap<String, ServerAnswer>, is_rotation: bool) -> CliResult {
    let mut rows = vec![["SERVER", "STATE", "DATA KEY", "ENCRYPTION KEY", "KEY ID"].map(str::to_owned)];
    let mut failures = Vec::new();
    let mut cure = None;
    let mut has_unknown_state = false;
    for (name, ServerAnswer { error, status }) in servers {
        let state = match (error, status.problem) {
            (Some(why), _) => {
                failures.push(format!("server {name}: {why}"));
                has_unknown_state = true;
                "unknown"
            }
            (None, Some(problem)) => {
                failures.push(format!("server {name}: {}", problem.message));
                cure.get_or_insert(problem.cure);
                "key failing"
            }
            _ if status.data_key.is_none() => "off until cluster level 2",
            _ if status.is_rewriting => "rewriting",
            _ => "encrypted",
        };
        for path in status.plain_copies.iter().map(|path| printable(&json!(path))) {
            eprintln!("warning: {name}:{path} has Secrets as plain text; delete it once you no longer need it");
        }
        let cell = |text: Option<String>| text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned());
        rows.push([name, state.to_owned(), cell(status.data_key), cell(Some(status.source)), cell(status.key_id)]);
    }
    print!("{}", output::table(&rows));
    if has_unknown_state && is_rotation {
        cure.get_or_insert("`copepod encryption status` checks the key of each server, and suggests a fix".to_owned());
    }
    let failure = CliError::new(failures.join("; "));
    if failures.is_empty() { Ok(()) } else { Err(cure.into_iter().fold(failure, |error, cure| error.hint(cure))) }
}
