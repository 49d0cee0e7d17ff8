//! A client of one registry: the pull half of the OCI distribution protocol.
//!
//! It is written here, over hyper, rather than taken from a client crate. Little more than GET and HEAD is needed, and such crates
//! decide otherwise what matters to an agent: every body is bounded, a registry that stalls is abandoned, mirrors may
//! have paths, a login never follows a redirect to another host, a machine without CA certificates still reaches its
//! local registry, and an error shows the registry's own words.

pub(crate) mod credentials;
pub(crate) mod hosts;
pub(crate) mod tls;

use std::{
    sync::Mutex,
    time::{Duration, SystemTime},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use copepod_api::{error_chain, percent_encoding::encode, pod::obstacles::PullFailureKind};
use copepod_base::lock;
use copepod_oci::manifest::DOCUMENT_BYTES_MAX;
use copepod_transport::{
    pool::PooledClient,
    redirect, retry_after,
    tls::{TlsFailure, TlsFailureKind},
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use serde::Deserialize;
use tokio::time::timeout;

use crate::{Digest, ImageError, Reference, RegistryAuthConfig, registry::hosts::RegistryEndpoint};

/// How long a registry may be silent in the middle of a response. Some fetch the content from elsewhere first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Registries redirect once, to a content delivery network; more is a loop.
const REDIRECTS_MAX: usize = 8;

/// The longest `Retry-After` that a pull waits for. With a longer one, mirrors and other images are tried first.
const RETRY_AFTER_WAIT_MAX: Duration = Duration::from_secs(10);

/// The upper bound for `Retry-After`: no known rate limit counts for longer than a day.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// A request may be challenged by the registry, and then by the one to which that redirects.
const CHALLENGES_MAX: usize = 2;

/// How often a request is sent when the registry answers with a short `Retry-After`.
const ATTEMPTS_MAX: usize = 3;

/// The length of the registry's own words in an error message, which people read in a table.
const REASON_CHARS_MAX: usize = 300;

const MANIFEST_MEDIA_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
                        application/vnd.docker.distribution.manifest.list.v2+json, \
                        application/vnd.docker.distribution.manifest.v2+json";

/// Why a request to a registry failed.
#[derive(Debug)]
pub(crate) enum RegistryError {
    /// Another login may help.
    Login(String),
    /// The registry does not have the content.
    Missing(String),
    /// The registry sent content that must not be used.
    Content(String),
    /// The image is for other machines.
    Platform(String),
    /// The registry rejected the request, or its response makes no sense.
    Protocol(String),
    Tls(TlsFailureKind, String),
    /// The registry could not be reached, or the connection broke; a retry may help.
    Unreachable(String),
    /// The registry limits the rate of requests, and does not say for how long.
    Throttled(String),
    /// The registry limits the rate of requests, and accepts the next one at `until`.
    Busy {
        reason: String,
        until: SystemTime,
    },
}

impl RegistryError {
    pub fn reason(&self) -> &str {
        match self {
            RegistryError::Login(reason)
            | RegistryError::Missing(reason)
            | RegistryError::Content(reason)
            | RegistryError::Platform(reason)
            | RegistryError::Protocol(reason)
            | RegistryError::Tls(_, reason)
            | RegistryError::Unreachable(reason)
            | RegistryError::Throttled(reason)
            | RegistryError::Busy { reason, .. } => reason,
        }
    }

    pub fn kind(&self) -> PullFailureKind {
        match self {
            RegistryError::Login(_) => PullFailureKind::AccessDenied,
            RegistryError::Missing(_) => PullFailureKind::NotFound,
            RegistryError::Content(_) => PullFailureKind::DamagedImage,
            RegistryError::Platform(_) => PullFailureKind::WrongArchitecture,
            RegistryError::Tls(TlsFailureKind::NoTls, _) => PullFailureKind::PlainHttpRegistry,
            RegistryError::Protocol(_) | RegistryError::Tls(TlsFailureKind::Incompatible, _) => PullFailureKind::Other,
            RegistryError::Tls(..) => PullFailureKind::CertificateRefused,
            RegistryError::Unreachable(_) => PullFailureKind::RegistryUnreachable,
            RegistryError::Throttled(_) | RegistryError::Busy { .. } => PullFailureKind::RateLimited,
        }
    }
}

/// A client for one repository at one endpoint.
pub(crate) struct RegistryClient<'a> {
    endpoint: &'a RegistryEndpoint,
    reference: &'a Reference,
    login: Option<&'a RegistryAuthConfig>,
    client: PooledClient,
    /// Each is learned from a host's first `401`, and then sent with every request to that host.
    authorizations: Mutex<Vec<HostAuthorization>>,
}

/// An `Authorization` header, which is sent only to the scheme, host and port of `origin`.
#[derive(Clone)]
struct HostAuthorization {
    origin: Uri,
    value: HeaderValue,
}

impl HostAuthorization {
    fn is_for(&self, uri: &Uri) -> bool {
        redirect::is_same_origin(&self.origin, uri)
    }
}

impl<'a> RegistryClient<'a> {
    pub fn new(
        endpoint: &'a RegistryEndpoint,
        reference: &'a Reference,
        login: Option<&'a RegistryAuthConfig>,
    ) -> Result<RegistryClient<'a>, ImageError> {
        let client = PooledClient::external(tls::client_config(&endpoint.trust)?, endpoint.connect_timeout);
        Ok(RegistryClient { endpoint, reference, login, client, authorizations: Mutex::default() })
    }

    /// The login, if the registry has asked for one so far.
    pub fn used_login(&self) -> Option<&'a RegistryAuthConfig> {
        let was_asked = lock(&self.authorizations).iter().any(|known| self.is_endpoint(&known.origin));
        self.login.filter(|_| was_asked)
    }

    /// Resolves a tag to the digest of its manifest or index with a HEAD request. With a digest given, checks that the
    /// registry serves it. Registries that limit pulls, as Docker Hub does, do not count HEAD requests. Not all
    /// registries return a digest.
    pub async fn resolve(&self, digest: Option<&Digest>) -> Result<Option<Digest>, RegistryError> {
        let response = self.send(Method::HEAD, &self.manifest_path(digest), None).await?;
        let said = || response.headers().get("docker-content-digest")?.to_str().ok()?.parse().ok();
        Ok(digest.cloned().or_else(said))
    }

    fn manifest_path(&self, digest: Option<&Digest>) -> String {
        match digest {
            Some(digest) => format!("manifests/{digest}"),
            None => format!("manifests/{}", self.reference.tag().unwrap_or("latest")),
        }
    }

    /// Fetches a manifest or index, and verifies it if a digest is given.
    pub async fn manifest(&self, digest: Option<&Digest>) -> Result<Bytes, RegistryError> {
        let response = self.send(Method::GET, &self.manifest_path(digest), None).await?;
        let body = bounded(response.into_body(), &self.endpoint.base).await?;
        if body.trim_ascii_start().starts_with(b"<") {
            return Err(RegistryError::Unreachable(format!(
                "{} returned a web page instead of a manifest, so a proxy or another server may have answered",
                self.endpoint.base
            )));
        }
        match digest {
            Some(digest) if Digest::of(&body) != *digest => Err(RegistryError::Content(format!(
                "{} returned {} instead of {digest}",
                self.endpoint.base,
                Digest::of(&body)
            ))),
            _ => Ok(body),
        }
    }

    /// Fetches a blob from an offset. Returns the offset at which the response begins: the requested one, or zero.
    pub async fn blob(&self, digest: &Digest, from: u64) -> Result<(u64, RegistryBody), RegistryError> {
        let response = self.send(Method::GET, &format!("blobs/{digest}"), (from > 0).then_some(from)).await?;
        let begins = if response.status() == StatusCode::PARTIAL_CONTENT { from } else { 0 };
        Ok((begins, RegistryBody { base: self.endpoint.base.clone(), body: response.into_body() }))
    }

    /// Sends a request, and repeats it if the registry asks for a short pause.
    async fn send(&self, method: Method, path: &str, from: Option<u64>) -> Result<Response<Incoming>, RegistryError> {
        for _ in 1..ATTEMPTS_MAX {
            match self.send_once(&method, path, from).await {
                Err(RegistryError::Busy { until, .. }) if until <= SystemTime::now() + RETRY_AFTER_WAIT_MAX => {
                    tokio::time::sleep(until.duration_since(SystemTime::now()).unwrap_or_default()).await;
                }
                answered => return answered,
            }
        }
        self.send_once(&method, path, from).await
    }

    async fn send_once(
        &self,
        method: &Method,
        path: &str,
        from: Option<u64>,
    ) -> Result<Response<Incoming>, RegistryError> {
        // Mirrors that serve several registries need to know whose image is meant.
        let namespace =
            if self.endpoint.is_mirror { format!("?ns={}", self.reference.registry()) } else { String::new() };
        let url = format!("{}/{}/{path}{namespace}", self.endpoint.api, self.reference.repository());
        let uri = parse_url(&url)?;

        let mut n_challenges = 0;
        loop {
            let sent = lock(&self.authorizations).clone();
            let (origin, response) = self.follow_redirects(method, &uri, from, &sent).await?;
            if response.status() != StatusCode::UNAUTHORIZED {
                return self.check_status(response).await;
            }

            // This is either the host's first challenge, or the token has expired: tokens live for minutes, which may be
            // shorter than the download of all layers.
            let challenges: Vec<HeaderValue> =
                response.headers().get_all(header::WWW_AUTHENTICATE).iter().cloned().collect();
            let is_redirected = !self.is_endpoint(&origin);
            // The login is for this registry alone, so another one gets an anonymous token.
            let login = self.login.filter(|_| !is_redirected);
            let may_answer = n_challenges < if is_redirected { CHALLENGES_MAX } else { 1 };
            let answer = if may_answer { self.authorize(&challenges, login).await } else { Ok(None) };
            let is_new = |value: &HeaderValue| !sent.iter().any(|known| known.is_for(&origin) && known.value == *value);

            match answer {
                Ok(Some(value)) if is_new(&value) => {
                    let mut known = lock(&self.authorizations);
                    known.retain(|known| !known.is_for(&origin));
                    known.push(HostAuthorization { origin, value });
                }
                Ok(_) | Err(RegistryError::Login(_)) if is_redirected => {
                    // No login for the first registry can help.
                    return Err(RegistryError::Missing(format!(
                        "{} redirects to {}, which requires credentials or does not have the image; if the image is \
                         private, use that registry in its name, and log in there",
                        self.base(),
                        host(&origin)
                    )));
                }
                Ok(_) => return self.check_status(response).await,
                Err(error) => return Err(error),
            }
            n_challenges += 1;
        }
    }

    fn is_endpoint(&self, uri: &Uri) -> bool {
        self.endpoint.base.parse::<Uri>().is_ok_and(|endpoint| redirect::is_same_origin(uri, &endpoint))
    }

    async fn authorize(
        &self,
        challenges: &[HeaderValue],
        login: Option<&RegistryAuthConfig>,
    ) -> Result<Option<HeaderValue>, RegistryError> {
        let challenges: Vec<Challenge> =
            challenges.iter().filter_map(|value| Challenge::parse(value.to_str().ok()?)).collect();
        if let Some(Challenge::Bearer { realm, service, scope }) =
            challenges.iter().find(|challenge| matches!(challenge, Challenge::Bearer { .. }))
        {
            return self.token(realm, service.as_deref(), scope.as_deref(), login).await.map(Some);
        }
        let basic = challenges.iter().any(|challenge| matches!(challenge, Challenge::Basic));
        Ok(login.filter(|login| basic && login.identity_token().is_none()).map(basic_authorization))
    }

    /// Fetches a bearer token from the server that the registry names.
    async fn token(
        &self,
        realm: &str,
        service: Option<&str>,
        scope: Option<&str>,
        login: Option<&RegistryAuthConfig>,
    ) -> Result<HeaderValue, RegistryError> {
        #[derive(Deserialize)]
        struct Token {
            token: Option<String>,
            access_token: Option<String>,
        }
        let uri: Uri = realm.parse().map_err(|_| {
            RegistryError::Protocol(format!("{} specifies an invalid token URL {realm:?}", self.base()))
        })?;
        // A password is never sent unencrypted because an encrypted registry asks for it.
        if login.is_some() && self.base().starts_with("https:") && uri.scheme_str() != Some("https") {
            return Err(RegistryError::Login(format!(
                "{} requires sending the password unencrypted to {realm}",
                self.base()
            )));
        }
        // A mirror may know the repository by another name.
        let usual = format!("repository:{}:pull", self.reference.repository());
        let scope = scope.filter(|scope| scope.starts_with("repository:")).unwrap_or(&usual);
        let service = service.map(|service| format!("service={}&", encode(service))).unwrap_or_default();
        let wanted = format!("{service}scope={}", encode(scope));
        let identity_token = login.and_then(RegistryAuthConfig::identity_token);
        let response = match identity_token {
            Some(token) => self.exchange(&uri, token, &wanted).await?,
            None => {
                let url = format!("{realm}{}{wanted}", if realm.contains('?') { '&' } else { '?' });
                let basic = login.map(|login| HostAuthorization { origin: uri, value: basic_authorization(login) });
                self.follow_redirects(&Method::GET, &parse_url(&url)?, None, basic.as_slice()).await?.1
            }
        };
        let refused = || RegistryError::Login(format!("{realm} {}", self.refuses_login()));
        let response = match response.status() {
            StatusCode::OK => response,
            // Token servers do not distinguish a wrong password from a repository that the user may not see.
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return Err(refused()),
            // OAuth 2's `invalid_grant`.
            StatusCode::BAD_REQUEST if identity_token.is_some() => return Err(refused()),
            _ => {
                return self
                    .check_status(response)
                    .await
                    .and(Err(RegistryError::Unreachable(format!("{realm} returned no token"))));
            }
        };
        let body = bounded(response.into_body(), realm).await?;
        let token: Token = serde_json::from_slice(&body)
            .map_err(|error| RegistryError::Protocol(format!("{realm} returned no token: {error}")))?;
        let token = token.token.or(token.access_token).unwrap_or_default();
        let mut value = HeaderValue::from_str(&format!("Bearer {token}"))
            .map_err(|_| RegistryError::Protocol(format!("{realm} returned a token with invalid characters")))?;
        value.set_sensitive(true);
        Ok(value)
    }

    /// Asks for an access token with an OAuth 2 refresh token. No redirect is followed, as the body is a credential.
    async fn exchange(&self, realm: &Uri, token: &str, wanted: &str) -> Result<Response<Incoming>, RegistryError> {
        let form = format!("grant_type=refresh_token&refresh_token={}&client_id=copepod&{wanted}", encode(token));
        let mut request = self.request(&Method::POST, realm, form.into());
        let form_type = HeaderValue::from_static("application/x-www-form-urlencoded");
        request.headers_mut().insert(header::CONTENT_TYPE, form_type);
        self.execute(request).await
    }

    fn request(&self, method: &Method, uri: &Uri, body: Bytes) -> Request<Full<Bytes>> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method.clone();
        *request.uri_mut() = uri.clone();
        let headers = request.headers_mut();
        // The headers that an administrator configured for the registry are not sent to the target of a redirect.
        if self.is_endpoint(uri) {
            headers.extend(self.endpoint.headers.iter().cloned());
        }
        headers.insert(header::USER_AGENT, HeaderValue::from_static(concat!("copepod/", env!("CARGO_PKG_VERSION"))));
        request
    }

    async fn execute(&self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>, RegistryError> {
        let host = host(request.uri());
        let response = timeout(IDLE_TIMEOUT, self.client.request(request)).await;
        let response = response.map_err(|_| RegistryError::Unreachable(format!("{host} is not responding")))?;
        response.map_err(|error| match TlsFailure::within(&error) {
            Some(refusal) => RegistryError::Tls(refusal.kind, format!("{host}: {refusal}")),
            None => RegistryError::Unreachable(format!("{host}: {}", error_chain(&error))),
        })
    }

    /// Sends a request and follows redirects. Returns the last URL with its response.
    async fn follow_redirects(
        &self,
        method: &Method,
        first: &Uri,
        from: Option<u64>,
        authorizations: &[HostAuthorization],
    ) -> Result<(Uri, Response<Incoming>), RegistryError> {
        let mut uri = first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let mut request = self.request(method, &uri, Bytes::new());
            let headers = request.headers_mut();
            headers.insert(header::ACCEPT, HeaderValue::from_static(MANIFEST_MEDIA_TYPES));
            if let Some(from) = from {
                insert(headers, header::RANGE, format!("bytes={from}-"));
            }
            // A content delivery network gets none, because its URL needs no login.
            if let Some(authorization) = authorizations.iter().find(|known| known.is_for(&uri)) {
                headers.insert(header::AUTHORIZATION, authorization.value.clone());
            }
            let response = self.execute(request).await?;
            if !response.status().is_redirection() {
                return Ok((uri, response));
            }
            uri = redirect::target(&uri, response.headers()).map_err(|why| {
                RegistryError::Protocol(format!("{} returned an invalid redirect: {why}", host(&uri)))
            })?;
        }
        Err(RegistryError::Protocol(format!("{}: too many redirects", host(first))))
    }

    /// Turns an error status into an error, with the reason that the registry gives.
    async fn check_status(&self, response: Response<Incoming>) -> Result<Response<Incoming>, RegistryError> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let base = self.base();
        let until = retry_after(response.headers()).map(|wait| SystemTime::now() + wait.min(RETRY_AFTER_MAX));
        let body = bounded(response.into_body(), base).await.unwrap_or_default();
        let said = reason(status, &body);
        Err(match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                RegistryError::Login(format!("{base} {}: {said}", self.refuses_login()))
            }
            StatusCode::NOT_FOUND => RegistryError::Missing(format!("not found in {base}: {said}")),
            StatusCode::TOO_MANY_REQUESTS => match until {
                Some(until) => {
                    let when = httpdate::fmt_http_date(until);
                    RegistryError::Busy {
                        reason: format!("{base} is rate limiting requests until {when}: {said}"),
                        until,
                    }
                }
                None => RegistryError::Throttled(format!("{base} is rate limiting requests: {said}")),
            },
            status if status.is_client_error() => {
                RegistryError::Protocol(format!("{base} rejected the request: {said}"))
            }
            _ => RegistryError::Unreachable(format!("{base} returned an error: {said}")),
        })
    }

    fn refuses_login(&self) -> String {
        match self.login {
            Some(login) if login.identity_token().is_some() => {
                "rejected the credentials (an identity token)".to_owned()
            }
            Some(login) => format!("rejected the credentials of {}", login.username),
            None => "requires credentials, or the image does not exist".to_owned(),
        }
    }

    fn base(&self) -> &str {
        &self.endpoint.base
    }
}

