//! Ingresses as gateways get them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    Key, Object,
    ingress::{self, class_name},
    k8s_openapi::api::{
        core::v1::{Service, ServicePort},
        networking::v1::{HTTPIngressPath, Ingress, IngressBackend},
    },
    resource::SECRETS,
};
use copepod_routes::{BackendTarget, HostKey, PathMatch, Redirect, RouteAction, RouteMatch, WeightedBackend};
use copepod_store::View;

use crate::{
    access_rules,
    backends::{BackendContext, NamedTarget, secret_name},
    canaries::Canary,
    costs::ObjectCost,
    http_rules::route_name,
    ingress_annotations::IngressAnnotations,
    ingress_outline::{INGRESS_LISTENER, IngressOutline, PathRule, host_pattern, is_served_class, paths},
    limits::{self, CERTIFICATE_NAMES_MAX, Excess, HOSTS_MAX, OBJECT_LIMIT, PATHS_MAX, RouteCost},
    parts::{DEFAULT_FORM, HostContent, HostPart, HostShare, PREFIX_FORM, RankedMatch, RouteParts},
    patterns::{self, ObjectPatterns},
    references::Referrer,
};

/// What an action takes beside its annotations: a backend and the redirect to TLS.
const BACKEND_BYTES: usize = 400;

/// Whether the nodes' gateways serve it.
pub fn is_served(view: &View, ingress: &Ingress) -> bool {
    class_name(ingress).is_some_and(|class| is_served_class(view, class))
}

fn host_key(host: &str) -> HostKey {
    format!("{INGRESS_LISTENER} {}", host_pattern(host))
}

/// Paths with the same backend share their action.
fn backend_key(backend: &IngressBackend) -> Option<(&str, Option<i32>, Option<&str>)> {
    let service = backend.service.as_ref()?;
    let port = service.port.as_ref();
    Some((&service.name, port.and_then(|port| port.number), port.and_then(|port| port.name.as_deref())))
}

/// The hosts of the certificate in each Secret; nothing beyond the limit.
pub fn certificate_hosts(ingress: &Ingress) -> BTreeMap<String, BTreeSet<String>> {
    check_certificates(ingress).map(|()| ingress::tls_hosts(ingress)).unwrap_or_default()
}

fn check_certificates(ingress: &Ingress) -> Result<(), Excess> {
    let Some(spec) = &ingress.spec else { return Ok(()) };
    let n_rules = spec.rules.as_ref().map_or(0, Vec::len);
    let counts = spec.tls.iter().flatten().map(|tls| tls.hosts.as_ref().map_or(0, Vec::len));
    let n_names = counts.map(|n_hosts| if n_hosts == 0 { n_rules.max(1) } else { n_hosts }).sum();
    Excess::count(
        "spec.tls",
        "host names in certificates (an entry without hosts counts every rule)",
        n_names,
        CERTIFICATE_NAMES_MAX,
    )
}

