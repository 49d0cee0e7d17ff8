//! Ingresses as gateways get them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    CollectMap, Key, Object,
    ingress::{self, class_name},
    k8s_openapi::api::networking::v1::{Ingress, IngressBackend},
    resource::SECRETS,
};
use copepod_routes::{HostAlias, HostKey, PathMatch, Redirect, RouteAction, RouteMatch, StreamRoute, WeightedBackend};
use copepod_store::View;

use crate::{
    backends::secret_name,
    costs::ObjectCost,
    ingress_annotations::IngressOptions,
    ingress_outline::{INGRESS_LISTENER, IngressOutline, PathRule, host_pattern, is_served_class, paths},
    ingress_paths::IngressPaths,
    ingress_references::ResolvedIngress,
    limits::{self, AUTH_FILE_BYTES_MAX, CERTIFICATE_NAMES_MAX, Excess, HOSTS_MAX, OBJECT_LIMIT, PATHS_MAX, RouteCost},
    parts::{HostContent, HostPart, HostShare, RankedMatch, RouteParts},
    patterns::{self, ObjectPatterns},
};

/// What an action takes beside its annotations: a backend and the redirect to TLS.
const BACKEND_BYTES: usize = 400;

/// Whether the nodes' gateways serve it.
pub fn is_served(view: &View, ingress: &Ingress) -> bool {
    class_name(ingress).is_some_and(|class| is_served_class(view, class))
}

/// The same, for one that is not being deleted.
pub fn is_served_object(view: &View, object: &Object) -> bool {
    IngressOutline::served(view, object).is_some()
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
    let (options, outline, paths) = (IngressOptions::of(object), IngressOutline::of(object), paths(&ingress));
    Excess::count("spec.rules", "hosts", outline.hosts.len(), HOSTS_MAX)?;
    Excess::count("spec.rules", "paths", paths.values().map(Vec::len).sum(), PATHS_MAX)?;
    check_certificates(&ingress)?;

    let reading = IngressPaths::new(&options, &outline);
    let matches_of = |rules: &Vec<PathRule<'_>>| {
        let mut all: Vec<RouteMatch> = rules.iter().map(|(path, _)| reading.ranked(*path).matches).collect();
        if let Some(beside) = reading.beside_regex(rules) {
            let others = rules.iter().zip(all.clone()).map(|((path, _), own)| (beside.ranked(*path).matches, own));
            all.extend(others.filter(|(other, own)| other != own).map(|(other, _)| other));
        }
        all
    };
    let matches: Vec<Vec<RouteMatch>> = paths.values().map(matches_of).collect();
    let choices = options.canary.as_ref().map(|canary| &canary.choices);
    let of_canary = choices.into_iter().flatten().filter_map(|(_, text, _)| patterns::of_text(text));
    let certificate_rule = options.client_certificate.as_ref().map(|(_, rule)| rule);
    let of_options = of_canary.chain(certificate_rule.and_then(|rule| rule.subject.as_deref()));
    let patterns =
        ObjectPatterns::compile("spec.rules", matches.iter().flatten().flat_map(patterns::of_match).chain(of_options))?;
    let action_bytes = limits::action_bytes(&options.action) + BACKEND_BYTES;
    let root_bytes = root_redirect(&options).map_or(0, |action| limits::action_bytes(&action) + BACKEND_BYTES);
    let (n_choices, choice_bytes) = choices.map_or((0, 0), |it| (it.len(), limits::json_bytes(it)));

    // A host has at least its name and that of a certificate. Annotations may add a redirect, an alias or a stream.
    let has_more = options.redirects_www || options.passes_tls || !options.aliases.is_empty();
    let more_bytes =
        root_bytes + certificate_rule.map_or(0, limits::json_bytes) + usize::from(has_more) * 4 * BACKEND_BYTES;
    let bare = |name: &str| RouteCost { bytes: 2 * name.len() + 100 + more_bytes, ..RouteCost::default() };
    let mut hosts: BTreeMap<HostKey, RouteCost> =
        outline.hosts.keys().map(|name| (host_key(name), bare(name))).collect_map();
    for ((host, rules), matches) in paths.iter().zip(&matches) {
        let actions: BTreeSet<_> = rules.iter().map(|(path, to)| (backend_key(to), reading.treatment(*path))).collect();
        let sizes = actions.iter().map(|(_, treatment)| action_bytes + treatment.bytes());
        let match_bytes = matches.iter().map(|it| (limits::json_bytes(it) + 5) * (1 + n_choices) + choice_bytes);
        let own_patterns: BTreeSet<&str> = matches.iter().flat_map(patterns::of_match).collect();
        let cost = RouteCost {
            bytes: sizes.clone().chain(match_bytes).sum(),
            pattern_bytes: own_patterns.into_iter().map(|pattern| patterns.bytes_of(pattern)).sum(),
            n_canary_paths: if choices.is_some() { rules.len() } else { 0 },
            action_bytes_max: sizes.max().unwrap_or_default() + BACKEND_BYTES,
        };
        hosts.entry(host_key(host)).and_modify(|bare| *bare = bare.plus(cost));
    }
    // Each backend has its own copy of the CAs that its pods are verified with.
    let verified = paths.values().flatten().filter(|_| options.pod_tls.verifies).map(|(_, to)| backend_key(to));
    let n_files = verified.collect::<BTreeSet<_>>().len()
        + usize::from(options.users.is_some())
        + usize::from(certificate_rule.is_some());
    let files = RouteCost { bytes: n_files * AUTH_FILE_BYTES_MAX, ..RouteCost::default() };
    let total = RouteCost { pattern_bytes: patterns.bytes, ..hosts.values().fold(files, |sum, cost| sum.plus(*cost)) };
    total.check("this Ingress (its annotations count for each host and backend)", OBJECT_LIMIT)?;
    Ok(ObjectCost { total, hosts, patterns: Arc::new(patterns) })
}

