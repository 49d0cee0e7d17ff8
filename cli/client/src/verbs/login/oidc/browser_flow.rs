//! The authorization code flow with PKCE, and a redirect to this machine (RFC 8252).

use std::{net::Ipv4Addr, time::Duration};

use bytes::Bytes;
use copepod_api::{
    percent_encoding::{decode, encode},
    sign_in::SignInProvider,
};
use copepod_identity::random_uuid;
use copepod_transport::http1;
use http::{Response, StatusCode};
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc};

use super::exchange::{IssuedTokens, ProviderRelay, code_verifier, digest, refusal};
use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::browser,
    output::printable,
};

/// How long a person has to sign in.
const SIGN_IN_MAX: Duration = Duration::from_secs(600);

pub async fn run(
    relay: &ProviderRelay<'_>,
    provider: &SignInProvider,
    endpoint: &str,
    port: u16,
) -> CliResult<IssuedTokens> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.context(format_args!("cannot listen on 127.0.0.1:{port}; choose another --port"))?;
    let redirect = format!("http://localhost:{}", listener.local_addr().context("--port")?.port());
    let state = random_uuid();
    let nonce = random_uuid();
    let verifier = code_verifier();
    let challenge = digest(&verifier);
    let fields = [
        ("response_type", "code"),
        ("client_id", &provider.client_id),
        ("scope", &provider.scope),
        ("redirect_uri", &redirect),
        ("state", &state),
        ("nonce", &nonce),
        ("code_challenge_method", "S256"),
        ("code_challenge", &challenge),
    ];
    let fields = fields.into_iter().chain(provider.parameters.iter().map(|(name, it)| (name.as_str(), it.as_str())));
    let query: Vec<String> = fields.map(|(name, value)| format!("{}={}", encode(name), encode(value))).collect();
    let link = format!("{endpoint}{}{}", if endpoint.contains('?') { '&' } else { '?' }, query.join("&"));
    println!("open {}", printable(&json!(link)));
    browser::open(&link);

    let returned = tokio::time::timeout(SIGN_IN_MAX, await_redirect(listener, &state)).await;
    let returned = returned.context("nobody signed in")??;
    // RFC 9207.
    if returned.get("iss").is_some_and(|issuer| *issuer != provider.issuer) {
        return Err(CliError::new(format!("the browser has returned from another issuer: {}", returned["iss"])));
    }
    let code = returned["code"].as_str().ok_or_else(|| refusal(&returned))?;
    let form =
        json!({"grant_type": "authorization_code", "code": code, "code_verifier": verifier, "redirect_uri": redirect});
    let tokens = IssuedTokens::of(&relay.post(form, "").await??)?;
    // OpenID Connect Core, section 3.1.3.7.
    match tokens.claim("nonce") == nonce && tokens.claim("iss") == provider.issuer {
        true => Ok(tokens),
        false => Err(CliError::new("the ID token is not for this sign-in: it has another nonce or issuer")),
    }
}

/// The query of the first request that has this `state`.
async fn await_redirect(listener: TcpListener, state: &str) -> CliResult<Value> {
    let (found, mut results) = mpsc::unbounded_channel();
    loop {
        let (stream, _) = tokio::select! {
            Some(result) = results.recv() => return Ok(result),
            accepted = listener.accept() => accepted.context("listening")?,
        };
        let (found, state) = (found.clone(), state.to_owned());
        tokio::spawn(http1::serve(http1::Builder::new(), stream, move |request| {
            let pairs = request.uri().query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
            let query: Value = pairs.map(|(name, value)| (name, decode(&value.replace('+', " ")))).collect();
            let mut response = Response::new(Full::new(Bytes::from("Return to your terminal.\n")));
            if query["state"] == state {
                let _ = found.send(query);
            } else {
                *response.status_mut() = StatusCode::NOT_FOUND;
            }
            std::future::ready(response)
        }));
    }
}
