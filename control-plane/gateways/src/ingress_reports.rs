//! What of an Ingress is not served as it is written: for events, and for the warnings of `apply` and `plan`.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object,
    ingress::GATEWAY_CLASS,
    k8s_openapi::api::{
        core::v1::Service,
        networking::v1::{Ingress, IngressClass},
    },
    resource::INGRESSES,
    validation::names,
};
use copepod_store::View;

use crate::{
    claim_order::CLAIM_ORDER,
    claims::refusals,
    index,
    ingress_annotations::{IngressOptions, www_counterpart},
    ingress_outline::{ADOPT, IngressOutline, host_pattern, is_served_class, paths, written_paths},
    ingress_paths::IngressPaths,
    ingress_references::ResolvedIngress,
    ingress_rules::pattern_fault,
    listeners::KnownListeners,
    parts::age,
};

/// The reason of an event, and its message.
pub type IngressWarning = (&'static str, String);

const ANNOTATION: &str = "UnsupportedAnnotation";
const PATH: &str = "InvalidPath";
const DUPLICATE_PATH: &str = "DuplicatePath";

/// The one command that has the gateway serve a class. An apply drops what the one before has set, so it also names the
/// classes that are adopted already.
pub fn adoption_hint(view: &View, class: &str) -> String {
    // An annotation may name any text as the class, and this is pasted into a shell.
    if names::dns_subdomain(class).is_err() {
        return format!("set `ingressClassName: {GATEWAY_CLASS}` to use the built-in gateway");
    }
    let own = view.get::<IngressClass>("", GATEWAY_CLASS);
    let annotations = own.iter().flat_map(|own| own.meta().annotations.iter());
    let adopted = annotations.filter(|(_, value)| *value == "true").filter_map(|(key, _)| key.strip_prefix(ADOPT));
    let entries: Vec<String> = adopted.chain([class]).map(|name| format!(r#""{ADOPT}{name}":"true""#)).collect();
    let metadata = format!(r#"{{"name":"{GATEWAY_CLASS}","annotations":{{{}}}}}"#, entries.join(","));
    format!(
        "to have the built-in gateway serve the class, run this (for several classes, once with all their annotations): \
         echo '{{\"apiVersion\":\"networking.k8s.io/v1\",\"kind\":\"IngressClass\",\"metadata\":{metadata}}}' | \
         copepod apply -f -"
    )
}

/// The warnings for a write, which follow from the object alone. An Ingress of another class gets none, but for a class that
/// people move from: in a dry run, and in `copepod apply` if the class does not exist. Other clients expect no warning then,
/// because a chart may create its Ingress before its IngressClass.
pub fn write_warnings(view: &View, object: &Object, is_dry_run: bool, is_own_apply: bool) -> Vec<String> {
    let outline = IngressOutline::of(object);
    let Some(class) = &outline.class else { return Vec::new() };
    let (is_served, is_known) = (is_served_class(view, class), outline.is_for("nginx") || outline.is_for("traefik"));
    let is_orphan = is_own_apply && view.get::<IngressClass>("", class).is_none();
    if !(is_served || is_known && (is_dry_run || is_orphan)) {
        return Vec::new();
    }
    let options = IngressOptions::of(object);
    let own =
        of_options(object, &options).into_iter().map(|(_, message)| format!("{}: {message}", options.action.route));
    let unserved =
        (!is_served).then(|| format!("the IngressClass {class} is not adopted; {}", adoption_hint(view, class)));
    own.chain(unserved).collect()
}

fn of_options(object: &Object, options: &IngressOptions) -> Vec<IngressWarning> {
    let Ok(ingress) = object.decoded::<Ingress>() else { return Vec::new() };
    let whose = if options.closes_host { "the hosts of this Ingress" } else { "this Ingress" };
    let closed = options.closure.iter().map(|reason| format!("{reason}, so it rejects all requests for {whose}"));
    let mut warnings: Vec<IngressWarning> = closed.chain(options.notices.clone()).map(|it| (ANNOTATION, it)).collect();
    let (reading, paths) = (IngressPaths::new(options, &IngressOutline::of(object)), paths(&ingress));
    if options.canary.is_none() {
        let notice = paths.values().flatten().find_map(|(path, _)| reading.notice((*path)?));
        warnings.extend(notice.map(|notice| (PATH, notice)));
    }
    if options.uses_regex || options.rewrite_target.is_some() || options.canary.is_some() {
        warnings.extend(pattern_fault(object).map(|fault| (PATH, fault)));
    }
    let is_root = |path: &Option<String>| path.as_deref().is_none_or(|path| path == "/");
    if options.passes_tls && paths.values().flatten().any(|(path, _)| path.is_some_and(|path| !is_root(&path.path))) {
        let message =
            "with ssl-passthrough, all TLS connections go to the backend of the path /, and other paths do not count";
        warnings.push((ANNOTATION, message.to_owned()));
    }
    if !options.aliases.is_empty() && options.further_hosts(&ingress).values().all(|(_, redirects)| *redirects) {
        warnings.push((
            ANNOTATION,
            "server-alias has no effect: it needs a rule for another host, without a wildcard".to_owned(),
        ));
    }
    let has_both_names = |host: &&String| paths.contains_key(&www_counterpart(host));
    if let Some(host) = paths.keys().filter(|_| options.redirects_www).find(has_both_names) {
        let message = format!(
            "from-to-www-redirect has no effect, because {host} and {} both have rules; keep one of them only in tls, \
             or for a Compose service, set the annotation as a label and apply again",
            www_counterpart(host)
        );
        warnings.push((ANNOTATION, message));
    }
    warnings
}

/// All warnings of a served Ingress, and whether they depend on other objects.
pub fn warnings(view: &View, object: &Object) -> (Vec<IngressWarning>, bool) {
    let Ok(ingress) = object.decoded::<Ingress>() else { return (Vec::new(), false) };
    let mut resolved = ResolvedIngress::new(view, object);
    let mut warnings = of_options(object, &resolved.options);
    let paths = paths(&ingress);
    let services = paths.values().flatten().filter_map(|(_, backend)| backend.service.as_ref());
    let external = services.filter(|service| is_external_name(view, object.key.namespace(), &service.name));
    let faults: BTreeSet<String> = external.filter_map(|service| resolved.target(service).0.err()).collect();
    let has_dependencies = !faults.is_empty() || !resolved.parts.reads.is_empty();
    warnings.extend(faults.into_iter().map(|fault| ("InvalidBackend", fault)));
    let options = &resolved.options;
    let has_neighbours = options.canary.is_some() || options.passes_tls || options.client_certificate.is_some();
    if has_neighbours {
        let found = paths.keys().find_map(|host| beside_neighbours(view, object, &ingress, host));
        warnings.extend(found.map(|message| (ANNOTATION, message)));
    }
    let hidden = hidden_path(view, object);
    let depends_on_others = has_dependencies || has_neighbours || hidden.is_some();
    warnings.extend(hidden.map(|message| (DUPLICATE_PATH, message)));
    (warnings, depends_on_others)
}

/// The one of its `warnings` that says why requests do not reach its pods. That of a closed Ingress is the first.
pub fn not_served(view: &View, object: &Object, warnings: &[IngressWarning]) -> Option<String> {
    let closure = warnings.first().filter(|_| is_closed(view, object));
    closure
        .or_else(|| warnings.iter().find(|(reason, _)| *reason == DUPLICATE_PATH))
        .map(|(_, message)| message.clone())
}

/// Those of the `warnings` of an Ingress that is not closed which only say that an annotation has no effect.
pub fn ignored_annotations(warnings: &[IngressWarning]) -> impl Iterator<Item = String> {
    warnings.iter().filter(|(reason, _)| *reason == ANNOTATION).map(|(_, message)| message.clone())
}

fn is_closed(view: &View, object: &Object) -> bool {
    may_be_closed(object) && ResolvedIngress::new(view, object).options.closure.is_some()
}

/// Whether no request reaches its pods: it is closed, or all its hosts belong to others.
pub fn is_unreachable(view: &View, object: &Object) -> bool {
    let outline = IngressOutline::of(object);
    let is_taken = || refusals(&mut KnownListeners::new(view), object).len() >= outline.hosts.len().max(1);
    is_closed(view, object) || object.meta.annotations.contains_key(CLAIM_ORDER) && is_taken()
}

/// Whether the gateways send its requests to its backends. An Ingress that only redirects has to name a Service, which
/// need not exist, and other controllers have placeholders of their own.
pub fn needs_backends(view: &View, object: &Object) -> bool {
    IngressOutline::served(view, object).is_some() && IngressOptions::of(object).action.redirect.is_none()
}

/// The Ingresses that have contested one of its hosts.
pub fn waiting_beside(view: &View, object: &Object) -> Vec<Key> {
    let outline = IngressOutline::of(object);
    let others = index::with_hosts(view, &INGRESSES, outline.hosts.keys().map(String::as_str)).into_iter();
    others.filter(|it| it.meta.annotations.contains_key(CLAIM_ORDER)).map(|it| it.key.clone()).collect()
}

/// Whether it has an access rule or TLS to its pods, which fail closed.
pub fn may_be_closed(object: &Object) -> bool {
    IngressOutline::of(object).may_be_closed
}

/// The open Ingresses whose path a guarded one takes over.
pub fn hidden_by(view: &View, object: &Object) -> Vec<Key> {
    let own = IngressOutline::of(object);
    let of_hosts = own.paths.iter().filter(|_| own.is_guarded).flat_map(|(host, paths)| {
        let has_one =
            move |other: &Object| IngressOutline::of(other).paths.get(host).is_some_and(|it| !it.is_disjoint(paths));
        index::ingresses_for_host(view, host)
            .into_iter()
            .filter(move |key| view.object(key).is_some_and(|it| has_one(it)))
    });
    of_hosts.collect()
}

/// A path that another Ingress of the namespace serves instead: one with access rules, or else the oldest.
fn hidden_path(view: &View, object: &Object) -> Option<String> {
    let own = IngressOutline::of(object);
    own.paths.iter().find_map(|(host, paths)| {
        let keys = index::ingresses_for_host(view, host);
        let near = keys.iter().filter(|key| key.namespace() == object.key.namespace() && **key != object.key);
        near.filter_map(|key| view.object(key)).find_map(|other| {
            let outline = IngressOutline::of(other);
            let (path, _) = outline.paths.get(host)?.intersection(paths).next()?;
            let is_first = (!outline.is_guarded, age(other)) < (!own.is_guarded, age(object));
            let (url, name) = (format!("{}{path:.80}", host.replace('+', "*")), other.key.name());
            (is_first && IngressOutline::served(view, other).is_some())
                .then(|| format!("the Ingress {name} has the same path and gets all requests for {url}"))
        })
    })
}

pub fn is_external_name(view: &View, namespace: &str, service: &str) -> bool {
    let service = view.get::<Service>(namespace, service);
    service.is_some_and(|it| it.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("ExternalName")))
}

/// What the other Ingresses of a host keep this one from doing.
fn beside_neighbours(view: &View, object: &Object, ingress: &Ingress, host: &str) -> Option<String> {
    let own = IngressOptions::of(object);
    let is_near = |key: &&Key| key.namespace() == object.key.namespace();
    let keys = index::ingresses_for_host(view, &host_pattern(host));
    let served = keys.iter().filter(is_near).filter_map(|key| view.object(key));
    let mut mains = served
        .filter(|other| IngressOutline::served(view, other).is_some())
        .map(|other| (other, IngressOptions::of(other)))
        .filter(|(_, options)| options.canary.is_none());
    if own.canary.is_some() {
        let wanted = written_paths(ingress).remove(&host_pattern(host)).unwrap_or_default();
        let has_one = |other: &Object| {
            IngressOutline::of(other).paths.get(&host_pattern(host)).is_some_and(|it| !it.is_disjoint(&wanted))
        };
        let main = mains.find(|(other, _)| has_one(other));
        let Some((main, options)) = main else {
            return Some(format!(
                "the canary gets no requests for {host}: no other Ingress in the namespace has its paths"
            ));
        };
        let has_other_cas = own.client_certificate.is_some() && own.client_certificate != options.client_certificate;
        let has_other_rules = has_other_cas || !own.action.is_covered_by(&options.action);
        let name = main.key.name();
        return has_other_rules
            .then(|| format!("the canary gets no requests: its access rules are not those of the Ingress {name}"));
    }
    mains.find_map(|(other, options)| {
        let name = other.key.name();
        if own.passes_tls && options.is_guarded() {
            return Some(format!("ssl-passthrough is off for {host}: the gateway terminates TLS to enforce the access rules of the Ingress {name}"));
        }
        let differs = own.client_certificate.as_ref().zip(options.client_certificate).is_some_and(|(own, other)| *own != other);
        differs.then(|| format!("all requests for {host} are rejected: the Ingress {name} has other auth-tls annotations"))
    })
}
