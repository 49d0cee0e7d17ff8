//! Keeps the tokens of a sign-in, and renews them as a kubeconfig's credential plugin.

use std::{
    fs::{self, File},
    path::Path,
};

use copepod_api::{Timestamp, time::rfc3339};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::exchange::{IssuedTokens, ProviderRelay, digest};
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    os::{
        file_lock::{LOCK_TIMEOUT, lock_exclusively},
        paths::kube_directory,
        write_private,
    },
};

const EXEC_VERSION: &str = "client.authentication.k8s.io/v1";

/// A token is renewed this many seconds before it expires.
const RENEWAL_MARGIN: i64 = 10;

#[derive(Serialize, Deserialize)]
pub struct OidcSession {
    pub issuer: String,
    #[serde(flatten)]
    pub tokens: IssuedTokens,
}

fn sign_in_again(error: CliError) -> CliError {
    error.hint("sign in again with `copepod login` and the cluster's OIDC invitation")
}

impl OidcSession {
    /// Returns the user's entry for the kubeconfig.
    pub fn save(&self, name: &str) -> CliResult<Value> {
        let directory = kube_directory()?.join("cache/copepod");
        copepod_base::create_directories(&directory, 0o700).context(directory.display())?;
        let file = directory.join(digest(name));
        write_private(&file, json!(self).to_string().as_bytes())?;
        let command = std::env::current_exe().context("cannot find the path of this program")?;
        Ok(json!({"exec": {
            "apiVersion": EXEC_VERSION, "command": command.to_string_lossy(), "interactiveMode": "Never",
            "args": ["login", "--exec-credential", file.to_string_lossy()], "provideClusterInfo": true,
        }}))
    }

    /// In seconds since the epoch.
    fn renewal_time(&self) -> i64 {
        (self.tokens.claim("exp").as_f64().unwrap_or(0.0) as i64).saturating_sub(RENEWAL_MARGIN)
    }

    async fn renew(&mut self) -> CliResult {
        let refresh_token = self.tokens.refresh_token.clone().ok_or_else(|| {
            sign_in_again(CliError::new("the ID token has expired, and the provider issued no refresh token"))
        })?;
        let client = client_of_caller().map_err(sign_in_again)?;
        let relay = ProviderRelay { client: &client, issuer: &self.issuer };
        let form = json!({"grant_type": "refresh_token", "refresh_token": refresh_token});
        let mut next = IssuedTokens::of(&relay.post(form, &self.tokens.id_token).await??).map_err(sign_in_again)?;
        // OpenID Connect Core, section 12.2.
        if ["iss", "sub"].iter().any(|claim| next.claim(claim) != self.tokens.claim(claim)) {
            return Err(sign_in_again(CliError::new("the OIDC provider has renewed the ID token for another user")));
        }
        next.refresh_token.get_or_insert(refresh_token);
        self.tokens = next;
        Ok(())
    }
}

/// The server and the CA come from the caller's kubeconfig, where they are updated after a move or a CA rotation.
fn client_of_caller() -> CliResult<Client> {
    const VARIABLE: &str = "KUBERNETES_EXEC_INFO";
    let info: Value = serde_json::from_str(&std::env::var(VARIABLE).context(VARIABLE)?).context(VARIABLE)?;
    Client::for_plugin(&info["spec"]["cluster"])
}

/// Prints the session's ID token as an ExecCredential, after renewing it if necessary.
pub async fn print_credential(file: &Path) -> CliResult {
    // A provider accepts a refresh token once, so concurrent commands take turns.
    let lock = File::create(file.with_extension("lock")).context(file.display()).map_err(sign_in_again)?;
    lock_exclusively(&lock, file, LOCK_TIMEOUT)?;
    let session = fs::read(file).context(file.display()).map_err(sign_in_again)?;
    let mut session: OidcSession = serde_json::from_slice(&session).context(file.display()).map_err(sign_in_again)?;
    if session.renewal_time() <= Timestamp::now().as_second() {
        session.renew().await?;
        write_private(file, json!(session).to_string().as_bytes())?;
    }
    let expires = Timestamp::from_second(session.renewal_time()).ok().map(rfc3339);
    let status = json!({"token": session.tokens.id_token, "expirationTimestamp": expires});
    println!("{}", json!({"apiVersion": EXEC_VERSION, "kind": "ExecCredential", "status": status}));
    Ok(())
}
