//! Creates the tokens with which nodes and servers join a cluster.

use std::time::Duration;

use copepod_identity::{JoinTokenTerms, JoinTokens, JoiningRole, MintedJoinToken};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use serde_json::json;

use super::Client;
use crate::error::{CliResult, ErrorContext, if_found};

/// A token for one machine that this command is about to start.
pub async fn for_now(client: &Client, role: JoiningRole) -> CliResult<String> {
    create(client, role, &JoinTokenTerms { node: None, is_single_use: true }, Duration::from_secs(600)).await
}

/// Creates the token's Secret. The cluster keeps only a hash of the secret part, so the token can be shown only now.
pub async fn create(
    client: &Client,
    role: JoiningRole,
    terms: &JoinTokenTerms,
    good_for: Duration,
) -> CliResult<String> {
    let authority = current_authority(client).await;
    let mut minted = JoinTokens::mint_with_terms(role, terms, &authority, good_for, copepod_api::Timestamp::now())
        .context("failed to read the token")?;
    if role == JoiningRole::Server {
        let seal = seal(client, &minted).await?;
        minted.data.extend(seal.map(|seal| (JoinTokens::SEAL.to_owned(), seal)));
    }
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": JoinTokens::SECRET_TYPE,
        "metadata": {"name": minted.secret_name, "namespace": JoinTokens::NAMESPACE},
        "stringData": minted.data,
    });
    client.api::<Secret>(JoinTokens::NAMESPACE).create(&secret, false).await??;
    Ok(minted.text)
}

/// A kubeconfig from the time of a rotation has two CAs, and a token must not pin the one that was retired since.
async fn current_authority(client: &Client) -> String {
    let own = client.authority_pem();
    if copepod_identity::fingerprints(own).len() > 1
        && let Ok(Ok(published)) = client.api::<ConfigMap>(JoinTokens::NAMESPACE).get("kube-root-ca.crt").await
        && let Some(current) = published["data"]["ca.crt"].as_str().filter(|current| own.contains(*current))
    {
        return current.to_owned();
    }
    own.to_owned()
}

/// Has a server seal the token, which it does for administrators only. `None` from servers whose version needs no seal.
async fn seal(client: &Client, minted: &MintedJoinToken) -> CliResult<Option<String>> {
    let unsealed = json!({"name": minted.secret_name, "data": minted.data});
    let answer = if_found(client.post("/copepod/v1/tokens/seal", &unsealed).await?)?;
    Ok(answer.and_then(|answer| answer["seal"].as_str().map(str::to_owned)))
}
