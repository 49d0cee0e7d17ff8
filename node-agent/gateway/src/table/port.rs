//! Who listens at a port, made ready to take connections.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use copepod_primitives::cidr::ClientRange;
use copepod_routes::{ClientValidation, Listener, ListenerProtocol, PortListeners};
use http::{HeaderName, HeaderValue};
use rustls::ServerConfig;

use super::patterns::HostPatterns;
use crate::tls::clients;

/// How long a connection may be idle by default. A load balancer must be the first to close, or it may send a request into a
/// closing connection. AWS's closes after 60 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The default for trusted proxies. CDNs keep connections for up to 15 minutes.
const PROXY_IDLE_TIMEOUT: Duration = Duration::from_mins(16);

#[derive(Debug)]
pub struct ServedPort {
    pub patterns: HostPatterns<Arc<ListenerGroup>>,
    /// Whether clients begin with TLS.
    pub has_tls: bool,
    /// Whether connections are led on as they are.
    pub is_stream: bool,
    /// Whether it is at the nodes' addresses, which Gateways and Ingresses share.
    pub is_shared: bool,
    trusted_proxies: Vec<ClientRange>,
    pub forwarded_for_header: Option<HeaderName>,
    pub has_proxy_protocol: bool,
    pub hsts: Option<HeaderValue>,
    keep_alive_seconds: Option<u32>,
}

/// The listeners of one host pattern.
#[derive(Debug)]
pub struct ListenerGroup {
    pub pattern: String,
    pub listeners: Vec<Arc<ServedListener>>,
}

#[derive(Debug)]
pub struct ServedListener {
    pub name: String,
    pub protocol: ListenerProtocol,
    pub certificates: Vec<String>,
    pub client_validation: Option<ClientValidation>,
    /// `None` where TLS does not end, or cannot begin.
    pub tls: Option<Arc<ServerConfig>>,
    /// At a shared port, the listeners of its Gateway by host name.
    siblings: Option<HostPatterns<Arc<str>>>,
}

impl ServedPort {
    pub fn new(key: &str, port: PortListeners) -> ServedPort {
        let settings = port.settings;
        let mut served = ServedPort {
            patterns: HostPatterns::default(),
            has_tls: false,
            is_stream: false,
            is_shared: key.starts_with(':'),
            trusted_proxies: settings.trusted_proxies.iter().filter_map(|range| ClientRange::parse(range)).collect(),
            forwarded_for_header: settings.forwarded_for_header.and_then(|name| name.try_into().ok()),
            has_proxy_protocol: settings.has_proxy_protocol,
            hsts: settings.hsts.and_then(|value| value.try_into().ok()),
            keep_alive_seconds: settings.keep_alive_seconds,
        };
        for (pattern, listeners) in port.listeners {
            let mut gateways: HashMap<String, HostPatterns<Arc<str>>> = HashMap::new();
            for listener in &listeners {
                if let Some(scope) = &listener.scope {
                    let siblings = gateways.entry(scope.gateway.clone()).or_default();
                    siblings.set(&scope.hostname, Some(listener.name.as_str().into()));
                }
                match listener.protocol {
                    ListenerProtocol::Https | ListenerProtocol::Tls | ListenerProtocol::TlsPassthrough => {
                        served.has_tls = true;
                    }
                    ListenerProtocol::Tcp => served.is_stream = true,
                    ListenerProtocol::Http => (),
                }
            }
            let listeners =
                listeners.into_iter().map(|listener| Arc::new(ServedListener::new(key, listener, &gateways))).collect();
            served.patterns.set(&pattern, Some(Arc::new(ListenerGroup { pattern: pattern.clone(), listeners })));
        }
        served
    }

    /// Returns how long a connection from this address stays open between requests.
    pub fn idle_timeout(&self, peer: IpAddr) -> Duration {
        match self.keep_alive_seconds {
            Some(seconds) => Duration::from_secs(seconds.into()),
            None if self.trusts(peer) => PROXY_IDLE_TIMEOUT,
            None => IDLE_TIMEOUT,
        }
    }

    pub fn trusts(&self, proxy: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|range| range.contains(proxy))
    }
}

impl ServedListener {
    fn new(port: &str, listener: Listener, gateways: &HashMap<String, HostPatterns<Arc<str>>>) -> ServedListener {
        let ends_tls = matches!(listener.protocol, ListenerProtocol::Https | ListenerProtocol::Tls);
        let tls = ends_tls.then(|| clients::settings(&listener)).and_then(|settings| {
            // Whoever cannot be checked is not let in.
            let failed = |error| {
                tracing::warn!(
                    port,
                    listener = listener.name,
                    error,
                    "failed to set up TLS; the listener rejects connections"
                )
            };
            settings.map_err(failed).ok()
        });
        ServedListener {
            name: listener.name,
            protocol: listener.protocol,
            certificates: listener.certificates,
            client_validation: listener.client_validation,
            tls,
            siblings: listener.scope.and_then(|scope| gateways.get(&scope.gateway).cloned()),
        }
    }

    /// Whether no other listener of its Gateway is more specific for a host.
    pub fn is_for(&self, host: &str) -> bool {
        let is_first =
            |siblings: &HostPatterns<Arc<str>>| siblings.matching(host).next().is_some_and(|name| **name == *self.name);
        self.siblings.as_ref().is_none_or(is_first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_connections_outlast_those_of_load_balancers() {
        let mut listeners = PortListeners::default();
        listeners.settings.trusted_proxies = vec!["192.0.2.1/32".to_owned()];
        let port = ServedPort::new(":80", listeners);
        assert!(port.idle_timeout([192, 0, 2, 1].into()) > Duration::from_mins(15));
        assert_eq!(port.idle_timeout([192, 0, 2, 2].into()), Duration::from_secs(75));
    }
}
