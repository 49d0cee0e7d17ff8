//! The matches and actions of a host that Ingresses have made, as rules of HTTPRoutes.

use std::collections::BTreeSet;

use copepod_routes::{PathMatch, PathRewrite, RouteAction, RouteMatch, SessionPersistence, TextMatch, VirtualHost};
use serde_json::{Value, json};

use super::without_empty;

pub fn of_host(host: &VirtualHost, is_tls: bool, warnings: &mut BTreeSet<String>) -> Result<Vec<Value>, String> {
    let mut rules = Vec::new();
    for wanted in &host.matches {
        let action = &host.actions[wanted.action];
        warnings.extend(losses(action).map(|loss| format!("{}: {loss}", action.route)));
        rules.push(rule(wanted, action, is_tls).map_err(|why| format!("{}: {why}", action.route))?);
    }
    Ok(rules)
}

fn losses(action: &RouteAction) -> impl Iterator<Item = &'static str> {
    let speaks = |mark: &str| action.backends.iter().any(|backend| backend.backend.contains(mark));
    let has_own_timeouts = action.pod_timeouts.is_some_and(|it| it.limits_streams || (it.connect, it.send) != (0, 60));
    let location = action.redirect.as_ref().and_then(|redirect| redirect.location.as_ref());
    let cookie = action.session.as_ref().and_then(|session| session.attributes.as_ref());
    let all = [
        (has_own_timeouts, "the proxy timeouts are not converted"),
        (action.rate_limit.is_some(), "rate limits are not converted"),
        (action.hash_by.is_some(), "upstream-hash-by is not converted"),
        (action.compresses, "compression is not converted"),
        (action.response_rewrites.is_some(), "proxy-redirect and proxy-cookie annotations are not converted"),
        (cookie.is_some_and(|it| it != "; Path=/"), "the session cookie gets Path=/ and SameSite=Lax"),
        (location.is_some_and(|it| !it.ends_with("$request_uri")), "the redirect now keeps the query of the request"),
        (action.body_bytes_max > 0, "proxy-body-size is not converted: request bodies may have any size"),
        (action.has_access_log, "enable-access-log is not converted"),
        (speaks("+H2c"), "backend-protocol: give the Service's port `appProtocol: kubernetes.io/h2c`"),
        (speaks("+tls"), "backend-protocol: give the Service a BackendTLSPolicy"),
    ];
    all.into_iter().filter(|(is_lost, _)| *is_lost).map(|(_, loss)| loss)
}

fn rule(wanted: &RouteMatch, action: &RouteAction, is_tls: bool) -> Result<Value, String> {
    if let Some(reason) = &action.closed {
        return Err(reason.clone());
    }
    if let Some(template) = inexpressible(action) {
        return Err(format!("an HTTPRoute cannot express {template}; keep it as an Ingress"));
    }
    let (path, rewrite) = paths(&wanted.path, action.rewrite.as_ref().and_then(|rewrite| rewrite.path.as_ref()))?;
    let headers = wanted.headers.iter().map(|(name, text)| match text {
        TextMatch::Exact(value) => json!({"name": name, "value": value}),
        TextMatch::Pattern(value) => json!({"name": name, "type": "RegularExpression", "value": value}),
    });
    let matches = [without_empty(json!({"path": path, "headers": Value::from_iter(headers)}))];
    if let Some(to) = action.redirect.as_ref().filter(|to| !(to.is_for_plain_requests && is_tls)) {
        let (_, path) = paths(&wanted.path, to.path.as_ref())?;
        let to =
            json!({"scheme": to.scheme, "hostname": to.host, "port": to.port, "path": path, "statusCode": to.status});
        return Ok(
            json!({"matches": matches, "filters": [{"type": "RequestRedirect", "requestRedirect": without_empty(to)}]}),
        );
    }
    Ok(without_empty(json!({
        "matches": matches, "filters": filters(action, rewrite), "backendRefs": backends(action)?,
        "sessionPersistence": action.session.as_ref().map(session),
    })))
}

/// A redirect or a rewrite that has more than the filters of an HTTPRoute do.
fn inexpressible(action: &RouteAction) -> Option<&str> {
    let redirect = action.redirect.as_ref().and_then(|redirect| {
        let location = redirect.location.as_deref()?;
        let rest = location.split_once("://")?.1.trim_start_matches("$http_host").trim_start_matches("$host");
        let is_plain = match rest.strip_suffix("$request_uri") {
            Some(host) => !host.contains(['$', '/']),
            None => !rest.contains(['$', '?', '#']),
        };
        (!is_plain).then_some(location)
    });
    let target = action.rewrite.as_ref().and_then(|rewrite| rewrite.target.as_deref());
    redirect.or(target.filter(|target| !target.starts_with('/') || target.contains('?')))
}

