//! Annotations of ingress controllers that keep clients out. The gateway cannot enforce them, so they close the Ingress.

/// Of the annotations of ingress-nginx.
pub(crate) const PREFIX: &str = "nginx.ingress.kubernetes.io/";

/// Annotations in these domains, and in those below them, are addressed to an ingress controller.
const CONTROLLERS: [&str; 24] = [
    // With ingress-nginx, Traefik, ALB and Application Gateway below it.
    "ingress.kubernetes.io",
    "apisix.apache.org",
    "appscode.com",
    "bfe-networks.net",
    "bluemix.net",
    "citrix.com",
    "f5.com",
    "getambassador.io",
    "haproxy-ingress.github.io",
    "haproxy.com",
    "haproxy.org",
    "haproxy.router.openshift.io",
    "higress.io",
    "ingress.cilium.io",
    "ingress.pomerium.io",
    "konghq.com",
    "netscaler.com",
    "networking.gke.io",
    "ngrok.com",
    "nginx.com",
    "nginx.org",
    "projectcontour.io",
    "traefik.io",
    "zalando.org",
];

/// Parts of the names of access rules.
const ACCESS_WORDS: [&str; 43] = [
    "access-control",
    "allow-list",
    "allow-source",
    "allowed_",
    "allowlist",
    "app-protect",
    "appid",
    "auth",
    "bind-",
    "blacklist",
    "block",
    "cidr",
    "client-ca",
    "conditions.",
    "config-backend",
    "config-frontend",
    "cr-backend",
    "deny",
    "frontendconfig",
    "frontend-port",
    "header-match",
    "http-frontend",
    "iam",
    "jwt",
    "methods",
    "middleware",
    "mtls",
    "oidc",
    "plugin",
    "polic",
    "prefix-lists",
    "request-del-header",
    "request-set-header",
    "security-group",
    "skipper-",
    "snis",
    "ssl-profile",
    "tcp-service",
    "tls.options",
    "verify-ca",
    "verify-client",
    "waf",
    "whitelist",
];

/// Parts of the names of those that only look like one.
const OTHER_WORDS: [&str; 11] = [
    "limit-whitelist",
    "manage-backend-security-group",
    "cors",
    "auth-realm",
    "referrer-policy",
    "content-security-policy",
    "feature-policy",
    "permissions-policy",
    "ssl-policy",
    "hsts",
    "skipper-loadbalancer",
];

/// Those of ingress-nginx that are left when the gateway has taken all that it enforces.
const OF_NGINX: [&str; 5] = [
    "auth-proxy-set-headers",
    "blacklist-source-range",
    "enable-global-auth",
    "enable-modsecurity",
    "enable-owasp-core-rules",
];

/// Directives of nginx that decide nothing about who gets a response.
const HARMLESS_DIRECTIVES: [&str; 22] = [
    "access_log",
    "add_header",
    "charset",
    "chunked_transfer_encoding",
    "client_body_buffer_size",
    "client_body_timeout",
    "client_header_buffer_size",
    "client_max_body_size",
    "error_log",
    "expires",
    "keepalive_timeout",
    "large_client_header_buffers",
    "more_clear_headers",
    "more_set_headers",
    "proxy_hide_header",
    "proxy_http_version",
    "proxy_redirect",
    "proxy_request_buffering",
    "send_timeout",
    "server_tokens",
    "sub_filter",
    "underscores_in_headers",
];

/// Request headers that a snippet may set: a backend trusts no login in them.
const HARMLESS_HEADERS: [&str; 7] =
    ["accept-encoding", "connection", "host", "upgrade", "x-forwarded-for", "x-forwarded-proto", "x-real-ip"];

/// The name of an annotation without its domain, if it is addressed to an ingress controller.
pub fn own_name(name: &str) -> Option<&str> {
    let Some((domain, own)) = name.split_once('/') else { return name.strip_prefix("traefik.") };
    let is_in = |known: &&str| domain.strip_suffix(known).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    CONTROLLERS.iter().any(is_in).then_some(own)
}

/// Whether an annotation may keep clients out in a way that the gateway does not.
pub fn is_unenforced(name: &str, value: &str) -> bool {
    let Some(own) = own_name(name).map(str::to_ascii_lowercase) else { return false };
    let (own, value) = (own.as_str(), value.trim());
    // These close by saying no.
    if own.starts_with("allow-any") || own.starts_with("allow-public") {
        return value != "true";
    }
    if ["", "false", "off", "none"].iter().any(|word| value.eq_ignore_ascii_case(word)) {
        return false;
    }
    if own.contains("snippet") {
        return !is_harmless_snippet(value);
    }
    if name.starts_with(PREFIX) {
        return OF_NGINX.contains(&own);
    }
    match own {
        "scheme" | "frontend-nlb-scheme" => value == "internal",
        "use-private-ip" | "override" => true,
        "router.pathmatcher" => value != "PathPrefix",
        "listen-ports" | "listen-ports-ssl" => {
            !value.split(|letter: char| !letter.is_ascii_digit()).any(|port| port == "80" || port == "443")
        }
        "router.entrypoints" | "frontend-entry-points" | "frontend.entrypoints" => {
            !value.split(',').any(|point| ["web", "websecure", "http", "https"].contains(&point.trim()))
        }
        _ if name.starts_with("konghq.com/headers.") => true,
        _ => ACCESS_WORDS.iter().any(|word| own.contains(word)) && !OTHER_WORDS.iter().any(|word| own.contains(word)),
    }
}

