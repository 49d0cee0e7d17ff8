//! `copepod token`: join tokens for new machines.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use copepod_identity::{JoinTokenTerms, JoinTokens, MintedJoinToken};
use serde_json::json;

use crate::{
    client::{Client, refused},
    error::{CliError, CliResult, ErrorContext},
};

#[derive(Subcommand)]
pub enum TokenCommand {
    /// Create and print a join token for a node or server
    #[command(after_help = "Examples:
  copepod token create
  copepod token create --role server
  copepod token create --node n4 --once --hours 1")]
    Create(Create),
}

#[derive(Args)]
pub struct Create {
    /// Role of the machine that joins
    #[arg(long, value_enum, default_value_t = JoinRoleArg::Node)]
    role: JoinRoleArg,
    /// Hours until the token expires
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u64).range(1..=8760))]
    hours: u64,
    /// Allow only the node with this name to join
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Allow only one machine to join with the token
    #[arg(long)]
    once: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum JoinRoleArg {
    Node,
    Server,
}

pub async fn run(client: &Client, token: TokenCommand) -> CliResult {
    let TokenCommand::Create(Create { role, hours, node, once }) = token;
    if role == JoinRoleArg::Server && (node.is_some() || once) {
        return Err(CliError::new("--node and --once apply only to node tokens")
            .hint("remove these flags, or remove --role server"));
    }
    if let Some(node) = &node {
        copepod_api::validation::names::dns_subdomain(node).context(format!("--node {node:?}"))?;
    }
    let terms = JoinTokenTerms { node, is_single_use: once };
    let text = create_on(client, role, &terms, Duration::from_secs(hours * 3600)).await?;
    let verb = match role {
        JoinRoleArg::Node => "agent --server",
        JoinRoleArg::Server => "server --join",
    };
    eprintln!("on the new machine:  copepod {verb} {} --token <the token below>", client.address());
    println!("{text}");
    Ok(())
}

/// Creates a token that any number of machines can use.
pub async fn create(client: &Client, role: JoinRoleArg, good_for: Duration) -> CliResult<String> {
    create_on(client, role, &JoinTokenTerms::default(), good_for).await
}

/// Creates the token's Secret. The cluster keeps only a hash of the secret part, so the token can be shown only now.
async fn create_on(
    client: &Client,
    role: JoinRoleArg,
    terms: &JoinTokenTerms,
    good_for: Duration,
) -> CliResult<String> {
    let role = match role {
        JoinRoleArg::Node => copepod_identity::JoiningRole::Node,
        JoinRoleArg::Server => copepod_identity::JoiningRole::Server,
    };
    let mut minted =
        JoinTokens::mint_with_terms(role, terms, client.authority_pem(), good_for, copepod_api::Timestamp::now())
            .context("failed to read the token")?;
    if role == copepod_identity::JoiningRole::Server {
        let seal = seal(client, &minted).await?;
        minted.data.extend(seal.map(|seal| (JoinTokens::SEAL.to_owned(), seal)));
    }
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": JoinTokens::SECRET_TYPE,
        "metadata": {"name": minted.secret_name, "namespace": JoinTokens::NAMESPACE},
        "stringData": minted.data,
    });
    let path = format!("/api/v1/namespaces/{}/secrets", JoinTokens::NAMESPACE);
    client.post(&path, &secret).await?.map_err(|status| refused(&status))?;
    Ok(minted.text)
}

/// Has a server seal the token, which it does for administrators only. `None` from servers whose version needs no seal.
async fn seal(client: &Client, minted: &MintedJoinToken) -> CliResult<Option<String>> {
    let unsealed = json!({"name": minted.secret_name, "data": minted.data});
    match client.post("/copepod/v1/tokens/seal", &unsealed).await? {
        Ok(answer) => Ok(answer["seal"].as_str().map(str::to_owned)),
        Err(status) if status.code() == 404 => Ok(None),
        Err(status) => Err(refused(&status)),
    }
}