fn redirecting(options: &IngressOptions, redirect: Redirect) -> RouteAction {
    RouteAction { route: options.action.route.clone(), redirect: Some(redirect), ..RouteAction::default() }
}

fn root_redirect(options: &IngressOptions) -> Option<RouteAction> {
    options.app_root.clone().map(|redirect| redirecting(options, redirect))
}

/// Why some paths of an Ingress match no request.
pub fn pattern_fault(object: &Object) -> Option<String> {
    IngressOutline::of(object).cost(object).ok()?.patterns.first_fault()
}

/// What stands in for an Ingress that is left out: its paths are closed if it guards them.
pub(crate) fn left_out(object: &Object, reason: &str) -> RouteParts {
    let (mut parts, options) = (RouteParts::default(), IngressOptions::of(object));
    let Ok(ingress) = object.decoded::<Ingress>() else { return parts };
    if !options.is_guarded() || options.canary.is_some() {
        return parts;
    }
    let reading = IngressPaths::new(&options, &IngressOutline::of(object));
    let is_for_host = options.closes_host || options.client_certificate.is_some();
    for (host, rules) in paths(&ingress) {
        let reading = reading.beside_regex(&rules).unwrap_or(reading);
        let paths: Vec<PathMatch> = rules.iter().map(|(path, _)| reading.ranked(*path).matches.path).collect();
        let part = HostPart::closed(&options.action.route, reason, paths.iter().filter(|_| !is_for_host));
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
    let mut resolved = ResolvedIngress::new(view, object);
    let options = resolved.options.clone();
    let mut secured: BTreeMap<String, String> = BTreeMap::new();
    for (name, hosts) in ingress::tls_hosts(&ingress) {
        let secret = secret_name(&Key::new(SECRETS, object.key.namespace(), name));
        for host in hosts {
            secured.entry(host).or_insert_with(|| secret.clone());
        }
    }
    let certificate = |host: &str| secured.get(host).or_else(|| secured.get(&format!("*.{}", host.split_once('.')?.1)));
    let with = |secret: &String| HostPart { certificate: Some(secret.clone()), ..HostPart::default() };
    let mut hosts: BTreeMap<String, HostPart> =
        secured.iter().map(|(host, secret)| (host.clone(), with(secret))).collect_map();
    // Paths are read as the cost has counted them, also where a missing Secret has closed the Ingress since.
    let written = IngressOptions::of(object);
    let reading = IngressPaths::new(&written, &IngressOutline::of(object));
    for (host, rules) in paths(&ingress) {
        let redirects = options.always_redirects || options.redirects_with_tls && certificate(&host).is_some();
        let part = hosts.entry(host).or_default();
        part.uses_regex = written.canary.is_none() && (written.uses_regex || written.rewrite_target.is_some());
        if let Some(beside) = reading.beside_regex(&rules) {
            let mut other = part.clone();
            add_paths(&mut other, &mut resolved, beside, &rules, redirects, &cost.patterns);
            part.beside_regex = Some(Box::new(other));
        }
        add_paths(part, &mut resolved, reading, &rules, redirects, &cost.patterns);
    }
    for host in ingress::hosts(&ingress) {
        let part = hosts.entry(host).or_default();
        add_host_rules(part, &options);
        part.beside_regex.iter_mut().for_each(|other| add_host_rules(other, &options));
    }
    for (host, (main, redirects)) in options.further_hosts(&ingress) {
        let certificate = certificate(&host).or_else(|| certificate(&main)).cloned();
        let mut part = HostPart { certificate, is_fallback: true, ..HostPart::default() };
        if redirects {
            let location = Some(format!("$scheme://{main}$request_uri"));
            let redirect = Redirect { host: Some(main), location, status: 308, ..Redirect::default() };
            part.add(redirecting(&options, redirect), [RankedMatch::of(RouteMatch::default())]);
        } else {
            part.alias = Some(HostAlias { host: main, namespace: object.key.namespace().to_owned() });
        }
        hosts.insert(host, part);
    }
    let canary = options.canary.map(Arc::new);
    let shares = hosts.into_iter().map(|(host, part)| {
        let (key, part) = (host_key(&host), HostPart { canary: canary.clone(), ..part });
        let cost = cost.hosts.get(&key).copied().unwrap_or_default();
        (key, HostShare { content: HostContent::Requests(Arc::new(part)), cost, claim: None })
    });
    RouteParts { hosts: shares.collect_map(), ..resolved.parts }
}

/// What annotations say of a whole host.
fn add_host_rules(part: &mut HostPart, options: &IngressOptions) {
    part.client_certificate = options.client_certificate.as_ref().map(|(_, rule)| rule.clone());
    if options.canary.is_some() {
        return;
    }
    if options.closes_host {
        return part.add(options.action.clone(), [RankedMatch::covering([].into_iter())]);
    }
    let root = RouteMatch { path: PathMatch::Exact("/".to_owned()), ..RouteMatch::default() };
    root_redirect(options).into_iter().for_each(|action| part.add(action, [RankedMatch::of(root.clone())]));
}

/// With `redirects`, plain requests are sent to HTTPS.
fn add_paths<'a>(
    part: &mut HostPart,
    resolved: &mut ResolvedIngress<'_>,
    reading: IngressPaths<'a>,
    rules: &[PathRule<'a>],
    redirects: bool,
    patterns: &ObjectPatterns,
) {
    let weighted = |backend| WeightedBackend { backend, weight: 1, ..WeightedBackend::default() };
    let (mut places, mut unusable) = (BTreeMap::new(), Vec::new());
    for (path, backend) in rules {
        let (mut ranked, treatment) = (reading.ranked(*path), reading.treatment(*path));
        if let Some(fault) = patterns.fault(&ranked.matches) {
            unusable.push((fault, ranked.matches.path));
            continue;
        }
        ranked.matches.action = *places.entry((backend_key(backend), treatment)).or_insert_with(|| {
            let mut action = resolved.options.action.clone();
            if action.closed.is_none() {
                treatment.apply(&mut action);
                let scheme = Some("https".to_owned());
                let to_tls = Redirect { scheme, is_for_plain_requests: true, status: 308, ..Redirect::default() };
                action.redirect = action.redirect.take().or(redirects.then_some(to_tls));
                action.backends.extend(resolved.backend(backend, false).map(weighted));
            }
            part.actions.push(action);
            part.actions.len() - 1
        });
        let is_root = ranked.matches.path == PathMatch::default() && resolved.options.canary.is_none();
        if resolved.options.passes_tls && is_root && part.passthrough.is_none() {
            let backends = resolved.backend(backend, true).map(weighted).into_iter().collect();
            let route = resolved.options.action.route.clone();
            part.passthrough = Some(Arc::new(StreamRoute { route, backends, is_taken: false }));
        }
        part.matches.push(ranked);
    }
    // Otherwise an open route would get the requests that the pattern was to guard.
    let template = &resolved.options.action;
    if let Some((fault, _)) = unusable.first().filter(|_| template.is_guarded()) {
        let covering = RankedMatch::covering(unusable.iter().map(|(_, path)| path));
        part.add(RouteAction::closed(&template.route, fault), [covering]);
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