/// Whether such a rule holds for all paths of the host, also for those of other Ingresses.
pub fn is_for_host(name: &str) -> bool {
    ["server-snippet", "auth-tls-secret", "tls.options", "client-ca", "mutual-auth", "ssl-profile"]
        .iter()
        .any(|word| name.contains(word))
}

fn is_harmless_snippet(snippet: &str) -> bool {
    let (mut directives, mut quote, mut is_comment) = (vec![String::new()], None, false);
    let mut letters = snippet.chars();
    while let Some(letter) = letters.next() {
        let starts_word = directives.last().is_none_or(|last| last.is_empty() || last.ends_with(char::is_whitespace));
        match (letter, quote) {
            _ if is_comment => is_comment = letter != '\n',
            ('\\', _) => drop(letters.next()),
            (_, Some(end)) => quote = (letter != end).then_some(end),
            ('"' | '\'', None) if starts_word => quote = Some(letter),
            ('#', None) if starts_word => is_comment = true,
            ('{' | '}', None) => return false,
            (';', None) => directives.push(String::new()),
            _ => directives.last_mut().into_iter().for_each(|last| last.push(letter)),
        }
    }
    // Each ends with a semicolon. What does not is in another language, and may be anything.
    let is_complete = directives.pop().is_some_and(|rest| rest.trim().is_empty()) && quote.is_none();
    is_complete
        && directives.iter().all(|directive| {
            let mut words = directive.split_whitespace();
            match words.next().unwrap_or_default() {
                "proxy_set_header" => {
                    words.next().is_some_and(|it| HARMLESS_HEADERS.contains(&&*it.to_ascii_lowercase()))
                }
                word => {
                    let is_tuning =
                        word.starts_with("proxy_") && (word.ends_with("_timeout") || word.contains("buffer"));
                    HARMLESS_DIRECTIVES.contains(&word) || is_tuning || word.starts_with("gzip")
                }
            }
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn closes(line: &str) -> bool {
        let (name, value) = line.split_once(' ').unwrap();
        is_unenforced(&name.replace("NGINX/", PREFIX), value)
    }

    #[test]
    fn access_rules_of_all_controllers_close() {
        for line in [
            "traefik.ingress.kubernetes.io/router.middlewares default-login@kubernetescrd",
            "traefik.ingress.kubernetes.io/router.tls.options default-mtls@kubernetescrd",
            "traefik.ingress.kubernetes.io/router.entrypoints internal",
            "traefik.frontend.auth.basic a:b",
            "haproxy.org/auth-type basic-auth",
            "haproxy.org/allow-list 10.0.0.0/8",
            "haproxy.org/backend-config-snippet http-request deny",
            "haproxy-ingress.github.io/oauth oauth2_proxy",
            "haproxy.org/request-set-header X-User nobody",
            "haproxy-ingress.github.io/http-header-match X-Token: secret",
            "haproxy-ingress.github.io/tcp-service-port 5432",
            "haproxy-ingress.github.io/bind-ip-addr-http 10.0.0.1",
            "appgw.ingress.kubernetes.io/appgw-ssl-profile mutual",
            "traefik.ingress.kubernetes.io/router.pathmatcher Path",
            "nginx.org/listen-ports 8080",
            "konghq.com/override only-get",
            "konghq.com/plugins key-auth",
            "nginx.org/basic-auth-secret users",
            "nginx.org/location-snippets deny all;",
            "nginx.com/jwt-key key",
            "appprotect.f5.com/app-protect-enable True",
            "virtual-server.f5.com/whitelist-source-range 10.0.0.0/8",
            "alb.ingress.kubernetes.io/auth-type oidc",
            "alb.ingress.kubernetes.io/inbound-cidrs 10.0.0.0/8",
            "alb.ingress.kubernetes.io/scheme internal",
            "ingress.kubernetes.io/whitelist-source-range 10.0.0.0/8",
            "ingress.pomerium.io/allowed_domains [a.test]",
            "NGINX/enable-global-auth true",
            "NGINX/modsecurity-snippet SecRuleEngine On",
            "NGINX/server-snippet location /a { deny all; }",
            "NGINX/configuration-snippet add_header A b#c; return 403;",
            "NGINX/configuration-snippet add_header A it's; deny all; add_header B it's;",
            "NGINX/configuration-snippet proxy_set_header X-User \"\";",
        ] {
            assert!(closes(line), "{line}");
        }
    }

    #[test]
    fn what_keeps_nobody_out_does_not_close() {
        for line in [
            "traefik.ingress.kubernetes.io/router.entrypoints web, websecure",
            "traefik.ingress.kubernetes.io/router.tls true",
            "alb.ingress.kubernetes.io/auth-type none",
            "alb.ingress.kubernetes.io/scheme internet-facing",
            "alb.ingress.kubernetes.io/ssl-policy ELBSecurityPolicy-2016-08",
            "haproxy.org/cors-allow-methods GET",
            "haproxy.org/rate-limit-whitelist 10.0.0.0/8",
            "alb.ingress.kubernetes.io/listen-ports [{\"HTTPS\": 443}]",
            "konghq.com/strip-path true",
            "example.org/author me",
            "NGINX/enable-global-auth false",
            "NGINX/whitelist-source-range 10.0.0.0/8",
            "NGINX/configuration-snippet # deny all;\nmore_set_headers \"Content-Security-Policy: a; b\";\ngzip on;",
            "NGINX/configuration-snippet proxy_set_header Upgrade $http_upgrade;",
        ] {
            assert!(!closes(line), "{line}");
        }
    }
}
