//! The device authorization grant (RFC 8628).

use std::time::{Duration, Instant};

use copepod_api::sign_in::{DEVICE_CODE_GRANT, SignInProvider};
use serde_json::{Value, json};

use super::exchange::{IssuedTokens, ProviderRelay, code_verifier, digest, refusal};
use crate::{
    error::{CliError, CliResult},
    output::{plain, printable, text},
};

/// The default pause between polls, and what `slow_down` adds to it.
const INTERVAL: Duration = Duration::from_secs(5);

/// Failures double the pause up to this.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// For a provider that does not say when its code expires.
const LIFETIME: Duration = Duration::from_secs(600);

pub struct DeviceGrant {
    response: Value,
    verifier: Option<String>,
}

impl DeviceGrant {
    pub async fn request(relay: &ProviderRelay<'_>, provider: &SignInProvider) -> CliResult<DeviceGrant> {
        let verifier = provider.device_has_pkce.then(code_verifier);
        let form = match &verifier {
            Some(verifier) => {
                json!({"scope": provider.scope, "code_challenge": digest(verifier), "code_challenge_method": "S256"})
            }
            None => json!({"scope": provider.scope}),
        };
        let response = relay.post(form, "").await??;
        if response["device_code"].is_string() {
            Ok(DeviceGrant { response, verifier })
        } else {
            Err(refusal(&response))
        }
    }

    /// Some providers write numbers as strings.
    fn seconds(&self, field: &str) -> Option<Duration> {
        let value = &self.response[field];
        let seconds = value.as_u64().or_else(|| value.as_str()?.parse().ok()).filter(|seconds| *seconds > 0)?;
        Some(Duration::from_secs(seconds.min(u32::MAX.into())))
    }

    pub async fn await_confirmation(&self, relay: &ProviderRelay<'_>) -> CliResult<IssuedTokens> {
        // The last name is Google's.
        let links = ["verification_uri_complete", "verification_uri", "verification_url"].map(|it| &self.response[it]);
        let link = links.into_iter().find(|link| !text(link).is_empty()).ok_or_else(|| refusal(&self.response))?;
        println!("open {} and confirm the code {}", printable(link), printable(&self.response["user_code"]));

        let mut form = vec![("grant_type", DEVICE_CODE_GRANT), ("device_code", text(&self.response["device_code"]))];
        form.extend(self.verifier.as_deref().map(|verifier| ("code_verifier", verifier)));
        let end = Instant::now() + self.seconds("expires_in").unwrap_or(LIFETIME);
        let mut interval = self.seconds("interval").unwrap_or(INTERVAL);
        while Instant::now() + interval < end {
            tokio::time::sleep(interval).await;
            let failure = match relay.post(form.iter().copied().collect(), "").await {
                Ok(Ok(response)) => {
                    match text(&response["error"]) {
                        "authorization_pending" => (),
                        "slow_down" => interval += INTERVAL,
                        _ => return IssuedTokens::of(&response),
                    }
                    continue;
                }
                Ok(Err(status)) if status.code() < 500 && status.code() != 429 => return Err(status.into()),
                Ok(Err(status)) => CliError::from(status),
                Err(error) => error,
            };
            interval = interval.max(BACKOFF_MAX.min(2 * interval));
            eprintln!("warning: {}; trying again in {} s", plain(&failure.message), interval.as_secs());
        }
        Err(CliError::new("the code has expired").hint("run the command again for a new one"))
    }
}
