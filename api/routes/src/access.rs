//! Who may use a route, beyond its allow list: deny lists, logins, client certificates and rate limits.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// The rules that a request has to pass besides the allow list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessRules {
    pub denied_clients: Vec<String>,
    pub basic_auth: Option<BasicAuth>,
    pub forward_auth: Option<ForwardAuth>,
    /// The allow list or one login is enough. Otherwise a request has to pass all of them.
    pub satisfies_any: bool,
    /// The route's author must not learn the password. Redirects need the login too, and no template sees its header.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_imposed: bool,
}

impl AccessRules {
    pub fn has_login(&self) -> bool {
        self.basic_auth.is_some() || self.forward_auth.is_some()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BasicAuth {
    /// In `GatewayState::auth_files`.
    pub file: String,
    pub realm: String,
}

/// Another service decides about each request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForwardAuth {
    /// In `GatewayState::backends`. `None` for the route that the request's own host has for `target`.
    pub backend: Option<String>,
    /// The `Host` header, if it is not the client's.
    pub host: Option<String>,
    /// A template for the path and the query.
    pub target: String,
    /// If it is not the client's.
    pub method: Option<String>,
    /// The client's headers that the service gets; `None` for all.
    pub passed_headers: Option<Vec<String>>,
    /// Templates by header name.
    pub request_headers: BTreeMap<String, String>,
    /// The headers of the service's response that the pod gets; `None` for all.
    pub response_headers: Option<Vec<String>>,
    /// A template for where clients are redirected after a 401.
    pub sign_in: Option<String>,
    /// The service's cookies also go out with errors of the pod.
    pub always_sets_cookies: bool,
    /// As the Gateway API has it: only 200 allows, and the client gets any other response. Otherwise, as in nginx, 2xx allows,
    /// 401 and 403 deny, and the rest is an error.
    pub relays_denials: bool,
}

/// The clients of a host are asked for a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientCertificateRule {
    /// In `GatewayState::auth_files`.
    pub file: String,
    pub allows_missing: bool,
    pub allows_invalid: bool,
    pub n_intermediates_max: usize,
    /// A pattern for the subject, written as in RFC 4514.
    pub subject: Option<String>,
    pub is_passed_to_pods: bool,
    /// A template for where rejected clients are redirected.
    pub error_page: Option<String>,
}

/// What access rules need of a Secret. It is an entry of its own, however many routes use it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthFile {
    /// Password hashes by user name.
    Users(BTreeMap<String, String>),
    /// CA certificates and revocation lists, in PEM.
    ClientCas(String),
}

impl AuthFile {
    /// Precedes the SHA-256 of a generated password, in hex. A random password needs no slow hash.
    pub const SHA256_PREFIX: &str = "{SHA256}";
}

impl fmt::Debug for AuthFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthFile")
    }
}

/// For each client address and node, over all actions of a route. Zero stands for no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientRateLimit {
    pub per_second: u32,
    pub per_minute: u32,
    /// A client may be ahead of a rate by this many times that rate.
    pub burst_multiplier: u32,
    pub concurrent: u32,
    pub exempt_clients: Vec<String>,
    pub status: u16,
}
