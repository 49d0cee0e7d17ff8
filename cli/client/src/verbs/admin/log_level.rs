//! `copepod log-level`: raises the log level of a running server or agent for a while.

use std::time::Duration;

use clap::Args;
use copepod_api::percent_encoding;
use copepod_base::log_level::{ALL_MODULES, LogLevel, LogLevelChange};
use http::Method;

use crate::{
    connection::Client,
    error::{CliError, CliResult},
    flags::duration,
};

#[derive(Args)]
#[command(after_help = "Examples:
  copepod log-level server/s1 debug
  copepod log-level node/n1 trace --module copepod_network --for 2m
  copepod log-level node/n1 default")]
pub struct LogLevelArgs {
    /// Server or node agent, as server/NAME or node/NAME
    #[arg(value_parser = daemon)]
    machine: Daemon,
    /// Log level: `debug`, `trace`, or `default` to reset the level
    level: LogLevel,
    /// Change the level of this module only. Use the module name shown in the log
    #[arg(long, default_value = ALL_MODULES)]
    module: String,
    /// Time until the level is reset to its default
    #[arg(long = "for", value_name = "TIME", default_value = "15m", value_parser = duration)]
    lasts: Duration,
}

#[derive(Clone)]
enum Daemon {
    Server(String),
    Agent(String),
}

fn daemon(text: &str) -> Result<Daemon, &'static str> {
    match text.split_once('/') {
        Some(("server" | "servers", name)) if !name.is_empty() => Ok(Daemon::Server(name.to_owned())),
        Some(("node" | "nodes", name)) if !name.is_empty() => Ok(Daemon::Agent(name.to_owned())),
        _ => Err("use server/NAME or node/NAME"),
    }
}

pub async fn run(client: &Client, args: LogLevelArgs) -> CliResult {
    let change = LogLevelChange::new(args.level, &args.module, args.lasts);
    let query = change.map_err(|error| CliError::new(error.to_string()))?.to_query();
    let (machine, client, path) = match &args.machine {
        Daemon::Server(name) => (format!("server/{name}"), client.member(name), "/copepod/v1".to_owned()),
        Daemon::Agent(name) => {
            let path = format!("/api/v1/nodes/{}/proxy/debug", percent_encoding::encode(name));
            (format!("node/{name}"), client.clone(), path)
        }
    };
    let path = format!("{path}/log-level?{query}");
    let answer = client.send(Method::POST, &path, "application/json", Default::default()).await?;
    answer?;
    match args.level {
        LogLevel::Default => println!("{machine} logs at its default level"),
        level => {
            println!("{machine} logs at level {} for {}s, or until it restarts", level.name(), args.lasts.as_secs())
        }
    }
    Ok(())
}
