//! The annotations about the way to a pod and back: protocol, timeouts, affinity, headers and CORS.

use copepod_api::validation::names;
use copepod_routes::{BackendProtocol, CorsPolicy, PodTimeouts, Rewrite, SessionPersistence};

use super::{
    IngressOptions,
    access::secret,
    reader::{
        AnnotationReader, Parsed, expected, flag, list, number, on_or_off, one_of, seconds, size, template, token,
    },
};
use crate::access_rules::PREFIX;

/// As in ingress-nginx.
const TIMEOUT_SECONDS: u32 = 60;
const RESPONSE_BUFFER_BYTES: u64 = 1 << 30;

/// `proxy-ssl-*`: the gateway's certificate for pods, and whether it verifies theirs.
#[derive(Clone, Debug, Default)]
pub struct PodTlsOptions {
    pub secret: Option<String>,
    pub verifies: bool,
    pub name: Option<String>,
}

impl IngressOptions {
    pub(super) fn read_proxying(&mut self, reader: &mut AnnotationReader<'_>, namespace: &str) {
        self.read_protocol(reader, namespace);
        let action = &mut self.action;
        let limits_streams = reader.left.contains_key("proxy-read-timeout");
        action.pod_timeouts = Some(PodTimeouts {
            connect: reader.option("proxy-connect-timeout", seconds).unwrap_or(0),
            send: reader.option("proxy-send-timeout", seconds).unwrap_or(TIMEOUT_SECONDS),
            read: reader.option("proxy-read-timeout", seconds).unwrap_or(TIMEOUT_SECONDS),
            limits_streams,
        });
        action.body_bytes_max = reader.option("proxy-body-size", size).unwrap_or(0);
        action.buffers_requests = reader.option("proxy-request-buffering", on_or_off);
        let buffer_bytes = reader.option("proxy-max-temp-file-size", size).unwrap_or(RESPONSE_BUFFER_BYTES);
        action.response_buffer_bytes =
            (reader.option("proxy-buffering", on_or_off) == Some(true)).then_some(buffer_bytes);
        action.has_access_log = reader.is_true("enable-access-log");
        let host = reader.option("upstream-vhost", plain);
        action.rewrite = host.map(|host| Rewrite { host: Some(host), ..Rewrite::default() });
        let prefix = reader.option("x-forwarded-prefix", plain);
        action.request_headers.set.extend(prefix.map(|prefix| ("x-forwarded-prefix".to_owned(), prefix)));
        action.hash_by = reader.option("upstream-hash-by", template);
        action.cors = cors(reader);
        if reader.option("affinity", |text| one_of(text, &["cookie"])).is_some() {
            self.cookie_path = reader.option("session-cookie-path", plain);
            action.session = Some(session(reader));
        }
    }

    fn read_protocol(&mut self, reader: &mut AnnotationReader<'_>, namespace: &str) {
        let name = "backend-protocol";
        if reader.left.get(name).is_some_and(|value| value.eq_ignore_ascii_case("FCGI")) {
            reader.text(name);
            reader.close(name, "FCGI is not supported; put a web server in front of the application");
        }
        self.protocol = reader.option(name, |text| one_of(text, &["HTTP", "HTTPS", "GRPC", "GRPCS"])).map(|word| {
            (if word.starts_with("GRPC") { BackendProtocol::H2c } else { BackendProtocol::Http1 }, word.ends_with('S'))
        });
        self.passes_tls = reader.is_true("ssl-passthrough");
        if self.passes_tls {
            // For requests that the gateway does read.
            self.protocol = Some((self.protocol.map(|(protocol, _)| protocol).unwrap_or_default(), true));
        }
        if self.protocol.is_none_or(|(_, has_tls)| !has_tls) {
            return;
        }
        let dns_name = |text: &str| names::dns_subdomain(text).map(|()| text.to_owned());
        self.pod_tls = PodTlsOptions {
            secret: reader.rule("proxy-ssl-secret", |text| secret(text, namespace)),
            verifies: reader.rule("proxy-ssl-verify", |text| one_of(text, &["on", "off"])) == Some("on"),
            name: reader.rule("proxy-ssl-name", dns_name),
        };
        if self.pod_tls.verifies && self.pod_tls.secret.is_none() {
            reader.close("proxy-ssl-verify", "proxy-ssl-secret is missing");
        }
        reader.accept("proxy-ssl-server-name", if self.pod_tls.name.is_some() { &["on"] } else { &["off"] });
    }
}

/// A value for a header, or for an attribute of a cookie.
fn plain(text: &str) -> Parsed<String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && !b"$;".contains(&byte));
    expected(is_plain.then(|| text.to_owned()), "a text without spaces, semicolons or variables")
}

/// Without the cookie's path, which may be another for each path of the Ingress.
fn session(reader: &mut AnnotationReader<'_>) -> SessionPersistence {
    reader.accept("affinity-mode", &["balanced", "persistent"]);
    reader.accept("affinity-canary-behavior", &["sticky"]);
    reader.accept("session-cookie-change-on-failure", &["true"]);
    let [max_age, expires] =
        ["session-cookie-max-age", "session-cookie-expires"].map(|name| reader.option(name, number));
    let same_site = reader.option("session-cookie-samesite", |text| one_of(text, &["None", "Lax", "Strict"]));
    let attributes = [
        reader.option("session-cookie-domain", plain).map(|domain| format!("; Domain={domain}")),
        same_site.map(|word| format!("; SameSite={word}")),
        reader.is_true("session-cookie-secure").then(|| "; Secure".to_owned()),
    ];
    SessionPersistence {
        name: reader.option("session-cookie-name", token).unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
        is_header: false,
        lifetime_seconds: max_age.or(expires).unwrap_or(0).into(),
        attributes: Some(attributes.into_iter().flatten().collect()),
    }
}

fn cors(reader: &mut AnnotationReader<'_>) -> Option<CorsPolicy> {
    if !reader.is_true("enable-cors") {
        return None;
    }
    let mut items = |name, usual| list(reader.text(name).unwrap_or(usual));
    let allow_methods = items("cors-allow-methods", "GET, PUT, POST, DELETE, PATCH, OPTIONS");
    let allow_headers = items(
        "cors-allow-headers",
        "DNT, Keep-Alive, User-Agent, X-Requested-With, If-Modified-Since, Cache-Control, Content-Type, Range, Authorization",
    );
    let expose_headers = items("cors-expose-headers", "");
    let is_origin = |it: &String| it == "*" || it.contains("://") && !it.replacen("://*.", "://", 1).contains('*');
    let (allow_origins, invalid): (Vec<_>, Vec<_>) = items("cors-allow-origin", "*").into_iter().partition(is_origin);
    if let Some(origin) = invalid.first() {
        reader.notices.push(format!("{PREFIX}cors-allow-origin: {origin:.80} is ignored: expected SCHEME://HOST"));
    }
    // ingress-nginx sends a literal `*`, with which browsers send no credentials.
    let is_any = allow_origins.iter().any(|origin| origin == "*");
    Some(CorsPolicy {
        allow_origins,
        allow_methods,
        allow_headers,
        expose_headers,
        allow_credentials: reader.option("cors-allow-credentials", flag) != Some(false) && !is_any,
        max_age_seconds: reader.option("cors-max-age", number).unwrap_or(1_728_000),
        has_one_label_wildcards: true,
    })
}
