//! What browsers need besides: tokens for WebSockets, and protection of their certificates from other sites.

use axum::extract::Request;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use copepod_api::{Status, StatusResult};
use http::{
    HeaderMap, HeaderValue, Uri,
    header::{AUTHORIZATION, HOST, ORIGIN, SEC_WEBSOCKET_PROTOCOL},
};

/// What precedes a token among the protocols of a WebSocket. It is in base64.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// Moves a token from a WebSocket's protocols, the only thing that pages can set there, to where all others are. So
/// nothing else has to know of it.
pub fn accept_websocket_token(headers: &mut HeaderMap) {
    let Some(protocols) = headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok()) else { return };
    let (tokens, others): (Vec<&str>, Vec<&str>) =
        protocols.split(',').map(str::trim).partition(|protocol| protocol.starts_with(TOKEN_PROTOCOL));
    let [token] = tokens[..] else { return };
    let token = URL_SAFE_NO_PAD.decode(&token[TOKEN_PROTOCOL.len()..]).unwrap_or_default();
    let Ok(bearer) = HeaderValue::from_bytes(&[b"Bearer ", &token[..]].concat()) else { return };
    let others = HeaderValue::from_str(&others.join(", ")).ok().filter(|others| !others.is_empty());
    headers.remove(SEC_WEBSOCKET_PROTOCOL);
    headers.extend(others.map(|others| (SEC_WEBSOCKET_PROTOCOL, others)));
    headers.entry(AUTHORIZATION).or_insert(bearer);
}

/// Refuses what a page of another site asks for in the name of the browser's certificate.
///
/// A browser presents a certificate whoever's page makes the request. Other sites could not read the answers, but they
/// could create objects, and a WebSocket would even give them a shell. Pages on the user's own machine are let through:
/// they come from `kubectl proxy`, which passes their origin on. Tokens need no such check, as no browser adds them.
pub fn check_origin(request: &Request) -> StatusResult<()> {
    let Some(origin) = request.headers().get(ORIGIN) else { return Ok(()) };
    let origin = origin.to_str().ok().and_then(|origin| origin.parse::<Uri>().ok());
    let Some(origin) = origin.as_ref().and_then(Uri::authority) else { return Err(other_site()) };
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    let host = request.uri().authority().map(|authority| authority.as_str()).or(host).unwrap_or_default();
    let is_own = origin.as_str().eq_ignore_ascii_case(host);
    if is_own || ["localhost", "127.0.0.1", "[::1]"].contains(&origin.host()) { Ok(()) } else { Err(other_site()) }
}

fn other_site() -> Status {
    Status::new(403, "Forbidden", "cross-site requests cannot use the browser's client certificate; use a bearer token")
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn request(headers: &[(&str, &str)]) -> Request {
        let builder = Request::builder().uri("/api/v1/pods");
        headers
            .iter()
            .fold(builder, |builder, (name, value)| builder.header(*name, *value))
            .body(Body::empty())
            .unwrap()
    }

    #[test]
    fn certificates_do_not_work_for_other_sites() {
        let is_allowed = |origin: &str| check_origin(&request(&[("host", "s1:6443"), ("origin", origin)])).is_ok();
        assert!(is_allowed("https://s1:6443") && is_allowed("http://localhost:8001") && is_allowed("http://[::1]:80"));
        for other in ["https://example.org", "https://s1", "https://s1:6443.example.org", "null", ""] {
            assert!(!is_allowed(other), "{other}");
        }
        assert!(check_origin(&request(&[("host", "s1:6443")])).is_ok(), "no browser");
    }

    fn accepted(headers: &[(http::HeaderName, String)]) -> HeaderMap {
        let mut headers = headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect();
        accept_websocket_token(&mut headers);
        headers
    }

    #[test]
    fn a_token_among_the_protocols_is_one_in_a_header() {
        let token = format!("{TOKEN_PROTOCOL}{}", URL_SAFE_NO_PAD.encode("secret"));
        let told = accepted(&[(SEC_WEBSOCKET_PROTOCOL, format!("{token}, v5.channel.k8s.io"))]);
        assert_eq!(told[AUTHORIZATION], "Bearer secret");
        assert_eq!(told[SEC_WEBSOCKET_PROTOCOL], "v5.channel.k8s.io");
        let told = accepted(&[(SEC_WEBSOCKET_PROTOCOL, token), (AUTHORIZATION, "Bearer other".to_owned())]);
        assert_eq!(told[AUTHORIZATION], "Bearer other");
        assert!(!told.contains_key(SEC_WEBSOCKET_PROTOCOL));
    }
}
