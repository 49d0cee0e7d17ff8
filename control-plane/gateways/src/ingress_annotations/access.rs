//! The annotations that decide who gets a response: address lists, logins, client certificates and rate limits.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{CollectMap, validation::names};
use copepod_routes::{AccessRules, BasicAuth, ClientCertificateRule, ClientRateLimit, ForwardAuth};

use super::{
    IngressOptions,
    reader::{
        AnnotationReader, Parsed, expected, is_range, list, number, one_of, ranges, template, token, url, url_template,
    },
};
use crate::access_rules::PREFIX;

/// Where `auth-url` leads, unless that is the request's own host.
#[derive(Clone, Debug)]
pub struct AuthServer {
    pub host: String,
    pub port: u16,
    pub has_tls: bool,
}

/// What oauth2-proxy, Authelia and their like read. A client's own values must never reach them.
const AUTH_HEADERS: [(&str, &str); 8] = [
    ("x-original-url", "$scheme://$http_host$request_uri"),
    ("x-original-uri", "$request_uri"),
    ("x-original-method", "$request_method"),
    ("x-auth-request-redirect", "$request_uri"),
    ("x-forwarded-host", "$http_host"),
    ("x-forwarded-uri", "$request_uri"),
    ("x-forwarded-method", "$request_method"),
    ("x-scheme", "$scheme"),
];

/// Each is filled in for every request.
const SNIPPET_HEADERS_MAX: usize = 16;

/// `NAME` or `NAMESPACE/NAME`. As in ingress-nginx by default, other namespaces' Secrets are out of reach.
pub fn secret(text: &str, namespace: &str) -> Parsed<String> {
    let (own, name) = text.split_once('/').unwrap_or((namespace, text));
    let is_valid = own == namespace && names::dns_subdomain(name).is_ok();
    expected(is_valid.then(|| name.to_owned()), &format!("the name of a Secret in the namespace {namespace}"))
}

impl IngressOptions {
    pub(super) fn read_access(&mut self, reader: &mut AnnotationReader<'_>, namespace: &str) {
        let name = ["allowlist-source-range", "whitelist-source-range"];
        if let [Some(one), Some(other)] =
            name.map(|name| reader.left.get(name).map(|text| BTreeSet::from_iter(list(text))))
        {
            reader.text(name[1]);
            if one != other {
                reader.close(name[0], "whitelist-source-range has other ranges; remove one of them");
            }
        }
        let name = if reader.left.contains_key(name[0]) { name[0] } else { name[1] };
        let allowed =
            reader.rule(name, |text| expected(Some(list(text)).filter(|it| !it.is_empty()), "a list of CIDRs"));
        self.action.allowed_clients = allowed.unwrap_or_default();
        if let Some(range) = self.action.allowed_clients.iter().find(|range| !is_range(range)) {
            reader.notices.push(format!("{PREFIX}{name}: {range:.60} is not a CIDR, and matches no client"));
        }
        let mut access = AccessRules {
            denied_clients: reader.rule("denylist-source-range", ranges).unwrap_or_default(),
            basic_auth: self.basic_auth(reader, namespace),
            forward_auth: self.forward_auth(reader),
            ..AccessRules::default()
        };
        let satisfy = reader.option("satisfy", |text| one_of(text, &["any", "all"]));
        access.satisfies_any = satisfy == Some("any") && access.has_login();
        self.action.access = (access != AccessRules::default()).then(|| Box::new(access));
        self.action.rate_limit = rate_limit(reader).map(Box::new);

        // The rule for client certificates is the host's, also where it cannot be applied.
        let earlier = reader.closure.take();
        self.client_certificate = client_certificate(reader, namespace);
        self.closes_host = reader.closure.is_some();
        reader.closure = reader.closure.take().or(earlier);
    }

    fn basic_auth(&mut self, reader: &mut AnnotationReader<'_>, namespace: &str) -> Option<BasicAuth> {
        reader.rule("auth-type", |text| one_of(text, &["basic"]))?;
        let Some(name) = reader.rule("auth-secret", |text| secret(text, namespace)) else {
            reader.close("auth-type", "auth-secret is missing");
            return None;
        };
        let kind = reader.rule("auth-secret-type", |text| one_of(text, &["auth-file", "auth-map"]));
        let file = format!("{namespace}/{name}+{}", kind.unwrap_or("auth-file"));
        self.users = Some((name, kind == Some("auth-map")));
        let realm = reader.text("auth-realm").unwrap_or_default().trim_matches('"');
        Some(BasicAuth {
            file,
            realm: realm.replace(|letter: char| letter.is_control() || "\"\\".contains(letter), " "),
        })
    }