/// The body of a response, read as it arrives.
pub(crate) struct RegistryBody {
    base: String,
    body: Incoming,
}

impl RegistryBody {
    pub async fn next(&mut self) -> Result<Option<Bytes>, RegistryError> {
        loop {
            let frame = timeout(IDLE_TIMEOUT, self.body.frame())
                .await
                .map_err(|_| RegistryError::Unreachable(format!("{} stopped sending data", self.base)))?;
            match frame {
                None => return Ok(None),
                Some(Err(error)) => {
                    return Err(RegistryError::Unreachable(format!(
                        "the download from {} was interrupted: {}",
                        self.base,
                        error_chain(&error)
                    )));
                }
                // Trailers are ignored.
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(bytes) => return Ok(Some(bytes)),
                    Err(_) => continue,
                },
            }
        }
    }
}

async fn bounded(body: Incoming, whose: &str) -> Result<Bytes, RegistryError> {
    let mut content = RegistryBody { base: whose.to_owned(), body };
    let mut bytes = Vec::new();
    while let Some(more) = content.next().await? {
        bytes.extend_from_slice(&more);
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(RegistryError::Protocol(format!(
                "the response from {whose} exceeds the size limit for a manifest"
            )));
        }
    }
    Ok(bytes.into())
}

#[derive(Debug, PartialEq, Eq)]
enum Challenge {
    Bearer { realm: String, service: Option<String>, scope: Option<String> },
    Basic,
}

