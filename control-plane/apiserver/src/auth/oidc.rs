//! OpenID Connect: the issuers of the server's AuthenticationConfiguration, their keys, and calls to their endpoints.
//!
//! An issuer is contacted only when a token or a login needs it, so a server starts without it. While it is
//! unreachable, the last keys stay in use.

mod configuration;
#[cfg(test)]
mod tests;

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use arc_swap::ArcSwap;
use axum::body::Body;
use copepod_api::{Status, StatusResult, Timestamp, User, error_chain, percent_encoding::encode};
use copepod_identity::Jwt;
use copepod_transport::pool::PooledClient;
use http::{
    Request,
    header::{ACCEPT, CONTENT_TYPE, USER_AGENT},
};
use serde_json::{Map, Value, json};
use tokio::{sync::Semaphore, time::Instant};

use self::configuration::{JwtAuthenticator, is_https};

/// How often the file is read again, at most.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Keys are fetched again at this age, so that a key that the issuer has withdrawn stops working.
const KEYS_AGE_MAX: Duration = Duration::from_secs(300);

/// Anybody can send tokens with unknown keys. They cause one fetch in this time.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(3);

/// Limits of a call to an issuer. A POST gets longer: giving up loses a code or refresh token that works only once.
const GET_MAX: Duration = Duration::from_secs(5);
const POST_MAX: Duration = Duration::from_secs(20);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Anybody can start a login, so the calls that a server relays at one time are few.
const RELAYS_MAX: usize = 8;

const GRANT_TYPES: [&str; 3] = ["authorization_code", "refresh_token", "urn:ietf:params:oauth:grant-type:device_code"];

/// The issuers that a server trusts; none by default.
#[derive(Default)]
pub struct OidcIssuers(Option<(PathBuf, Mutex<LoadedFile>)>);

struct LoadedFile {
    read_at: Instant,
    text: Result<String, String>,
    issuers: Vec<Arc<OidcIssuer>>,
}

pub struct OidcIssuer {
    settings: JwtAuthenticator,
    client: PooledClient,
    fetched: ArcSwap<Fetched>,
    /// Held during a fetch.
    fetching: tokio::sync::Mutex<()>,
    relays: Semaphore,
}

#[derive(Clone, Default)]
struct Fetched {
    discovery: Value,
    keys: Vec<Value>,
    /// When the last fetch ended, and why it failed.
    at: Option<Instant>,
    error: Option<String>,
}

fn read(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|error| error.to_string())
}

fn parse(text: &Result<String, String>) -> Result<Vec<Arc<OidcIssuer>>, String> {
    let issuer = |settings: JwtAuthenticator| -> Result<Arc<OidcIssuer>, String> {
        let client = PooledClient::external(settings.issuer.trust()?.config(), None);
        let (fetched, fetching, relays) = (ArcSwap::default(), Default::default(), Semaphore::new(RELAYS_MAX));
        Ok(Arc::new(OidcIssuer { settings, client, fetched, fetching, relays }))
    };
    configuration::parse(text.as_ref().map_err(String::clone)?)?.into_iter().map(issuer).collect()
}

impl OidcIssuers {
    /// Reads an AuthenticationConfiguration. Later changes of the file take effect by themselves.
    pub fn open(path: &Path) -> Result<OidcIssuers, String> {
        let text = read(path);
        let issuers = parse(&text).map_err(|why| format!("--authentication-config {}: {why}", path.display()))?;
        Ok(OidcIssuers(Some((path.to_owned(), Mutex::new(LoadedFile { read_at: Instant::now(), text, issuers })))))
    }