    fn forward_auth(&mut self, reader: &mut AnnotationReader<'_>) -> Option<ForwardAuth> {
        let url = reader.rule("auth-url", url)?;
        let mut auth = ForwardAuth {
            target: if url.rest.starts_with(['/', '$']) { url.rest.to_owned() } else { format!("/{}", url.rest) },
            method: Some(reader.rule("auth-method", token).unwrap_or_else(|| "GET".to_owned())),
            request_headers: AUTH_HEADERS
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect_map(),
            always_sets_cookies: reader.is_true("auth-always-set-cookie"),
            ..ForwardAuth::default()
        };
        // Another variable there would let the client choose who is asked.
        if !url.rest.starts_with('$') || url.rest.starts_with("$request_uri") || url.rest.starts_with("$uri") {
            self.read_auth_server(reader, &url, &mut auth);
        } else {
            reader.close("auth-url", "its host may be $host, and have no other variable");
        }
        let names = |text| list(text).iter().map(|name| token(&name.to_ascii_lowercase())).collect();
        auth.response_headers = Some(reader.rule("auth-response-headers", names).unwrap_or_default());
        let redirect = reader.option("auth-request-redirect", url_template);
        auth.request_headers.extend(redirect.map(|url| ("x-auth-request-redirect".to_owned(), url)));
        auth.request_headers.extend(reader.rule("auth-snippet", snippet_headers).unwrap_or_default());
        if let Some(page) = reader.option("auth-signin", url_template) {
            let parameter = reader.option("auth-signin-redirect-param", token).unwrap_or_else(|| "rd".to_owned());
            let back = format!("{parameter}=$scheme://$http_host$escaped_request_uri");
            auth.sign_in = Some(match page.split_once('?') {
                Some((_, query)) if query.split('&').any(|it| it.starts_with(&format!("{parameter}="))) => page,
                Some(_) => format!("{page}&{back}"),
                None => format!("{page}?{back}"),
            });
        }
        for name in ["auth-keepalive", "auth-keepalive-requests", "auth-keepalive-timeout"] {
            reader.accept(name, &[]);
        }
        Some(auth)
    }

    fn read_auth_server(
        &mut self,
        reader: &mut AnnotationReader<'_>,
        url: &super::UrlParts<'_>,
        auth: &mut ForwardAuth,
    ) {
        if ["$host", "$http_host", "$best_http_host"].contains(&url.host) && url.port.is_none() {
            return;
        }
        let (host, has_tls) = (url.host.trim_end_matches('.').to_ascii_lowercase(), url.scheme != "http");
        if names::dns_subdomain(&host).is_err() {
            return reader.close("auth-url", "its host must be a DNS name, an IPv4 address, or $host without a port");
        }
        auth.host = Some(host.clone());
        // Closed until the server is known.
        auth.backend = Some(String::new());
        self.auth_server = Some(AuthServer { host, port: url.port.unwrap_or(if has_tls { 443 } else { 80 }), has_tls });
    }
}

/// The manuals of Authelia and authentik use a snippet to set a header.
fn snippet_headers(snippet: &str) -> Parsed<BTreeMap<String, String>> {
    let lines = snippet.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let header = |line: &str| {
        let words = line.strip_prefix("proxy_set_header ").and_then(|rest| rest.strip_suffix(';'));
        let words = words.filter(|words| !words.contains(';')).and_then(|words| words.trim().split_once(' '));
        let (name, value) = expected(words, "only lines of the form `proxy_set_header NAME VALUE;`")?;
        Ok((token(&name.to_ascii_lowercase())?, template(value.trim().trim_matches(['"', '\'']))?))
    };
    expected((lines.clone().count() <= SNIPPET_HEADERS_MAX).then_some(()), "at most 16 headers")?;
    lines.map(header).collect()
}

/// With the name of the Secret that has the CAs.
fn client_certificate(reader: &mut AnnotationReader<'_>, namespace: &str) -> Option<(String, ClientCertificateRule)> {
    let mode = reader.rule("auth-tls-verify-client", |text| one_of(text, &["on", "off", "optional", "optional_no_ca"]));
    if mode == Some("off") {
        reader.accept("auth-tls-secret", &[]);
        return None;
    }
    let Some(name) = reader.rule("auth-tls-secret", |text| secret(text, namespace)) else {
        if mode == Some("on") || reader.left.contains_key("auth-tls-match-cn") {
            reader.close("auth-tls-verify-client", "auth-tls-secret is missing");
        }
        return None;
    };
    // The rule is copied into every host.
    let short = |text: String| expected((text.len() <= 1024).then_some(text), "at most 1024 bytes");
    let rule = ClientCertificateRule {
        file: format!("{namespace}/{name}+ca"),
        allows_missing: mode.is_some_and(|mode| mode != "on"),
        allows_invalid: mode == Some("optional_no_ca"),
        n_intermediates_max: reader.rule("auth-tls-verify-depth", number).unwrap_or(1) as usize,
        subject: reader.rule("auth-tls-match-cn", |pattern| short(format!(".*(?:{pattern}).*"))),
        is_passed_to_pods: reader.is_true("auth-tls-pass-certificate-to-upstream"),
        error_page: reader.option("auth-tls-error-page", |text| short(url_template(text)?)),
    };
    Some((name, rule))
}

fn rate_limit(reader: &mut AnnotationReader<'_>) -> Option<ClientRateLimit> {
    let [per_second, per_minute, concurrent] =
        ["limit-rps", "limit-rpm", "limit-connections"].map(|name| reader.option(name, number).unwrap_or(0));
    if [per_second, per_minute, concurrent] == [0; 3] {
        return None;
    }
    let exempt = reader.option("limit-allowlist", ranges).or_else(|| reader.option("limit-whitelist", ranges));
    Some(ClientRateLimit {
        per_second,
        per_minute,
        concurrent,
        burst_multiplier: reader.option("limit-burst-multiplier", number).filter(|it| *it > 0).unwrap_or(5),
        exempt_clients: exempt.unwrap_or_default(),
        status: reader.option("limit-req-status-code", error_status).unwrap_or(503),
    })
}

pub fn error_status(text: &str) -> Parsed<u16> {
    expected(text.parse().ok().filter(|status| (400..600).contains(status)), "a status from 400 to 599")
}
