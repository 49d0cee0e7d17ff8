//! Hosts, and where their requests go.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The requests for one host at one listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VirtualHost {
    /// In order of precedence: the first that matches a request decides.
    pub matches: Vec<RouteMatch>,
    pub actions: Vec<RouteAction>,
    /// The Secret with the certificate that clients of this host are shown, before those of the listener.
    pub certificate: Option<String>,
    /// Somebody else holds the host at the nodes' addresses, so it is served at its Gateway's own addresses only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_taken: bool,
}

/// Which requests an action is for. All that is named must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteMatch {
    pub path: PathMatch,
    pub method: Option<String>,
    /// By name in lower case.
    pub headers: BTreeMap<String, TextMatch>,
    pub query: BTreeMap<String, TextMatch>,
    /// Its place in `VirtualHost::actions`.
    pub action: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PathMatch {
    Exact(String),
    /// Whole elements: `/shop` leads to `/shop`, `/shop/` and `/shop/a`, not to `/shops`. Has no slash at its end; empty for all
    /// paths.
    Prefix(String),
    /// Has to match the whole path.
    Pattern(String),
}

impl Default for PathMatch {
    fn default() -> PathMatch {
        PathMatch::Prefix(String::new())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TextMatch {
    Exact(String),
    /// Has to match the whole text.
    Pattern(String),
}

/// What becomes of a request. Headers are changed first, then it is redirected or sent on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteAction {
    /// As people name it, for logs, metrics and answers: `httproute/NAMESPACE/NAME`.
    pub route: String,
    /// None: the answer is 500 where the route names backends that are not there (`is_invalid`), 404 otherwise.
    pub backends: Vec<WeightedBackend>,
    pub request_headers: HeaderChanges,
    pub response_headers: HeaderChanges,
    pub redirect: Option<Redirect>,
    pub rewrite: Option<Rewrite>,
    pub mirrors: Vec<Mirror>,
    pub cors: Option<CorsPolicy>,
    pub retry: Option<RetryPolicy>,
    pub session: Option<SessionPersistence>,
    /// From the last byte of the request to the last of the answer, with all tries. Zero stands for no limit, as do those below.
    pub timeout_milliseconds: u64,
    /// For each try.
    pub backend_timeout_milliseconds: u64,
    pub body_bytes_max: u64,
    /// Ranges of clients, like 10.0.0.0/8; empty for all.
    pub allowed_clients: Vec<String>,
    pub is_invalid: bool,
    pub has_access_log: bool,
    /// Why all requests are rejected. Such an action is also invalid and has no backends, for gateways that do not know this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closed: Option<String>,
}

impl RouteAction {
    pub fn closed(route: &str, reason: impl Into<String>) -> RouteAction {
        RouteAction { route: route.to_owned(), is_invalid: true, closed: Some(reason.into()), ..RouteAction::default() }
    }

    /// Whether it keeps some clients out.
    pub fn is_guarded(&self) -> bool {
        self.closed.is_some() || !self.allowed_clients.is_empty()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WeightedBackend {
    /// In `GatewayState::backends`. Empty for one that cannot be reached by the rules: its share of requests is answered with 500.
    pub backend: String,
    pub weight: u32,
    pub request_headers: HeaderChanges,
    pub response_headers: HeaderChanges,
}

/// Names are in lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeaderChanges {
    pub set: BTreeMap<String, String>,
    pub add: BTreeMap<String, String>,
    pub remove: Vec<String>,
}

/// What is not named stays as the client has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Redirect {
    pub scheme: Option<String>,
    pub host: Option<String>,
    pub port: Option<u16>,
    pub path: Option<PathRewrite>,
    /// Plain requests only; those with TLS go on.
    pub is_for_plain_requests: bool,
    pub status: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rewrite {
    pub host: Option<String>,
    pub path: Option<PathRewrite>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathRewrite {
    Full(String),
    /// In the place of the prefix that the match names.
    Prefix(String),
    /// `$1` stands for the first group of the match's pattern.
    Pattern(String),
}

/// A copy of so many requests of a million goes there as well, and nobody reads the answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mirror {
    pub backend: String,
    pub share_per_million: u32,
}

/// As the Fetch standard has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CorsPolicy {
    /// `*`, or origins whose host may begin with `*.`.
    pub allow_origins: Vec<String>,
    pub allow_methods: Vec<String>,
    pub allow_headers: Vec<String>,
    pub expose_headers: Vec<String>,
    pub allow_credentials: bool,
    pub max_age_seconds: u32,
    /// `*.` in an origin stands for one label, as in ingress-nginx.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_one_label_wildcards: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RetryPolicy {
    pub attempts: u32,
    pub backoff_milliseconds: u64,
    /// Of answers after which another try is made.
    pub codes: Vec<u16>,
}

/// A client's requests go to one pod while it is there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SessionPersistence {
    pub name: String,
    /// In a header instead of a cookie.
    pub is_header: bool,
    /// Of the cookie; zero for as long as the browser is open.
    pub lifetime_seconds: u64,
}
