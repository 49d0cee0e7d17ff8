//! Where a redirect leads. Whether to follow it, and with which credentials, is the caller's decision.

use http::{HeaderMap, Uri, header::LOCATION};
use url::Url;

/// The target of a response to a request for `from`.
pub fn target(from: &Uri, headers: &HeaderMap) -> Result<Uri, String> {
    let location = headers.get(LOCATION).ok_or("the Location header is missing")?;
    resolve(from, &String::from_utf8_lossy(location.as_bytes()))
}

/// Resolves a reference (RFC 3986, section 5) to an HTTP or HTTPS URL without a fragment or credentials.
pub fn resolve(from: &Uri, location: &str) -> Result<Uri, String> {
    let invalid = |error: &dyn std::fmt::Display| format!("invalid Location {location:?}: {error}");
    let url = Url::parse(&from.to_string()).and_then(|from| from.join(location)).map_err(|error| invalid(&error))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(format!("unsupported protocol scheme {:?}", url.scheme()));
    }
    let rest = &url[url::Position::BeforeHost..url::Position::AfterQuery];
    format!("{}://{rest}", url.scheme()).parse().map_err(|error| invalid(&error))
}

/// The port of an HTTP or HTTPS URL, whether or not it is written.
pub fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if is_tls(url) { 443 } else { 80 })
}

pub fn is_tls(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// Whether scheme, host and port are equal, so that credentials for one URL may be sent to the other.
pub fn is_same_origin(one: &Uri, other: &Uri) -> bool {
    let origin = |url: &Uri| (is_tls(url), url.host().map(str::to_ascii_lowercase), port(url));
    origin(one) == origin(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_resolved_as_in_rfc_3986() {
        let from = Uri::from_static("http://a:81/b/c/d;p?q");
        for (location, expected) in [
            ("g", "http://a:81/b/c/g"),
            ("./g", "http://a:81/b/c/g"),
            ("../g", "http://a:81/b/g"),
            ("../../../g/.", "http://a:81/g/"),
            ("/./g", "http://a:81/g"),
            ("//g", "http://g/"),
            ("?y", "http://a:81/b/c/d;p?y"),
            ("", "http://a:81/b/c/d;p?q"),
            ("g?y/../x#s", "http://a:81/b/c/g?y/../x"),
            ("/login?next=https://b/", "http://a:81/login?next=https://b/"),
            ("x y/ä", "http://a:81/b/c/x%20y/%C3%A4"),
            ("HTTPS://me:pw@[::1]:8443?q", "https://[::1]:8443/?q"),
            // A presigned URL keeps its encoding.
            ("https://cdn/a%2Fb?sig=x%2By%3D&k=a+b~", "https://cdn/a%2Fb?sig=x%2By%3D&k=a+b~"),
        ] {
            assert_eq!(resolve(&from, location).unwrap().to_string(), expected, "{location}");
        }
        assert_eq!(resolve(&from, "file:///x").unwrap_err(), "unsupported protocol scheme \"file\"");
        assert!(resolve(&from, "http://b:port/").unwrap_err().contains("invalid port"));
        assert!(target(&from, &HeaderMap::new()).unwrap_err().contains("missing"));
    }

    #[test]
    fn an_origin_is_a_scheme_a_host_and_a_port() {
        let is_same = |other| is_same_origin(&Uri::from_static("https://a:443/x"), &Uri::from_static(other));
        assert_eq!(
            ["https://A/y", "http://a:443/", "https://a:444/", "https://b/"].map(is_same),
            [true, false, false, false]
        );
    }
}
