//! Ports, who listens there, and connections that are led on as they are.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::http::WeightedBackend;

/// Who listens at one port. A host pattern is a name in lower case, `*.example.org` for all names below that one, or empty for all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortListeners {
    /// By host pattern; the most specific that matches has the request. Where nodes' own addresses are shared, several gateways may
    /// have the same: then the first that has something for the host.
    pub listeners: BTreeMap<String, Vec<Listener>>,
    pub settings: PortSettings,
}

/// What the cluster's administrators have set for the HTTP listeners of a port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortSettings {
    /// The ranges of load balancers and CDNs that may say who their client is.
    pub trusted_proxies: Vec<String>,
    /// The header in which they say it, beside `X-Forwarded-Proto` and `-Port`.
    pub forwarded_for_header: Option<String>,
    /// Their connections begin with a header of the PROXY protocol.
    pub has_proxy_protocol: bool,
    /// `Strict-Transport-Security`, for routes that redirect plain requests to HTTPS.
    pub hsts: Option<String>,
    /// How long an idle HTTP/1 connection stays open, if not for the default time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_alive_seconds: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Listener {
    /// The first part of the keys of its hosts: `ingress`, or `NAMESPACE/GATEWAY/LISTENER`.
    pub name: String,
    pub protocol: ListenerProtocol,
    /// Secrets, for clients that ask for a host without one of its own.
    pub certificates: Vec<String>,
    pub client_validation: Option<ClientValidation>,
    /// For a listener of a Gateway at the nodes' addresses, where all listeners stand under the same pattern.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<ListenerScope>,
}

/// Of a Gateway's listeners at a port, only the one with the most specific host name serves a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ListenerScope {
    pub gateway: String,
    pub hostname: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListenerProtocol {
    #[default]
    Http,
    /// HTTP in TLS.
    Https,
    /// TLS ends here, and what is in it is led on.
    Tls,
    /// TLS is led on as it is, by the name that the client asks for.
    TlsPassthrough,
    Tcp,
}

/// Clients have to show a certificate of these authorities.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientValidation {
    /// PEM.
    pub authorities: String,
    /// Those without a good one are let in all the same, and pods have to look.
    pub is_optional: bool,
}

/// Where connections go that are led on as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamRoute {
    /// As people name it: `tcproute/NAMESPACE/NAME`.
    pub route: String,
    /// Headers are not looked at.
    pub backends: Vec<WeightedBackend>,
    /// Somebody else holds the host at the nodes' addresses, so it is served at its Gateway's own addresses only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_taken: bool,
}
