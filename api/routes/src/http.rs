//! Hosts, and where their requests go.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::access::{AccessRules, ClientCertificateRule, ClientRateLimit};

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
    /// It has no matches, and is served as another host is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alias: Option<HostAlias>,
    /// All its actions then have `access`, because a gateway checks the certificate together with those rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_certificate: Option<ClientCertificateRule>,
    /// TLS connections go to the stream with the same key as they are.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub passes_tls: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostAlias {
    pub host: String,
    /// The alias holds only while the routes of `host` are from this namespace.
    pub namespace: String,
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
#[serde(default, remote = "Self")]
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
    /// Whether requests are also written to the node's JSON file.
    pub has_access_log: bool,
    /// The UID of the route's namespace, unless its request log is off. A later namespace of that name has other logs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_owner: Option<String>,
    /// Why all requests are rejected. Such an action is also invalid and has no backends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closed: Option<String>,
    #[serde(skip)]
    pub access: Option<Box<AccessRules>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<Box<ClientRateLimit>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_timeouts: Option<PodTimeouts>,
    /// A template. Requests with the same result go to the same pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_by: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_rewrites: Option<Box<ResponseRewrites>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub compresses: bool,
    /// Whether a request's body is read before a pod is asked. `None` for only those bodies that have no length.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub buffers_requests: Option<bool>,
    /// How many bytes of a response may wait for a slow client; `None` if the pod waits instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_buffer_bytes: Option<u64>,
}

/// An action as it is sent. With access rules, its backends stand beside them, so a reader that skips the rules finds none.
#[derive(Serialize, Deserialize)]
struct SentAction {
    #[serde(flatten, with = "RouteAction")]
    action: RouteAction,
    guarded: Option<(Box<AccessRules>, Vec<WeightedBackend>)>,
}

impl Serialize for RouteAction {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Some(access) = self.access.clone() else { return RouteAction::serialize(self, serializer) };
        let mut action = RouteAction { is_invalid: true, ..self.clone() };
        let guarded = Some((access, std::mem::take(&mut action.backends)));
        SentAction { action, guarded }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RouteAction {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<RouteAction, D::Error> {
        let SentAction { action, guarded } = SentAction::deserialize(deserializer)?;
        let Some((access, backends)) = guarded else { return Ok(action) };
        Ok(RouteAction { access: Some(access), is_invalid: backends.is_empty(), backends, ..action })
    }
}

impl RouteAction {
    pub fn closed(route: &str, reason: impl Into<String>) -> RouteAction {
        RouteAction { route: route.to_owned(), is_invalid: true, closed: Some(reason.into()), ..RouteAction::default() }
    }

    /// Whether it keeps some clients out.
    pub fn is_guarded(&self) -> bool {
        self.closed.is_some() || !self.allowed_clients.is_empty() || self.access.is_some()
    }

    /// Whether whoever passes the access rules of another action has passed those of this one.
    pub fn is_covered_by(&self, other: &RouteAction) -> bool {
        !self.is_guarded() || (&self.allowed_clients, &self.access) == (&other.allowed_clients, &other.access)
    }

    pub fn namespace(&self) -> Option<&str> {
        self.route.split('/').nth(1)
    }
}

/// How long a pod may make no progress, in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodTimeouts {
    /// Zero for the gateway's own limit.
    pub connect: u32,
    pub send: u32,
    pub read: u32,
    /// `read` also holds between the pieces of a response without a length.
    pub limits_streams: bool,
}

/// Pairs of templates: what to replace in a pod's response, and with what.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResponseRewrites {
    /// The start of the URL in `Location` and `Refresh`.
    pub location: Option<[String; 2]>,
    pub cookie_domain: Option<[String; 2]>,
    /// The start of a cookie's path.
    pub cookie_path: Option<[String; 2]>,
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
    /// A template for the whole URL. The parts above then approximate it, for the conversion to an HTTPRoute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
}

impl Redirect {
    /// Returns whether it changes nothing but the scheme and the port.
    pub fn is_to_https_only(&self) -> bool {
        self.scheme.as_deref() == Some("https") && self.host.is_none() && self.path.is_none() && self.location.is_none()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rewrite {
    pub host: Option<String>,
    pub path: Option<PathRewrite>,
    /// A template with the meaning of nginx's `rewrite`. `path` then approximates it, for the conversion to an HTTPRoute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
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
    /// Of the cookie, such as `; Path=/shop`, in the place of the usual path and `SameSite`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attributes: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn a_reader_that_skips_access_rules_finds_no_backend() {
        let backends =
            vec![WeightedBackend { backend: "d/web:80".to_owned(), weight: 1, ..WeightedBackend::default() }];
        let open = RouteAction { backends, ..RouteAction::default() };
        let guarded = RouteAction { access: Some(Box::default()), ..open.clone() };
        for action in [&open, &guarded] {
            assert_eq!(from_value::<RouteAction>(to_value(action).unwrap()).unwrap(), *action);
        }
        let sent = to_value(&guarded).unwrap();
        assert_eq!((&sent["backends"], &sent["is_invalid"]), (&json!([]), &json!(true)));
        assert_eq!(to_value(&open).unwrap()["backends"][0]["backend"], "d/web:80");
    }
}
