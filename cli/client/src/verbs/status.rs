//! `copepod status`: shows whether everything is all right. The server decides that, and this command only prints it.

mod screen;

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use clap::Args;
use copepod_api::{Timestamp, json::set_field, percent_encoding::encode};
use copepod_problems::{StatusOverview, StatusVerdict};
use serde_json::json;

use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext, refused_by_endpoint},
    follow::Wait,
    output::say,
    width,
};
use screen::Screen;
pub(super) use screen::state;

/// How long to wait for missing checks. A new leader needs one or two evaluations, which are five seconds apart.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Args)]
#[command(after_help = "Examples:\n  copepod status\n  copepod status -n shop --all\n  copepod status -o json")]
pub struct OverviewArgs {
    /// Show all applications and problems in full instead of fitting the output to one screen
    #[arg(long)]
    all: bool,
    /// Include all namespaces that you can read. This is the default unless --namespace is set
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Output format
    #[arg(short, long, value_parser = ["json"], value_name = "FORMAT")]
    output: Option<String>,
}

pub async fn run(args: OverviewArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let client = &client.keeping_connections();
    let namespace = namespace.filter(|_| !args.all_namespaces);
    let (cluster, overview) = tokio::join!(client.cluster(), fetch_checked(client, namespace));
    let overview = overview?;

    if args.output.is_some() {
        let mut answer = json!(overview);
        set_field(&mut answer, ["cluster"], json!({"name": cluster.name, "address": cluster.address}));
        println!("{answer:#}");
    } else {
        let screen = Screen::of(width::terminal_size());
        say!("{}", screen::render(&cluster.to_string(), &overview, screen, args.all, Timestamp::now()).join("\n"));
    }

    exit_result(overview.verdict)
}

/// Returns the result that decides the exit status.
fn exit_result(verdict: StatusVerdict) -> CliResult {
    match verdict {
        StatusVerdict::Ok | StatusVerdict::Warning => Ok(()),
        StatusVerdict::Critical => Err(CliError::new("the status is critical")),
        StatusVerdict::Unknown => Err(CliError::new("the status is unknown, because not everything could be checked")),
    }
}

/// Asks for the overview until it has a verdict, or `CHECKS_TIMEOUT` has passed.
async fn fetch_checked(client: &Client, namespace: Option<&str>) -> CliResult<StatusOverview> {
    let mut wait = Wait::new(client, "the status").timeout(CHECKS_TIMEOUT);
    let mut overview = fetch(client, namespace).await?;
    if overview.verdict == StatusVerdict::Unknown && io::stderr().is_terminal() {
        eprintln!("waiting up to {} s for missing checks", CHECKS_TIMEOUT.as_secs());
    }

    while overview.verdict == StatusVerdict::Unknown && !wait.is_late() {
        overview = wait.poll_slowly(async |server| fetch(server, namespace).await).await?;
    }
    Ok(overview)
}

/// Asks for the overview of one namespace, or of all.
pub(super) async fn fetch(client: &Client, namespace: Option<&str>) -> CliResult<StatusOverview> {
    let answer = client.get(&format!("/copepod/v1/status?namespace={}", encode(namespace.unwrap_or_default()))).await?;
    let answer = answer.map_err(|status| refused_by_endpoint(&status))?;
    serde_json::from_value(answer).context("failed to read the status; upgrade this client")
}

/// Prints all problems in full, for `copepod why`.
pub(super) fn print_problems(overview: &StatusOverview) {
    say!("{}", screen::attention(overview, Screen::of(width::terminal_size())).join("\n"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_fails_if_the_status_is_critical_or_unknown() {
        for (verdict, succeeds) in [("ok", true), ("warning", true), ("unknown", false), ("critical", false)] {
            assert_eq!(exit_result(serde_json::from_value(json!(verdict)).unwrap()).is_ok(), succeeds, "{verdict}");
        }
    }
}