impl Challenge {
    /// `Bearer realm="https://auth.example.com/token",service="registry"`.
    fn parse(text: &str) -> Option<Challenge> {
        let (scheme, mut rest) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
        if scheme.eq_ignore_ascii_case("basic") {
            return Some(Challenge::Basic);
        }
        if !scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }
        let (mut realm, mut service, mut scope) = (None, None, None);
        while let Some((key, after)) = rest.split_once('=') {
            let (value, after) = match after.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"')?,
                None => after.split_once(',').unwrap_or((after, "")),
            };
            match key.trim().trim_start_matches(',').trim() {
                "realm" => realm = Some(value.to_owned()),
                "service" => service = Some(value.to_owned()),
                "scope" => scope = Some(value.to_owned()),
                _ => (),
            }
            rest = after;
        }
        Some(Challenge::Bearer { realm: realm?, service, scope })
    }
}

fn basic_authorization(login: &RegistryAuthConfig) -> HeaderValue {
    let encoded = STANDARD.encode(format!("{}:{}", login.username, login.password));
    // Base64 has only characters that a header may hold.
    let mut value = HeaderValue::from_str(&format!("Basic {encoded}")).unwrap_or_else(|_| HeaderValue::from_static(""));
    value.set_sensitive(true);
    value
}

