//! Rules of HTTPRoutes and GRPCRoutes as actions of a gateway.

use std::collections::BTreeMap;

use copepod_api::{Object, StringMap, time::parse_duration};
use copepod_routes::{
    BackendTarget, CorsPolicy, ForwardAuth, HeaderChanges, Mirror, PathMatch, PathRewrite, Redirect, RetryPolicy,
    Rewrite, RouteAction, RouteMatch, SessionPersistence, TextMatch, WeightedBackend,
};

use crate::{
    backends::BackendContext,
    ingress_annotations::request_buffering,
    objects::{
        Cors, ExternalAuthFilter, HeaderModifier, MethodMatch, NamedValue, PathModifier, Persistence, RequestMatch,
        RouteFilter, RouteRule,
    },
    parts::{DEFAULT_FORM, HostPart, RankedMatch},
    patterns::ObjectPatterns,
    references::GatewayFault,
};

/// The cookie or header where a rule names none.
const SESSION_NAME: &str = "copepod-session";

/// A request is tried again after these answers where a rule names none.
const RETRY_CODES: [u16; 3] = [502, 503, 504];

const FILTERS: [&str; 7] = [
    "RequestHeaderModifier",
    "ResponseHeaderModifier",
    "RequestRedirect",
    "URLRewrite",
    "RequestMirror",
    "CORS",
    "ExternalAuth",
];

/// Rules as a gateway gets them, with the first thing that is wrong with their references.
#[derive(Debug, Default)]
pub struct ConvertedRules {
    pub part: HostPart,
    pub backends: BTreeMap<String, BackendTarget>,
    pub fault: Option<GatewayFault>,
}

/// `route` is how people name it.
pub fn convert(
    context: &BackendContext<'_>,
    route: &str,
    annotations: &StringMap,
    rules: &[RouteRule],
    patterns: &ObjectPatterns,
) -> ConvertedRules {
    let mut converted = ConvertedRules::default();
    let buffers_requests = request_buffering(annotations).transpose().unwrap_or_else(|why| {
        converted.fault = Some(GatewayFault::new("UnsupportedValue", why));
        None
    });
    // A closed rule matters more than a missing Service.
    let mut closure = None;
    for rule in rules {
        let action = match unsupported_filter(rule) {
            Some(reason) => {
                closure.get_or_insert_with(|| {
                    GatewayFault::new("InvalidKind", format!("{reason}, so the rule responds with 500"))
                });
                RouteAction::closed(route, reason)
            }
            None => RouteAction { buffers_requests, ..converted.action(context, route, rule) },
        };
        let every = [RequestMatch::default()];
        let matches = if rule.matches.is_empty() { &every[..] } else { &rule.matches };
        let matches = matches.iter().map(|wanted| ranked(wanted, context.is_grpc)).filter_map(|ranked| {
            let Some(fault) = patterns.fault(&ranked.matches) else { return Some(ranked) };
            converted.fault.get_or_insert(GatewayFault::new("UnsupportedValue", fault));
            action.is_guarded().then(|| RankedMatch::covering([&ranked.matches.path].into_iter()))
        });
        let matches: Vec<RankedMatch> = matches.collect();
        converted.part.add(action, matches);
    }
    ConvertedRules { fault: closure.or(converted.fault), ..converted }
}

/// A filter that the gateway cannot apply. It may be meant to keep clients out or to change what they get, so it is never skipped.
fn unsupported_filter(rule: &RouteRule) -> Option<String> {
    let of_backends = rule.backend_refs.iter().flat_map(|backend| &backend.filters);
    let is_unknown = |filter: &&RouteFilter| !FILTERS.contains(&filter.kind.as_str());
    if let Some(filter) = rule.filters.iter().chain(of_backends.clone()).find(is_unknown) {
        return Some(format!("the gateway does not support the filter {}", filter.kind));
    }
    let mut logins = rule.filters.iter().chain(of_backends.clone()).filter(|filter| filter.kind == "ExternalAuth");
    if let Some(filter) = logins.next() {
        let has_no_body = |auth: &ExternalAuthFilter| auth.forward_body.as_ref().is_none_or(|body| body.max_size == 0);
        let is_supported = filter.external_auth.as_ref().is_some_and(|auth| auth.http.is_some() && has_no_body(auth));
        if !is_supported || logins.next().is_some() {
            return Some(
                "the gateway supports one ExternalAuth for a rule, with the protocol HTTP and no forwardBody"
                    .to_owned(),
            );
        }
    }
    // The filters of a rule's only backend are the rule's, unless the rule has such a one itself.
    let is_own =
        |filter: &RouteFilter| filter.kind != "RequestMirror" && rule.filters.iter().any(|own| own.kind == filter.kind);
    let mut others = of_backends.filter(|filter| !is_for_headers(filter));
    let filter = others.find(|filter| rule.backend_refs.len() > 1 || is_own(filter))?;
    Some(format!("the gateway supports the filter {} only once for all backendRefs of a rule", filter.kind))
}

