//! `copepod token`: join tokens for new machines.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use copepod_api::Gate;
use copepod_identity::{JoinTokenTerms, JoiningRole};

use crate::{
    connection::{Client, join_token},
    error::{CliError, CliResult, ErrorContext},
    flags::duration,
};

#[derive(Subcommand)]
pub enum TokenCommand {
    /// Create and print a join token for a node or server
    ///
    /// A token admits one machine, which can retry with it.
    #[command(after_help = "Examples:
  copepod token create
  copepod token create --role server
  copepod token create --node n4
  copepod token create --reusable --ttl 1h")]
    Create(Create),
}

#[derive(Args)]
pub struct Create {
    /// Role of the joining machine
    #[arg(long, value_enum, default_value_t = JoinRoleArg::Node)]
    role: JoinRoleArg,
    /// Time until the token expires, at most 8760h
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = ttl)]
    ttl: Duration,
    /// Number of hours until the token expires (alternative to --ttl)
    #[arg(long, conflicts_with = "ttl", value_parser = clap::value_parser!(u64).range(1..=8760))]
    hours: Option<u64>,
    /// Allow only the node with this name to join (node tokens only)
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Allow any number of machines to join with the token, until it expires
    #[arg(long)]
    reusable: bool,
    /// The default since 0.6.0, which scripts may still pass
    #[arg(long, hide = true, conflicts_with = "reusable")]
    once: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum JoinRoleArg {
    Node,
    Server,
}

fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = Some(duration(text)?).filter(|ttl| (1..=8760 * 3600).contains(&ttl.as_secs()));
    ttl.ok_or_else(|| "must be between 1s and 8760h".to_owned())
}

pub async fn run(client: &Client, token: TokenCommand) -> CliResult {
    let TokenCommand::Create(Create { role, ttl, hours, node, reusable, once: _ }) = token;
    if role == JoinRoleArg::Server && node.is_some() {
        return Err(CliError::new("--node applies only to node tokens").hint("remove it, or remove --role server"));
    }
    if let Some(node) = &node {
        copepod_api::validation::names::dns_subdomain(node).context(format!("--node {node:?}"))?;
    }
    let terms = JoinTokenTerms { node, is_single_use: !reusable };
    let (role, verb) = match role {
        JoinRoleArg::Node => (JoiningRole::Node, "agent --server"),
        JoinRoleArg::Server => (JoiningRole::Server, "server --join"),
    };
    let ttl = hours.map_or(ttl, |hours| Duration::from_secs(hours * 3600));
    let text = join_token::create(client, role, &terms, ttl).await?;
    if role == JoiningRole::Server
        && !reusable
        && let Ok(Some(limits)) = client.limits().await
        && limits.level < Gate::SingleUseServerTokens.level()
    {
        eprintln!("warning: until the cluster's upgrade is finalized, the token may admit more than one server");
    }

    let machines = if reusable { "each" } else { "one" };
    eprintln!("on {machines} new machine:  copepod {verb} {} --token <the token below>", client.address());
    println!("{text}");
    Ok(())
}
