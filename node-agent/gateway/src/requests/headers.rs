//! Headers that are about one connection, and those that tell pods who asks.

use http::{HeaderMap, HeaderName, HeaderValue, Version, header};

use crate::{connections::ConnectionFacts, pods::has_word};

/// Headers about one connection, which are not for the next.
static HOP_BY_HOP: [HeaderName; 6] = [
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// With the trace and a certificate.
const ADDED_HEADERS: usize = 9;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// RFC 9440.
const CLIENT_CERT: HeaderName = HeaderName::from_static("client-cert");
const CLIENT_CERT_CHAIN: HeaderName = HeaderName::from_static("client-cert-chain");

/// The gateway itself asks for the body when a pod wants it, and says who the client is.
static NOT_FOR_PODS: [HeaderName; 4] = [header::EXPECT, header::FORWARDED, CLIENT_CERT, CLIENT_CERT_CHAIN];

/// What the client wants to speak instead of HTTP, such as `websocket`.
pub fn upgrade_protocol(headers: &HeaderMap, version: Version) -> Option<HeaderValue> {
    let protocol = headers.get(header::UPGRADE)?;
    // curl offers HTTP/2 on each connection without TLS. Whoever speaks HTTP/1.1 does not take that up.
    let is_http2 = protocol.as_bytes().eq_ignore_ascii_case(b"h2c");
    let is_asked = has_word(headers, &header::CONNECTION, "upgrade");
    (is_asked && !is_http2 && version == Version::HTTP_11).then(|| protocol.clone())
}

pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if headers.contains_key(header::CONNECTION) {
        let values = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
        let names = values.flat_map(|value| value.split(',')).map(str::trim);
        // The two usual words name no header that is not removed anyway.
        let is_name = |name: &&str| !name.eq_ignore_ascii_case("keep-alive") && !name.eq_ignore_ascii_case("close");
        let named: Vec<HeaderName> = names.filter(is_name).filter_map(|name| name.parse().ok()).collect();
        headers.remove(header::CONNECTION);
        for name in named {
            headers.remove(name);
        }
    }
    remove_any(headers, &HOP_BY_HOP);
}

/// Few messages have one of these, and to look through a message's names is cheaper than to hash each of them.
fn remove_any(headers: &mut HeaderMap, names: &[HeaderName]) {
    if headers.keys().any(|name| names.contains(name)) {
        names.iter().for_each(|name| drop(headers.remove(name)));
    }
}

/// Tells the pod who asks, and how. What the client says of that itself is not believed.
pub fn prepare_for_pod(
    headers: &mut HeaderMap,
    version: Version,
    host: HeaderValue,
    connection: &ConnectionFacts,
    upgrade: Option<&HeaderValue>,
) {
    if headers.contains_key(header::TRANSFER_ENCODING) {
        // A length beside it may be another, and the next to read it must not find a second request behind.
        headers.remove(header::CONTENT_LENGTH);
    }
    let takes_trailers = headers.get(header::TE).is_some() && has_word(headers, &header::TE, "trailers");
    remove_hop_by_hop(headers);
    if takes_trailers {
        // gRPC insists on it.
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    if let Some(protocol) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, protocol.clone());
    }
    remove_any(headers, &NOT_FOR_PODS);
    if version == Version::HTTP_2 {
        join_cookies(headers);
    }
    // Room for all that follows at once.
    headers.reserve(ADDED_HEADERS);
    headers.insert(header::HOST, host.clone());
    headers.insert(X_FORWARDED_HOST, host);
    headers.insert(X_FORWARDED_FOR, connection.client_text.clone());
    headers.insert(X_REAL_IP, connection.client_text.clone());
    headers.insert(X_FORWARDED_PORT, connection.port_text.clone());
    let scheme = if connection.is_tls() { "https" } else { "http" };
    headers.insert(X_FORWARDED_PROTO, HeaderValue::from_static(scheme));
    if let Some(certificate) = connection.client_certificate() {
        headers.insert(CLIENT_CERT, certificate.clone());
    }
}

/// HTTP/2 has them apart, and HTTP/1.1 in one line (RFC 9113, section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let mut cookies = headers.get_all(header::COOKIE).iter();
    if let (Some(first), Some(second)) = (cookies.next(), cookies.next()) {
        let all: Vec<&[u8]> = [first, second].into_iter().chain(cookies).map(HeaderValue::as_bytes).collect();
        if let Ok(joined) = HeaderValue::from_bytes(&all.join(&b"; "[..])) {
            headers.insert(header::COOKIE, joined);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[&str]) -> HeaderMap {
        let pair = |line: &&str| {
            let (name, value) = line.split_once('=').unwrap();
            (HeaderName::try_from(name).unwrap(), HeaderValue::from_str(value).unwrap())
        };
        lines.iter().map(pair).collect()
    }

    #[test]
    fn what_is_about_a_connection_stays_there() {
        let mut all = headers(&["connection=close, x-own", "x-own=1", "te=gzip", "keep-alive=5", "x-other=1"]);
        remove_hop_by_hop(&mut all);
        assert_eq!(all, headers(&["x-other=1"]));
    }

    #[test]
    fn cookies_are_one_line_for_http_1() {
        let mut all = headers(&["cookie=a=1", "cookie=b=2", "cookie=c=3"]);
        join_cookies(&mut all);
        assert_eq!(all, headers(&["cookie=a=1; b=2; c=3"]));
    }

    #[test]
    fn only_http_1_changes_its_protocol_and_not_to_http_2() {
        let asked = |protocol: &str, version| {
            upgrade_protocol(&headers(&["connection=keep-alive, Upgrade", protocol]), version).is_some()
        };
        assert!(asked("upgrade=websocket", Version::HTTP_11));
        assert!(!asked("upgrade=h2c", Version::HTTP_11));
        assert!(!asked("upgrade=websocket", Version::HTTP_10));
    }
}