fn is_for_headers(filter: &RouteFilter) -> bool {
    filter.kind.ends_with("HeaderModifier")
}

impl ConvertedRules {
    fn action(&mut self, context: &BackendContext<'_>, route: &str, rule: &RouteRule) -> RouteAction {
        let mut action = RouteAction { route: route.to_owned(), ..RouteAction::default() };
        let of_backends = rule.backend_refs.iter().flat_map(|backend| &backend.filters);
        for filter in rule.filters.iter().chain(of_backends.filter(|filter| !is_for_headers(filter))) {
            self.filter(context, filter, &mut action);
        }
        for reference in &rule.backend_refs {
            let mut backend = WeightedBackend { weight: reference.weight.unwrap_or(1), ..WeightedBackend::default() };
            for filter in &reference.filters {
                let (request, response) = (&filter.request_header_modifier, &filter.response_header_modifier);
                request.iter().for_each(|changes| merge(&mut backend.request_headers, changes));
                response.iter().for_each(|changes| merge(&mut backend.response_headers, changes));
            }
            backend.backend = self.resolve(context, reference).unwrap_or_default();
            action.backends.push(backend);
        }
        // A rule without backends answers with an error of the server, unless it redirects.
        action.is_invalid = action.backends.is_empty();
        let timeout = |text: &Option<String>| text.as_deref().and_then(milliseconds).unwrap_or_default();
        if let Some(timeouts) = &rule.timeouts {
            action.timeout_milliseconds = timeout(&timeouts.request);
            action.backend_timeout_milliseconds = timeout(&timeouts.backend_request);
        }
        action.retry = rule.retry.as_ref().map(|retry| RetryPolicy {
            attempts: retry.attempts.unwrap_or(1),
            backoff_milliseconds: timeout(&retry.backoff),
            codes: if retry.codes.is_empty() { RETRY_CODES.to_vec() } else { retry.codes.clone() },
        });
        action.session = rule.session_persistence.as_ref().map(session);
        action
    }

    fn resolve(
        &mut self,
        context: &BackendContext<'_>,
        reference: &crate::objects::BackendReference,
    ) -> Option<String> {
        match context.resolve(reference) {
            Ok(backend) => {
                self.backends.insert(backend.name.clone(), backend.target);
                Some(backend.name)
            }
            Err(fault) => {
                self.fault.get_or_insert(fault);
                None
            }
        }
    }

    fn filter(&mut self, context: &BackendContext<'_>, filter: &RouteFilter, action: &mut RouteAction) {
        filter.request_header_modifier.iter().for_each(|changes| merge(&mut action.request_headers, changes));
        filter.response_header_modifier.iter().for_each(|changes| merge(&mut action.response_headers, changes));
        if let Some(mirror) = &filter.request_mirror {
            let share = match (&mirror.fraction, mirror.percent) {
                (Some(fraction), _) => {
                    let whole = u64::from(fraction.denominator.unwrap_or(100).max(1));
                    (u64::from(fraction.numerator) * 1_000_000 / whole).min(1_000_000) as u32
                }
                (None, percent) => percent.unwrap_or(100).min(100) * 10_000,
            };
            if let Some(backend) = self.resolve(context, &mirror.backend_ref) {
                action.mirrors.push(Mirror { backend, share_per_million: share });
            }
        }
        if let Some(redirect) = &filter.request_redirect {
            action.redirect = Some(Redirect {
                scheme: redirect.scheme.clone(),
                host: redirect.hostname.clone(),
                port: redirect.port,
                path: redirect.path.as_ref().and_then(path_rewrite),
                is_for_plain_requests: false,
                status: redirect.status_code.unwrap_or(302),
                location: None,
            });
        }
        if let Some(rewrite) = &filter.url_rewrite {
            let path = rewrite.path.as_ref().and_then(path_rewrite);
            action.rewrite = Some(Rewrite { host: rewrite.hostname.clone(), path, target: None });
        }
        if let Some(rules) = &filter.cors {
            action.cors = Some(cors(rules));
        }
        if let Some(ExternalAuthFilter { backend_ref, http: Some(http), .. }) = &filter.external_auth {
            let names = |names: &[String]| names.iter().map(|name| name.to_ascii_lowercase()).collect::<Vec<_>>();
            action.access.get_or_insert_default().forward_auth = Some(ForwardAuth {
                // No backend has the empty name, so all requests are rejected.
                backend: Some(self.resolve(context, backend_ref).unwrap_or_default()),
                target: format!("/{}$request_uri", http.path.trim_matches('/').replace('$', "%24")).replace("/$", "$"),
                passed_headers: Some([names(&http.allowed_headers), vec!["authorization".to_owned()]].concat()),
                response_headers: Some(names(&http.allowed_response_headers)).filter(|names| !names.is_empty()),
                always_sets_cookies: true,
                relays_denials: true,
                ..ForwardAuth::default()
            });
        }
    }
}

