//! Who asks, and how: the peer of the connection, or whom a trusted proxy names.

use std::{net::IpAddr, sync::Arc};

use http::HeaderMap;

use crate::{client_headers::ClientHeaders, connection_facts::ConnectionFacts, table::ServedPort};

/// Longer chains of proxies do not exist, and each address is compared with all ranges.
const HOPS_MAX: usize = 16;

#[derive(Clone, Copy, Debug)]
pub struct RequestCaller {
    pub address: IpAddr,
    pub port: u16,
    pub is_https: bool,
    is_forwarded: bool,
}

impl RequestCaller {
    pub fn of(connection: &ConnectionFacts, port: &ServedPort, headers: &HeaderMap) -> RequestCaller {
        let (address, is_https) = (connection.client, connection.is_https());
        let mut caller = RequestCaller { address, port: connection.port, is_https, is_forwarded: false };
        let Some(name) = port.forwarded_for_header.as_ref().filter(|_| port.trusts(address)) else { return caller };
        caller.is_forwarded = true;
        // Each proxy appends its peer. What stands before the last address that is no proxy's, the client has written.
        for hop in from_the_end(headers, name.as_str()).take(HOPS_MAX) {
            let with_port = || hop.parse::<std::net::SocketAddr>().ok().map(|it| it.ip());
            let Some(address) = hop.parse::<IpAddr>().ok().or_else(with_port) else { break };
            caller.address = address.to_canonical();
            if !port.trusts(caller.address) {
                break;
            }
        }
        if let Some(scheme) = from_the_end(headers, "x-forwarded-proto").next() {
            caller.is_https = scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("wss");
        }
        let usual = (caller.is_https != is_https).then_some(if caller.is_https { 443 } else { 80 });
        let said = from_the_end(headers, "x-forwarded-port").next().and_then(|port| port.parse().ok());
        caller.port = said.or(usual).unwrap_or(caller.port);
        caller
    }

    pub fn scheme(self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    /// What pods are told of the caller.
    pub fn headers(self, connection: &ConnectionFacts) -> Option<Arc<ClientHeaders>> {
        let own = connection.headers.as_ref()?;
        if !self.is_forwarded {
            return Some(own.clone());
        }
        Some(Arc::new(ClientHeaders::new(self.address, self.port, self.is_https, own.certificate())))
    }
}

/// The items of a list. Bytes that a client has put before them must not hide what a proxy has appended.
fn from_the_end<'a>(headers: &'a HeaderMap, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let items = headers.get_all(name).into_iter().rev().flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','));
    items.map(|item| str::from_utf8(item).unwrap_or_default().trim())
}