/// What an Ingress would cost, in time and memory that grow with the object alone.
pub(crate) fn cost(object: &Object) -> Result<ObjectCost, Excess> {
    let Ok(ingress) = object.decoded::<Ingress>() else { return Ok(ObjectCost::default()) };
    let annotations = IngressAnnotations(&object.meta.annotations);
    let (outline, paths) = (IngressOutline::of(object), paths(&ingress));
    Excess::count("spec.rules", "hosts", outline.hosts.len(), HOSTS_MAX)?;
    Excess::count("spec.rules", "paths", paths.values().map(Vec::len).sum(), PATHS_MAX)?;
    check_certificates(&ingress)?;

    let matches_of =
        |rules: &Vec<PathRule<'_>>| rules.iter().map(|(path, _)| ranked(annotations, *path).matches).collect();
    let matches: Vec<Vec<RouteMatch>> = paths.values().map(matches_of).collect();
    let choices = Canary::of(annotations).map(|canary| canary.choices);
    let of_canary = choices.iter().flatten().filter_map(|(_, text, _)| patterns::of_text(text));
    let patterns =
        ObjectPatterns::compile("spec.rules", matches.iter().flatten().flat_map(patterns::of_match).chain(of_canary))?;
    let action_bytes = limits::action_bytes(&template(object)) + BACKEND_BYTES;
    let root_bytes = root_redirect(object).map_or(0, |action| limits::action_bytes(&action) + BACKEND_BYTES);
    let (n_choices, choice_bytes) = choices.as_ref().map_or((0, 0), |it| (it.len(), limits::json_bytes(it)));

    // A host has at least its name and that of a certificate.
    let bare = |name: &str| RouteCost { bytes: 2 * name.len() + 100 + root_bytes, ..RouteCost::default() };
    let mut hosts: BTreeMap<HostKey, RouteCost> =
        outline.hosts.keys().map(|name| (host_key(name), bare(name))).collect();
    for ((host, rules), matches) in paths.iter().zip(&matches) {
        let n_actions = rules.iter().map(|(_, backend)| backend_key(backend)).collect::<BTreeSet<_>>().len();
        let match_bytes = matches.iter().map(|it| (limits::json_bytes(it) + 5) * (1 + n_choices) + choice_bytes);
        let own_patterns: BTreeSet<&str> = matches.iter().flat_map(patterns::of_match).collect();
        let cost = RouteCost {
            bytes: n_actions * action_bytes + match_bytes.sum::<usize>(),
            pattern_bytes: own_patterns.into_iter().map(|pattern| patterns.bytes_of(pattern)).sum(),
            n_canary_paths: if choices.is_some() { rules.len() } else { 0 },
            action_bytes_max: action_bytes + BACKEND_BYTES,
        };
        hosts.entry(host_key(host)).and_modify(|bare| *bare = bare.plus(cost));
    }
    let total = hosts.values().fold(RouteCost::default(), |sum, cost| sum.plus(*cost));
    let total = RouteCost { pattern_bytes: patterns.bytes, ..total };
    total.check("this Ingress (its annotations count for each host and backend)", OBJECT_LIMIT)?;
    Ok(ObjectCost { total, hosts, patterns: Arc::new(patterns) })
}

/// The action that the annotations ask for, without a backend.
fn template(object: &Object) -> RouteAction {
    let (annotations, route) = (IngressAnnotations(&object.meta.annotations), route_name(object));
    if let Some(reason) = annotations.closure() {
        return RouteAction::closed(&route, reason);
    }
    let mut action = RouteAction { route, redirect: annotations.redirect(), ..RouteAction::default() };
    annotations.apply(&mut action);
    action
}

fn root_redirect(object: &Object) -> Option<RouteAction> {
    let redirect = IngressAnnotations(&object.meta.annotations).app_root()?;
    Some(RouteAction { route: route_name(object), redirect: Some(redirect), ..RouteAction::default() })
}

/// As in ingress-nginx, patterns and prefixes are ordered by the length of what is written.
fn ranked(annotations: IngressAnnotations<'_>, path: Option<&HTTPIngressPath>) -> RankedMatch {
    let mut ranked = RankedMatch::of(RouteMatch::default());
    let Some(path) = path else {
        ranked.rank.form = DEFAULT_FORM;
        return ranked;
    };
    let text = path.path.as_deref().unwrap_or("/");
    let is_pattern = path.path_type == "ImplementationSpecific" || text.contains(['(', '[', '*', '\\']);
    if path.path_type == "Exact" {
        return RankedMatch::of(RouteMatch { path: PathMatch::Exact(text.to_owned()), ..RouteMatch::default() });
    }
    ranked.matches.path = match text.strip_suffix('$') {
        _ if !(is_pattern && annotations.has_patterns()) => PathMatch::Prefix(text.trim_end_matches('/').to_owned()),
        // Without regard to case, and whatever follows.
        Some(whole) => PathMatch::Pattern(format!("(?i){whole}")),
        None => PathMatch::Pattern(format!("(?i){text}.*")),
    };
    ranked.rank.form = PREFIX_FORM;
    ranked.rank.path_bytes =
        if let PathMatch::Prefix(prefix) = &ranked.matches.path { prefix.len() } else { text.len() };
    ranked
}

