//! Annotations of ingress-nginx, which most Ingresses carry that people have.

use copepod_api::StringMap;
use copepod_routes::{BackendProtocol, BackendTls, CorsPolicy, Redirect, Rewrite, RouteAction, SessionPersistence};

use crate::access_rules::{self, PREFIX};

/// Those that say how requests are served.
const FOLLOWED: [&str; 34] = [
    "affinity",
    "app-root",
    "backend-protocol",
    "canary",
    "canary-by-cookie",
    "canary-by-header",
    "canary-by-header-pattern",
    "canary-by-header-value",
    "canary-weight",
    "canary-weight-total",
    "cors-allow-credentials",
    "cors-allow-headers",
    "cors-allow-methods",
    "cors-allow-origin",
    "cors-expose-headers",
    "cors-max-age",
    "enable-cors",
    "force-ssl-redirect",
    "permanent-redirect",
    "permanent-redirect-code",
    "proxy-body-size",
    "rewrite-target",
    "session-cookie-expires",
    "session-cookie-max-age",
    "session-cookie-name",
    "ssl-redirect",
    "temporal-redirect",
    "temporal-redirect-code",
    "upstream-vhost",
    "use-regex",
    "whitelist-source-range",
    "allowlist-source-range",
    "x-forwarded-prefix",
    "enable-access-log",
];

/// Those that raise limits or change buffers that this gateway does not have.
const NEEDLESS: [&str; 13] = [
    "client-body-buffer-size",
    "http2-push-preload",
    "proxy-buffer-size",
    "proxy-buffering",
    "proxy-buffers-number",
    "proxy-busy-buffers-size",
    "proxy-connect-timeout",
    "proxy-http-version",
    "proxy-max-temp-file-size",
    "proxy-read-timeout",
    "proxy-request-buffering",
    "proxy-send-timeout",
    "websocket-services",
];

const ALLOW_LISTS: [&str; 2] = ["whitelist-source-range", "allowlist-source-range"];

const LARGEST_BODY: &str = "0";

/// The annotations of an Ingress.
#[derive(Clone, Copy, Debug)]
pub struct IngressAnnotations<'a>(pub &'a StringMap);