    pub(crate) fn all(&self) -> Vec<Arc<OidcIssuer>> {
        let Some((path, loaded)) = &self.0 else { return Vec::new() };
        let mut loaded = loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if loaded.read_at.elapsed() >= RELOAD_INTERVAL {
            let text = read(path);
            if text != loaded.text {
                match parse(&text) {
                    Ok(issuers) => loaded.issuers = issuers,
                    Err(why) => tracing::error!(?path, why, "invalid authentication config; keeping the previous one"),
                }
            }
            (loaded.read_at, loaded.text) = (Instant::now(), text);
        }
        loaded.issuers.clone()
    }

    pub(crate) fn find(&self, url: &str) -> Option<Arc<OidcIssuer>> {
        self.all().into_iter().find(|issuer| issuer.settings.issuer.url == url)
    }

    /// The issuer that a token claims to be from.
    pub(crate) fn of<'a>(&self, token: &'a str) -> Option<(Arc<OidcIssuer>, Jwt<'a>)> {
        let token = self.0.as_ref().and_then(|_| Jwt::parse(token))?;
        Some((self.find(token.claims["iss"].as_str()?)?, token))
    }
}

impl OidcIssuer {
    /// Verifies the signature. Fetches the keys if they are old, or if none of them fits.
    pub(crate) async fn verify(&self, token: &Jwt<'_>) -> Result<(), String> {
        // One request waits for a slow issuer, and the others go on with the old keys.
        let is_fetching = self.fetching.try_lock().is_err();
        let known = if is_fetching { self.fetched.load_full() } else { self.fetch(KEYS_AGE_MAX).await };
        if token.is_signed_by(&known.keys) {
            return Ok(());
        }
        let fetched = self.fetch(FETCH_INTERVAL_MIN).await;
        match &fetched.error {
            _ if token.is_signed_by(&fetched.keys) => Ok(()),
            Some(error) => Err(format!("cannot get the keys of the OIDC issuer: {error}")),
            None => {
                Err("invalid OIDC token: it is not signed with a key of its issuer and a supported algorithm".into())
            }
        }
    }

    pub(crate) fn user(&self, verified: &Jwt<'_>, now: Timestamp) -> Result<User, String> {
        self.settings.user(&verified.claims, now.as_second()).map_err(|why| format!("invalid OIDC token: {why}"))
    }

    /// The discovery document and the keys, fetched again if the last attempt is older than `age_max`.
    async fn fetch(&self, age_max: Duration) -> Arc<Fetched> {
        let recent = || Some(self.fetched.load_full()).filter(|it| it.at.is_some_and(|at| at.elapsed() < age_max));
        if let Some(fetched) = recent() {
            return fetched;
        }
        let _turn = self.fetching.lock().await;
        if let Some(fetched) = recent() {
            return fetched;
        }
        let mut fetched = self.discover().await.unwrap_or_else(|error| {
            tracing::warn!(issuer = self.settings.issuer.url, error, "failed to get the keys of an OIDC issuer");
            Fetched { error: Some(error), ..Fetched::clone(&self.fetched.load_full()) }
        });
        fetched.at = Some(Instant::now());
        self.fetched.store(Arc::new(fetched));
        self.fetched.load_full()
    }

    async fn discover(&self) -> Result<Fetched, String> {
        let issuer = &self.settings.issuer;
        let usual = format!("{}/.well-known/openid-configuration", issuer.url.trim_end_matches('/'));
        let discovery = self.call(issuer.discovery_url.as_deref().unwrap_or(&usual), None).await?;
        if discovery["issuer"] != issuer.url {
            return Err(format!("its discovery document names the issuer {}, not {}", discovery["issuer"], issuer.url));
        }
        let keys = self.call(discovery["jwks_uri"].as_str().unwrap_or_default(), None).await?;
        let keys = keys["keys"].as_array().ok_or("its jwks_uri does not return a JWK set")?.clone();
        Ok(Fetched { discovery, keys, ..Fetched::default() })
    }