/// The path that a rule matches, and what becomes of it.
fn paths(path: &PathMatch, rewrite: Option<&PathRewrite>) -> Result<(Value, Value), String> {
    let or_root = |prefix: &str| if prefix.is_empty() { "/".to_owned() } else { prefix.to_owned() };
    let rewrite = match rewrite {
        None => Value::Null,
        Some(PathRewrite::Full(to)) => json!({"type": "ReplaceFullPath", "replaceFullPath": to}),
        Some(PathRewrite::Prefix(to)) => json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": or_root(to)}),
        Some(PathRewrite::Pattern(target)) => {
            let (from, to) = replaced_prefix(path, target).ok_or_else(|| {
                format!("rewrite-target {target}: an HTTPRoute replaces prefixes only, as /shop(/|$)(.*) to /$2 does")
            })?;
            return paths(&PathMatch::Prefix(from.to_owned()), Some(&PathRewrite::Prefix(to.to_owned())));
        }
    };
    let path = match path {
        PathMatch::Exact(path) => json!({"type": "Exact", "value": path}),
        PathMatch::Prefix(path) => json!({"type": "PathPrefix", "value": or_root(path)}),
        PathMatch::Pattern(path) => json!({"type": "RegularExpression", "value": path}),
    };
    Ok((path, rewrite))
}

/// The prefixes before and after, if pattern and target are one of the usual ways to replace one.
fn replaced_prefix<'a>(path: &'a PathMatch, target: &'a str) -> Option<(&'a str, &'a str)> {
    let PathMatch::Pattern(pattern) = path else { return None };
    let pattern = pattern.trim_start_matches("(?i)").trim_end_matches(".*");
    let ways = [("(/|$)(.*)", "/$2"), ("/?(.*)", "/$1"), ("/(.*)", "/$1")];
    let (from, to) =
        ways.iter().find_map(|(rest, group)| pattern.strip_suffix(rest).zip(target.strip_suffix(group)))?;
    from.chars()
        .chain(to.chars())
        .all(|letter| letter.is_ascii_alphanumeric() || "/-_.".contains(letter))
        .then_some((from, to))
}

fn filters(action: &RouteAction, path: Value) -> Vec<Value> {
    let mut filters = Vec::new();
    if let Some(rewrite) = &action.rewrite {
        filters.push(
            json!({"type": "URLRewrite", "urlRewrite": without_empty(json!({"hostname": rewrite.host, "path": path}))}),
        );
    }
    if !action.request_headers.set.is_empty() {
        let set: Value =
            action.request_headers.set.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
        filters.push(json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": set}}));
    }
    if let Some(cors) = &action.cors {
        let cors = json!({
            "allowOrigins": cors.allow_origins, "allowMethods": cors.allow_methods, "allowHeaders": cors.allow_headers,
            "exposeHeaders": cors.expose_headers, "allowCredentials": cors.allow_credentials, "maxAge": cors.max_age_seconds.max(1),
        });
        filters.push(json!({"type": "CORS", "cors": without_empty(cors)}));
    }
    filters
}

fn backends(action: &RouteAction) -> Result<Vec<Value>, String> {
    let mut references = Vec::new();
    for backend in &action.backends {
        let [_, name, port, ..] = backend.backend.split(['/', ':', '+']).collect::<Vec<_>>()[..] else { continue };
        let port: u16 = port.parse().map_err(|_| {
            format!("an HTTPRoute needs the number of the port {port:?}; add the manifest of the Service {name} with another -f")
        })?;
        let weight = (action.backends.len() > 1).then_some(backend.weight);
        references.push(without_empty(json!({"name": name, "port": port, "weight": weight})));
    }
    Ok(references)
}

fn session(session: &SessionPersistence) -> Value {
    let mut value = json!({"type": "Cookie", "sessionName": session.name});
    if session.lifetime_seconds > 0 {
        // A number in a duration has five digits at most.
        value["absoluteTimeout"] =
            json!(format!("{}h{}s", session.lifetime_seconds / 3600, session.lifetime_seconds % 3600));
        value["cookieConfig"] = json!({"lifetimeType": "Permanent"});
    }
    value
}
