//! What all flows share: forms for the provider, its answers, and PKCE (RFC 7636).

use std::time::Duration;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use copepod_identity::{Jwt, random_uuid};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{
    connection::{Client, LOGIN_PATH, ObjectResult},
    error::{CliError, CliResult},
    output::text,
};

/// A server that has no place for a form has not passed it on, so it is sent again, for about half a minute.
const BUSY_PAUSES: [u64; 5] = [1, 2, 4, 8, 16];

pub struct ProviderRelay<'a> {
    pub client: &'a Client,
    pub issuer: &'a str,
}

impl ProviderRelay<'_> {
    /// With a former ID token, the form does not compete with those of strangers.
    pub async fn post(&self, form: Value, former_token: &str) -> CliResult<ObjectResult> {
        let request = json!({"issuer": self.issuer, "form": form, "formerToken": former_token});
        for seconds in BUSY_PAUSES {
            match self.client.post(LOGIN_PATH, &request).await? {
                Err(status) if status.code() == 429 => tokio::time::sleep(Duration::from_secs(seconds)).await,
                answer => return Ok(answer),
            }
        }
        self.client.post(LOGIN_PATH, &request).await
    }
}

#[derive(Serialize, Deserialize)]
pub struct IssuedTokens {
    pub id_token: String,
    pub refresh_token: Option<String>,
}

impl IssuedTokens {
    /// Those in a response of the token endpoint.
    pub fn of(response: &Value) -> CliResult<IssuedTokens> {
        IssuedTokens::deserialize(response).map_err(|_| refusal(response))
    }

    /// A claim of the ID token, whose signature the servers check.
    pub fn claim(&self, name: &str) -> Value {
        Jwt::parse(&self.id_token).map(|token| token.claims[name].clone()).unwrap_or_default()
    }
}

/// The error for an OAuth error response, or for one that lacks what it should have.
pub fn refusal(response: &Value) -> CliError {
    let code = text(&response["error"]);
    let why = format!("{code} {}", text(&response["error_description"]));
    let why = if why.trim().is_empty() { "its response is incomplete" } else { why.trim() };
    let error = CliError::new(format!("the OIDC provider issued no ID token: {why}"));
    match code {
        "invalid_scope" => error.hint("ask an administrator to state `scopes` in the servers' login configuration"),
        "invalid_client" | "unauthorized_client" => {
            error.hint("ask an administrator to check `flow` and `clientSecret` in the servers' login configuration")
        }
        _ => error,
    }
}

pub fn code_verifier() -> String {
    random_uuid() + &random_uuid()
}

/// SHA-256 as PKCE's method S256 writes it.
pub fn digest(text: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(text))
}