/// Why some paths of an Ingress match no request.
pub fn pattern_fault(object: &Object) -> Option<String> {
    IngressOutline::of(object).cost(object).ok()?.patterns.first_fault()
}

/// What stands in for an Ingress that is left out: its paths are closed if it guards them.
pub(crate) fn left_out(object: &Object, reason: &str) -> RouteParts {
    let annotations = IngressAnnotations(&object.meta.annotations);
    let (mut parts, template) = (RouteParts::default(), template(object));
    let Ok(ingress) = object.decoded::<Ingress>() else { return parts };
    if !template.is_guarded() || Canary::of(annotations).is_some() {
        return parts;
    }
    let is_for_host = annotations.unenforced().any(access_rules::is_for_host);
    for (host, rules) in paths(&ingress) {
        let paths: Vec<PathMatch> = rules.iter().map(|(path, _)| ranked(annotations, *path).matches.path).collect();
        let part = HostPart::closed(&template.route, reason, paths.iter().filter(|_| !is_for_host));
        let content = HostContent::Requests(Arc::new(part));
        parts.hosts.insert(host_key(&host), HostShare { content, cost: RouteCost::default(), claim: None });
    }
    parts
}

/// What an Ingress adds to what gateways serve; nothing if another program serves it, for then its cost has no hosts.
pub(crate) fn parts(view: &View, object: &Object, cost: &ObjectCost) -> RouteParts {
    let Some(ingress) = object.decoded::<Ingress>().ok().filter(|_| !cost.hosts.is_empty()) else {
        return RouteParts::default();
    };
    let annotations = IngressAnnotations(&object.meta.annotations);
    let mut converter =
        IngressConverter { view, object, annotations, template: template(object), backends: BTreeMap::new() };
    let mut hosts: BTreeMap<String, HostPart> = BTreeMap::new();
    for (name, secured) in ingress::tls_hosts(&ingress) {
        let secret = secret_name(&Key::new(SECRETS, object.key.namespace(), name));
        for host in secured {
            hosts.entry(host).or_default().certificate.get_or_insert_with(|| secret.clone());
        }
    }
    let secured: BTreeSet<String> = hosts.keys().cloned().collect();
    for (host, rules) in paths(&ingress) {
        let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        let has_tls = secured.contains(&host) || wildcard.is_some_and(|wildcard| secured.contains(&wildcard));
        converter.add(hosts.entry(host).or_default(), &rules, has_tls, &cost.patterns);
    }
    let (root, canary) = (root_redirect(object), Canary::of(annotations).map(Arc::new));
    let for_host = annotations.unenforced().any(access_rules::is_for_host) && canary.is_none();
    for rule in ingress
        .spec
        .iter()
        .flat_map(|spec| spec.rules.iter().flatten())
        .map(|rule| rule.host.as_deref())
        .collect::<BTreeSet<_>>()
    {
        let host = rule.unwrap_or_default().to_ascii_lowercase();
        if for_host {
            hosts.entry(host).or_default().add(converter.template.clone(), [RankedMatch::covering([].into_iter())]);
        } else if let Some(root) = &root {
            let path = RouteMatch { path: PathMatch::Exact("/".to_owned()), ..RouteMatch::default() };
            hosts.entry(host).or_default().add(root.clone(), [RankedMatch::of(path)]);
        }
    }
    let shares = hosts.into_iter().map(|(host, part)| {
        let (key, part) = (host_key(&host), HostPart { canary: canary.clone(), ..part });
        let cost = cost.hosts.get(&key).copied().unwrap_or_default();
        (key, HostShare { content: HostContent::Requests(Arc::new(part)), cost, claim: None })
    });
    RouteParts { hosts: shares.collect(), backends: converter.backends }
}

struct IngressConverter<'a> {
    view: &'a View,
    object: &'a Object,
    annotations: IngressAnnotations<'a>,
    template: RouteAction,
    backends: BTreeMap<String, BackendTarget>,
}