    /// A GET, or a POST of a form. OAuth errors in response to a POST are returned like results.
    async fn call(&self, url: &str, form: Option<String>) -> Result<Value, String> {
        if !is_https(url) {
            return Err(format!("the issuer's endpoint {url:?} is not an https URL"));
        }
        let is_post = form.is_some();
        let request = match is_post {
            true => Request::post(url).header(CONTENT_TYPE, "application/x-www-form-urlencoded"),
            false => Request::get(url),
        };
        let request = request.header(ACCEPT, "application/json").header(USER_AGENT, "copepod");
        let request = request.body(form.map_or_else(Body::empty, Body::from)).map_err(|error| error.to_string())?;
        let exchange = async {
            let response = self.client.request(request).await.map_err(|error| error_chain(&error))?;
            let status = response.status();
            let body = copepod_transport::read_body(response.into_body(), RESPONSE_BYTES_MAX).await;
            let body = serde_json::from_slice::<Value>(&body.map_err(|error| error.to_string())?).ok();
            let body = body.filter(|body| status.is_success() || (is_post && body["error"].is_string()));
            body.ok_or_else(|| format!("unexpected response with status {status}"))
        };
        let limit = if is_post { POST_MAX } else { GET_MAX };
        let result = tokio::time::timeout(limit, exchange).await.unwrap_or_else(|_| Err("timed out".to_owned()));
        result.map_err(|why| format!("{url}: {why}"))
    }

    /// What a client needs to start a login. The first audience is the client ID.
    pub(crate) async fn describe(&self) -> Value {
        let (fetched, issuer) = (self.fetch(FETCH_INTERVAL_MIN).await, &self.settings.issuer);
        let supported = fetched.discovery["scopes_supported"].as_array();
        // Providers refuse scopes that they do not know.
        let is_supported = |scope: &&str| match supported {
            Some(supported) => *scope == "openid" || supported.iter().any(|own| own == *scope),
            None => *scope != "groups",
        };
        let scopes = ["openid", "email", "profile", "groups", "offline_access"].into_iter().filter(is_supported);
        json!({
            "issuer": issuer.url, "clientId": issuer.audiences[0], "scope": scopes.collect::<Vec<_>>().join(" "),
            "authorizationEndpoint": fetched.discovery["authorization_endpoint"].as_str().filter(|url| is_https(url)),
            "hasDeviceFlow": fetched.discovery["device_authorization_endpoint"].is_string(),
            "error": fetched.error.as_ref().filter(|_| fetched.discovery.is_null()),
        })
    }

    /// Posts a client's form to the token endpoint, or to the device authorization endpoint if it has no `grant_type`.
    /// So clients need neither the issuer's CA nor its permission for cross-origin requests.
    pub(crate) async fn relay(&self, mut form: Map<String, Value>) -> StatusResult<Value> {
        let endpoint = match form.get("grant_type") {
            None => "device_authorization_endpoint",
            Some(grant) if GRANT_TYPES.iter().any(|own| grant == *own) => "token_endpoint",
            Some(_) => return Err(Status::bad_request(format!("grant_type: must be one of {GRANT_TYPES:?}"))),
        };
        let _turn = self.relays.try_acquire().map_err(|_| Status::too_many_requests("too many logins at once", 1))?;
        form.insert("client_id".to_owned(), json!(self.settings.issuer.audiences[0]));
        let fields = form.iter().map(|(name, value)| [name.as_str(), value.as_str().unwrap_or_default()].map(encode));
        let form = fields.map(|field| field.join("=")).collect::<Vec<_>>().join("&");
        let has_failed = self.fetched.load().error.is_some();
        let fetched = self.fetch(if has_failed { FETCH_INTERVAL_MIN } else { KEYS_AGE_MAX }).await;
        let missing = || fetched.error.clone().unwrap_or_else(|| format!("the issuer has no {endpoint}"));
        let url = fetched.discovery[endpoint].as_str().ok_or_else(|| Status::unavailable(missing()))?;
        self.call(url, Some(form)).await.map_err(Status::unavailable)
    }
}
