//! Signs in at an OIDC provider, in a browser or by the device flow. A server of the cluster relays the calls to the
//! provider.

#![allow(clippy::disallowed_methods, reason = "the provider and the server set the pace of a login")]

mod browser_flow;
mod device_flow;
mod exchange;
pub mod session;

use clap::{Args, ValueEnum};
use copepod_api::sign_in::SignInProvider;
use serde::Deserialize;
use serde_json::{Value, json};

use self::{
    device_flow::DeviceGrant,
    exchange::{IssuedTokens, ProviderRelay},
    session::OidcSession,
};
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    output::{plain, text},
};

#[derive(Args)]
pub struct OidcLoginArgs {
    /// URL of the OIDC issuer, if the cluster trusts more than one
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// OIDC sign-in flow [default: device if the provider allows it, otherwise browser]
    #[arg(long, value_enum)]
    flow: Option<SignInFlow>,
    /// Port of the redirect URI (http://localhost:PORT) in the OIDC browser flow
    #[arg(long, default_value_t = 8000)]
    port: u16,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum SignInFlow {
    Device,
    Browser,
}

/// Returns the user's name in the cluster, the entry for the kubeconfig, and the ID token.
pub async fn sign_in(client: &Client, issuers: &Value, args: &OidcLoginArgs) -> CliResult<(String, Value, String)> {
    let providers = Vec::<SignInProvider>::deserialize(issuers).context("the server's list of OIDC issuers")?;
    let provider = choose(&providers, args.issuer.as_deref())?;
    if let Some(error) = &provider.error {
        return Err(CliError::new(format!("the server cannot use the OIDC issuer: {error}")));
    }
    let tokens = run_flow(&ProviderRelay { client, issuer: &provider.issuer }, provider, args).await?;
    let signed_in = Client::with_token(client.address(), client.authority_pem(), Some(&tokens.id_token))?;
    let review = signed_in.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await??;
    let name = text(&review["status"]["userInfo"]["username"]).to_owned();
    if tokens.refresh_token.is_none() {
        eprintln!("warning: the provider issued no refresh token, so this login ends when its ID token expires");
    }
    let session = OidcSession { issuer: provider.issuer.clone(), tokens };
    let user = session.save(&format!("{name}@{}", client.address()))?;
    Ok((name, user, session.tokens.id_token))
}

fn choose<'a>(providers: &'a [SignInProvider], url: Option<&str>) -> CliResult<&'a SignInProvider> {
    let is_chosen = |it: &&SignInProvider| url.map_or(providers.len() == 1, |url| it.issuer == url);
    providers.iter().find(is_chosen).ok_or_else(|| match providers {
        [] => CliError::new("this server offers no sign-in with OIDC").hint("it needs --authentication-config"),
        _ => {
            let urls: Vec<&str> = providers.iter().map(|it| it.issuer.as_str()).collect();
            CliError::new("choose an issuer").hint(format!("pass --issuer with one of {}", urls.join(", ")))
        }
    })
}

async fn run_flow(
    relay: &ProviderRelay<'_>,
    provider: &SignInProvider,
    args: &OidcLoginArgs,
) -> CliResult<IssuedTokens> {
    let endpoint = provider.authorization_endpoint.as_deref().filter(|_| args.flow != Some(SignInFlow::Device));
    if provider.has_device_flow && args.flow != Some(SignInFlow::Browser) {
        // Discovery describes the provider, which may not allow the flow for this client.
        match DeviceGrant::request(relay, provider).await {
            Ok(grant) => return grant.await_confirmation(relay).await,
            Err(error) if endpoint.is_none() => return Err(error),
            Err(error) => eprintln!("warning: no device flow, so using the browser: {}", plain(&error.message)),
        }
    }
    let endpoint = endpoint.ok_or_else(|| {
        CliError::new(format!("this flow is not on offer for {}", provider.issuer)).hint("leave out --flow")
    })?;
    browser_flow::run(relay, provider, endpoint, args.port).await
}