impl IngressConverter<'_> {
    fn add(&mut self, part: &mut HostPart, rules: &[PathRule<'_>], has_tls: bool, patterns: &ObjectPatterns) {
        let (mut places, mut unusable) = (BTreeMap::new(), Vec::new());
        for (path, backend) in rules {
            let mut ranked = ranked(self.annotations, *path);
            if let Some(fault) = patterns.fault(&ranked.matches) {
                unusable.push((fault, ranked.matches.path));
                continue;
            }
            ranked.matches.action = *places.entry(backend_key(backend)).or_insert_with(|| {
                part.actions.push(self.action(backend, has_tls));
                part.actions.len() - 1
            });
            part.matches.push(ranked);
        }
        // Otherwise an open route would get the requests that the pattern was to guard.
        if let Some((fault, _)) = unusable.first().filter(|_| self.template.is_guarded()) {
            let covering = RankedMatch::covering(unusable.iter().map(|(_, path)| path));
            part.add(RouteAction::closed(&self.template.route, fault), [covering]);
        }
    }

    fn action(&mut self, backend: &IngressBackend, has_tls: bool) -> RouteAction {
        let mut action = self.template.clone();
        if action.closed.is_some() {
            return action;
        }
        if action.redirect.is_none() && self.annotations.redirects(has_tls) {
            let scheme = Some("https".to_owned());
            action.redirect =
                Some(Redirect { scheme, is_for_plain_requests: true, status: 308, ..Redirect::default() });
        }
        if let Some(backend) = self.backend(backend) {
            action.backends.push(WeightedBackend { backend, weight: 1, ..WeightedBackend::default() });
        }
        action
    }

    /// The name of a backend, which is served from now on, also while its service is not there.
    fn backend(&mut self, backend: &IngressBackend) -> Option<String> {
        let wanted = backend.service.as_ref()?;
        let namespace = self.object.key.namespace();
        let (number, named) = wanted.port.as_ref().map_or((None, None), |port| (port.number, port.name.as_deref()));
        let service = self.view.get::<Service>(namespace, &wanted.name);
        let ports = service.iter().flat_map(|service| service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()));
        let is_tcp = |port: &&ServicePort| port.protocol.as_deref().unwrap_or("TCP") == "TCP";
        let is_wanted =
            |port: &&ServicePort| Some(port.port) == number || named.is_some() && port.name.as_deref() == named;
        let port = ports.filter(is_tcp).find(is_wanted);
        let context = BackendContext {
            view: self.view,
            from: Referrer { kind: "Ingress", namespace },
            protocol: "TCP",
            is_grpc: false,
            client_certificate: None,
        };
        let found = service
            .as_ref()
            .zip(port)
            .and_then(|(service, port)| context.target(service.object(), u16::try_from(port.port).ok()?, port).ok());
        let mut backend = found.unwrap_or_else(|| {
            let port = named.map_or_else(|| number.unwrap_or_default().to_string(), str::to_owned);
            let service = wanted.name.clone();
            let target = BackendTarget { namespace: namespace.to_owned(), service, ..BackendTarget::default() };
            NamedTarget { name: format!("{namespace}/{}:{port}", wanted.name), target }
        });
        if let Some((protocol, tls)) = self.annotations.backend_protocol() {
            // Another Ingress may say something else of the same service.
            backend.name = format!("{}+{protocol:?}{}", backend.name, if tls.is_some() { "+tls" } else { "" });
            (backend.target.protocol, backend.target.tls) = (protocol, tls);
        }
        self.backends.insert(backend.name.clone(), backend.target);
        Some(backend.name)
    }
}

/// Whether a name of a certificate is that of the host.
pub(crate) fn covers(name: &str, host: &str) -> bool {
    let wildcard = || name.strip_prefix("*.").zip(host.split_once('.')).is_some_and(|(name, (_, rest))| name == rest);
    name == host || wildcard()
}

impl IngressOutline {
    pub(crate) fn cost(&self, object: &Object) -> Result<Arc<ObjectCost>, Excess> {
        self.cost.get_or_init(|| cost(object).map(Arc::new)).clone()
    }
}