impl<'a> IngressAnnotations<'a> {
    pub(crate) fn get(self, name: &str) -> Option<&'a str> {
        self.0.get(&format!("{PREFIX}{name}")).filter(|value| !value.is_empty())
    }

    /// As ingress-nginx reads a flag.
    fn flag(self, name: &str) -> Option<bool> {
        match self.get(name)? {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
            "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
            _ => None,
        }
    }

    pub(crate) fn is_true(self, name: &str) -> bool {
        self.flag(name) == Some(true)
    }

    fn list(self, name: &str) -> Vec<String> {
        let items = self.get(name).into_iter().flat_map(|value| value.split(','));
        items.map(|item| item.trim().to_owned()).filter(|item| !item.is_empty()).collect()
    }

    /// The annotations that would change how requests are served, and do not.
    pub fn unserved(self) -> impl Iterator<Item = &'a str> {
        self.0.keys().filter(|name| match name.strip_prefix(PREFIX) {
            Some(own) => !FOLLOWED.contains(&own) && !NEEDLESS.contains(&own),
            None => access_rules::own_name(name).is_some(),
        })
    }

    /// The access rules that the gateway cannot enforce. With one of them nothing is served.
    pub fn unenforced(self) -> impl Iterator<Item = &'a str> {
        let is_empty_list = move |name: &str| {
            let own = name.strip_prefix(PREFIX).filter(|own| ALLOW_LISTS.contains(own));
            own.is_some_and(|own| self.get(own).is_some() && self.list(own).is_empty())
        };
        let all =
            self.0.iter().filter(move |(name, value)| access_rules::is_unenforced(name, value) || is_empty_list(name));
        all.map(|(name, _)| name)
    }

    pub fn has_allow_list(self) -> bool {
        ALLOW_LISTS.iter().any(|name| self.get(name).is_some())
    }

    /// Why the Ingress is closed.
    pub fn closure(self) -> Option<String> {
        self.unenforced()
            .next()
            .map(|name| format!("the gateway cannot enforce the access rule in the annotation {name}"))
    }

    /// Whether plain requests are redirected. They are where TLS is there, unless somebody says otherwise.
    pub fn redirects(self, has_tls: bool) -> bool {
        self.is_true("force-ssl-redirect") || has_tls && self.get("ssl-redirect") != Some("false")
    }

    /// Paths are patterns.
    pub fn has_patterns(self) -> bool {
        self.is_true("use-regex") || self.get("rewrite-target").is_some_and(|target| target.contains('$'))
    }

    /// What pods speak, if it is said here. The pods' certificate is not looked at, as with ingress-nginx.
    pub fn backend_protocol(self) -> Option<(BackendProtocol, Option<BackendTls>)> {
        let tls = || Some(BackendTls { is_unverified: true, ..BackendTls::default() });
        match self.get("backend-protocol")?.to_ascii_uppercase().as_str() {
            "HTTPS" => Some((BackendProtocol::Http1, tls())),
            "GRPC" => Some((BackendProtocol::H2c, None)),
            "GRPCS" => Some((BackendProtocol::H2c, tls())),
            _ => Some((BackendProtocol::Http1, None)),
        }
    }

    /// Where requests for `/` are sent.
    pub fn app_root(self) -> Option<Redirect> {
        let path = self.get("app-root").filter(|path| path.starts_with('/'))?;
        let path = copepod_routes::PathRewrite::Full(path.to_owned());
        Some(Redirect { path: Some(path), status: 302, ..Redirect::default() })
    }

    /// Changes an action as the annotations say.
    pub fn apply(self, action: &mut RouteAction) {
        let text = |name: &str| self.get(name).map(str::to_owned);
        let list = |name: &str| self.list(name);
        let path = self.get("rewrite-target").map(|target| match target.contains('$') {
            true => copepod_routes::PathRewrite::Pattern(target.to_owned()),
            false => copepod_routes::PathRewrite::Full(target.to_owned()),
        });
        let host = text("upstream-vhost");
        if path.is_some() || host.is_some() {
            action.rewrite = Some(Rewrite { host, path });
        }
        if let Some(prefix) = text("x-forwarded-prefix") {
            action.request_headers.set.insert("x-forwarded-prefix".to_owned(), prefix);
        }
        action.body_bytes_max = bytes(self.get("proxy-body-size").unwrap_or(LARGEST_BODY)).unwrap_or_default();
        action.allowed_clients = ALLOW_LISTS.into_iter().flat_map(list).collect();
        action.has_access_log = self.is_true("enable-access-log");
        if self.is_true("enable-cors") {
            let or = |list: Vec<String>, usual: &str| {
                if list.is_empty() { usual.split(", ").map(str::to_owned).collect() } else { list }
            };
            let mut origins = or(list("cors-allow-origin"), "*");
            origins.retain(|origin| origin == "*" || !origin.replacen("://*.", "://", 1).contains('*'));
            // ingress-nginx sends a literal `*`, with which browsers send no credentials.
            let is_any = origins.iter().any(|origin| origin == "*");
            action.cors = Some(CorsPolicy {
                allow_origins: origins,
                has_one_label_wildcards: true,
                allow_methods: or(list("cors-allow-methods"), "GET, PUT, POST, DELETE, PATCH, OPTIONS"),
                allow_headers: or(
                    list("cors-allow-headers"),
                    "DNT, Keep-Alive, User-Agent, X-Requested-With, If-Modified-Since, Cache-Control, Content-Type, Range, Authorization",
                ),
                expose_headers: list("cors-expose-headers"),
                allow_credentials: !is_any && self.flag("cors-allow-credentials") != Some(false),
                max_age_seconds: self.get("cors-max-age").and_then(|age| age.parse().ok()).unwrap_or(1_728_000),
            });
        }
        if self.get("affinity") == Some("cookie") {
            let age = self.get("session-cookie-max-age").or_else(|| self.get("session-cookie-expires"));
            action.session = Some(SessionPersistence {
                name: text("session-cookie-name").unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
                is_header: false,
                lifetime_seconds: age.and_then(|age| age.parse().ok()).unwrap_or_default(),
            });
        }
    }

    /// The address that all requests are sent to: a scheme, a host and a path.
    pub fn redirect(self) -> Option<Redirect> {
        let (url, code, usual) = match self.get("permanent-redirect") {
            Some(url) => (url, "permanent-redirect-code", 301),
            None => (self.get("temporal-redirect")?, "temporal-redirect-code", 302),
        };
        let (scheme, rest) = url.split_once("://")?;
        let (host, path) = rest.find(['/', '?']).map_or((rest, ""), |at| rest.split_at(at));
        let (host, port) = match host.rsplit_once(':') {
            Some((host, port)) => (host, Some(port.parse().ok()?)),
            None => (host, None),
        };
        Some(Redirect {
            scheme: Some(scheme.to_owned()),
            host: Some(host.to_owned()),
            port,
            path: (!path.is_empty()).then(|| copepod_routes::PathRewrite::Full(path.to_owned())),
            is_for_plain_requests: false,
            status: self.get(code).and_then(|code| code.parse().ok()).unwrap_or(usual),
        })
    }
}

/// As nginx has it: `8m`, `100k`, `1g`; zero for no limit.
fn bytes(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let unit = text.chars().next_back()?;
    let shift = match unit {
        'k' => 10,
        'm' => 20,
        'g' => 30,
        _ => return text.parse().ok(),
    };
    text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(1 << shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn annotations(pairs: &[(&str, &str)]) -> StringMap {
        let map: serde_json::Map<String, serde_json::Value> =
            pairs.iter().map(|(name, value)| (format!("{PREFIX}{name}"), (*value).into())).collect();
        serde_json::from_value(map.into()).unwrap()
    }

    #[test]
    fn what_is_not_followed_is_named_and_guards_close() {
        let said = annotations(&[("proxy-read-timeout", "600"), ("server-snippet", "a"), ("auth-url", "http://a/")]);
        let said = IngressAnnotations(&said);
        assert_eq!(said.unserved().count(), 2);
        assert_eq!(said.unenforced().next(), Some("nginx.ingress.kubernetes.io/auth-url"));
    }

    #[test]
    fn sizes_and_addresses_are_read_as_nginx_does() {
        assert_eq!((bytes("8m"), bytes("0"), bytes("1G"), bytes("x")), (Some(8 << 20), Some(0), Some(1 << 30), None));
        let said = annotations(&[("permanent-redirect", "https://new.test:8443/a?b")]);
        let redirect = IngressAnnotations(&said).redirect().unwrap();
        assert_eq!((redirect.host.as_deref(), redirect.port, redirect.status), (Some("new.test"), Some(8443), 301));
    }
}