/// The registry's reason: its error messages if it speaks the protocol, else the beginning of the body.
fn reason(status: StatusCode, body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Errors {
        errors: Vec<Said>,
    }
    #[derive(Deserialize)]
    struct Said {
        #[serde(default)]
        code: String,
        #[serde(default)]
        message: String,
    }
    let said = match serde_json::from_slice::<Errors>(body) {
        Ok(Errors { errors }) => {
            let said = errors.iter().map(|said| match said.message.as_str() {
                "" => said.code.clone(),
                message => message.to_owned(),
            });
            said.collect::<Vec<_>>().join("; ")
        }
        Err(_) => String::from_utf8_lossy(body).split_whitespace().collect::<Vec<_>>().join(" "),
    };
    let said: String = said.chars().filter(|character| !character.is_control()).take(REASON_CHARS_MAX).collect();
    if said.is_empty() { status.to_string() } else { format!("{said} ({status})") }
}

fn parse_url(url: &str) -> Result<Uri, RegistryError> {
    url.parse().map_err(|error| RegistryError::Protocol(format!("invalid URL {url:?}: {error}")))
}

fn host(uri: &Uri) -> String {
    let scheme = uri.scheme_str().unwrap_or("https");
    format!("{scheme}://{}", uri.authority().map(|authority| authority.as_str()).unwrap_or_default())
}

fn insert(headers: &mut HeaderMap, name: header::HeaderName, value: String) {
    if let Ok(value) = HeaderValue::from_str(&value) {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenges_are_understood() {
        let bearer = |realm: &str, service: &str, scope: Option<&str>| {
            Some(Challenge::Bearer {
                realm: realm.into(),
                service: Some(service.to_owned()),
                scope: scope.map(str::to_owned),
            })
        };
        assert_eq!(
            Challenge::parse(r#"Bearer realm="https://a.io/token",service="r.io",scope="repository:a:pull,push""#),
            bearer("https://a.io/token", "r.io", Some("repository:a:pull,push"))
        );
        assert_eq!(Challenge::parse("bearer service=x, realm=https://a.io"), bearer("https://a.io", "x", None));
        assert_eq!(Challenge::parse(r#"Basic realm="x""#), Some(Challenge::Basic));
        assert_eq!(Challenge::parse("Bearer"), None);
        assert_eq!(Challenge::parse("Negotiate"), None);
    }
}