/// The name by which people know a route: `httproute/NAMESPACE/NAME`.
pub fn route_name(route: &Object) -> String {
    let plural = &route.key.resource.plural;
    let singular = if *plural == "ingresses" { "ingress" } else { plural.trim_end_matches('s') };
    format!("{singular}/{}/{}", route.key.namespace(), route.key.name())
}

fn ranked(wanted: &RequestMatch, is_grpc: bool) -> RankedMatch {
    let mut ranked = RankedMatch::of(request_match(wanted));
    if is_grpc && matches!(&wanted.method, Some(MethodMatch::Grpc { service: None, .. })) {
        // Of two calls of gRPC that match, the one that names a service counts.
        ranked.rank.form = DEFAULT_FORM;
    }
    ranked
}

fn request_match(wanted: &RequestMatch) -> RouteMatch {
    let text = |value: &NamedValue| match value.kind.as_deref() {
        Some("RegularExpression") => TextMatch::Pattern(value.value.clone()),
        _ => TextMatch::Exact(value.value.clone()),
    };
    let mut found = RouteMatch::default();
    for header in &wanted.headers {
        // Of two with the same name the first counts.
        found.headers.entry(header.name.to_ascii_lowercase()).or_insert_with(|| text(header));
    }
    for parameter in &wanted.query_params {
        found.query.entry(parameter.name.clone()).or_insert_with(|| text(parameter));
    }
    let value = || wanted.path.as_ref().and_then(|path| path.value.clone()).unwrap_or_else(|| "/".to_owned());
    found.path = match wanted.path.as_ref().and_then(|path| path.kind.as_deref()) {
        Some("Exact") => PathMatch::Exact(value()),
        Some("RegularExpression") => PathMatch::Pattern(value()),
        _ => PathMatch::Prefix(value().trim_end_matches('/').to_owned()),
    };
    match &wanted.method {
        Some(MethodMatch::Http(method)) => found.method = Some(method.clone()),
        Some(MethodMatch::Grpc { kind, service, method }) => {
            found.path = grpc_path(kind.as_deref(), service.as_deref(), method.as_deref());
        }
        None => (),
    }
    found
}

/// A call of gRPC is a request for `/SERVICE/METHOD`.
fn grpc_path(kind: Option<&str>, service: Option<&str>, method: Option<&str>) -> PathMatch {
    const ANY: &str = "[^/]+";
    let (service, method) = (service.filter(|text| !text.is_empty()), method.filter(|text| !text.is_empty()));
    if kind == Some("RegularExpression") {
        return PathMatch::Pattern(format!("/(?:{})/(?:{})", service.unwrap_or(ANY), method.unwrap_or(ANY)));
    }
    match (service, method) {
        (Some(service), Some(method)) => PathMatch::Exact(format!("/{service}/{method}")),
        (Some(service), None) => PathMatch::Prefix(format!("/{service}")),
        // Names of methods have no characters that mean something in a pattern.
        (None, Some(method)) => PathMatch::Pattern(format!("/{ANY}/{method}")),
        (None, None) => PathMatch::default(),
    }
}

fn milliseconds(text: &str) -> Option<u64> {
    parse_duration(text).and_then(|duration| duration.as_millis().try_into().ok())
}

fn merge(changes: &mut HeaderChanges, wanted: &HeaderModifier) {
    let pair = |header: &NamedValue| (header.name.to_ascii_lowercase(), header.value.clone());
    for (name, value) in wanted.set.iter().map(pair) {
        changes.set.entry(name).or_insert(value);
    }
    for (name, value) in wanted.add.iter().map(pair) {
        changes.add.entry(name).or_insert(value);
    }
    changes.remove.extend(wanted.remove.iter().map(|name| name.to_ascii_lowercase()));
}

fn path_rewrite(wanted: &PathModifier) -> Option<PathRewrite> {
    let full = wanted.replace_full_path.clone().map(PathRewrite::Full);
    full.or_else(|| wanted.replace_prefix_match.clone().map(PathRewrite::Prefix))
}

fn session(wanted: &Persistence) -> SessionPersistence {
    let lifetime = wanted.cookie_config.as_ref().and_then(|cookie| cookie.lifetime_type.as_deref());
    let seconds = wanted.absolute_timeout.as_deref().and_then(milliseconds).unwrap_or_default() / 1000;
    SessionPersistence {
        name: wanted.session_name.clone().unwrap_or_else(|| SESSION_NAME.to_owned()),
        is_header: wanted.kind.as_deref() == Some("Header"),
        lifetime_seconds: if lifetime == Some("Permanent") { seconds } else { 0 },
        attributes: None,
    }
}

fn cors(wanted: &Cors) -> CorsPolicy {
    CorsPolicy {
        allow_origins: wanted.allow_origins.clone(),
        allow_methods: wanted.allow_methods.clone(),
        allow_headers: wanted.allow_headers.clone(),
        expose_headers: wanted.expose_headers.clone(),
        allow_credentials: wanted.allow_credentials == Some(true),
        max_age_seconds: wanted.max_age.unwrap_or(5),
        has_one_label_wildcards: false,
    }
}
