//! Changes the routes that a rollback writes, so that every path keeps its live access rules.
//!
//! Leaving the live routes in place would be safe, but the rollback may delete their backends. So that is only the last
//! of three steps:
//!
//! 1. A restored Ingress gets the rules of its live version, and of the Ingresses that serve its paths now.
//! 2. A deleted Ingress stays if its paths would fall to an open route, and leads to the backends of that route.
//! 3. If a host would still be opened, as by an HTTPRoute, its routes are not written.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object, Timestamp,
    ingress::{GATEWAY_CLASS, class_name},
    json::{self, at, each, find_mut, has, map_at, set_field, text_at},
    k8s_openapi::api::networking::v1::Ingress,
    resource::{INGRESSES, SECRETS},
};
use copepod_store::View;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{AccessRule, HostAccess, SitePath, hosts, opened_paths, site_path, with_writes};
use crate::{
    access_rules::PREFIX,
    ingress_annotations::IngressOptions,
    ingress_outline::{self, IngressOutline},
};

/// The manifest of each route that a rollback writes, or `None` for a deletion.
pub type RouteWrites = BTreeMap<Key, Option<Value>>;

/// Changes or removes writes. `snapshot` returns the manifest of a live object. Returns the Secrets of the kept rules.
pub fn keep_rules(
    view: &View,
    namespace: &str,
    writes: &mut RouteWrites,
    snapshot: impl Fn(&Object) -> Value,
) -> BTreeSet<Key> {
    let after = outcome(view, writes);
    for (key, manifest) in writes.iter_mut().filter(|(key, _)| key.resource == INGRESSES) {
        let Some((manifest, restored)) = manifest.as_mut().zip(after.object(key)) else { continue };
        let sources = guards_of(view, restored).into_iter().chain([key.clone()]);
        sources.filter_map(|source| view.object(&source)).for_each(|source| copy_rules(source, manifest));
    }

    let after = outcome(view, writes);
    let opened = opened_paths(view, &after, writes.keys());
    for key in opened.into_iter().filter_map(|path| path.previous_route).filter(|key| key.resource == INGRESSES) {
        if let (Some(write @ None), Some(live)) = (writes.get_mut(&key), view.object(&key)) {
            *write = Some(with_backends_of(&after, namespace, snapshot(live)));
        }
    }

    // A route that is left in place may have other hosts, which are then compared again.
    let after = loop {
        let after = outcome(view, writes);
        if !opens_path(view, &after, writes.keys()) {
            break after;
        }
        writes.retain(|key, _| !opens_path(view, &after, [key]));
    };
    &secrets(view, namespace) & &secrets(&after, namespace)
}

/// Adds the last version of each deleted route to a view, so that a rollback does not restore its paths with fewer
/// rules than they last had. `released` has the routes of each release, the newest first.
pub fn with_deleted_routes(view: &View, released: impl IntoIterator<Item = RouteWrites>) -> View {
    let mut view = view.clone();
    for mut routes in released {
        let recorded = outcome(&view, &routes);
        let has_unserved_path = |route: &Object| {
            hosts(route).iter().any(|host| {
                let mut own = HostAccess::default();
                own.add_object(&recorded, route, host);
                let served = HostAccess::of(&view, route.key.namespace(), host);
                own.paths.keys().any(|path| !served.paths.contains_key(path))
            })
        };

        routes.retain(|key, _| {
            view.object(key).is_none() && recorded.object(key).is_some_and(|it| has_unserved_path(it))
        });
        view = outcome(&view, &routes);
    }
    view
}

/// Gives a manifest the rules of the live Ingress, except for the annotations in which it differs from `released`.
pub fn keep_unaltered_rules(live: &Object, released: &Value, manifest: &mut Value) {
    let sent = manifest.clone();
    copy_rules(live, manifest);

    let (old, new) = (at(released, "metadata.annotations"), at(&sent, "metadata.annotations"));
    let is_allow_list = |name: &str| name.strip_prefix(PREFIX).and_then(rule_of) == Some(AccessRule::AllowList);
    let Some(Value::Object(annotations)) = find_mut(manifest, "metadata.annotations") else { return };
    let all = map_at(released, "metadata.annotations").chain(map_at(&sent, "metadata.annotations"));
    for (name, _) in all.filter(|(name, _)| old[*name] != new[*name]) {
        // An allow list has two names.
        annotations.retain(|other, _| other != name && !(is_allow_list(other) && is_allow_list(name)));
        annotations.extend(new.get(name).map(|value| (name.to_owned(), value.clone())));
    }
}

fn opens_path<'a>(before: &View, after: &View, routes: impl IntoIterator<Item = &'a Key>) -> bool {
    opened_paths(before, after, routes).iter().any(|path| path.previous_route.is_some())
}

/// Returns the view after the writes, as far as it decides about access.
fn outcome(view: &View, writes: &RouteWrites) -> View {
    let stored = |key: &Key, manifest: &Value| {
        let live = view.object(key).map(|live| live.to_value()).unwrap_or_default();
        let mut object = manifest.clone();
        set_field(&mut object, ["metadata", "namespace"], json!(key.namespace()));

        // An apply leaves the fields of others, and admission sets the default class.
        if !has(&object, "spec") {
            json::copy_field(&mut object, "spec", &live);
        }
        let has_no_class = || Ingress::deserialize(&object).is_ok_and(|ingress| class_name(&ingress).is_none());
        if key.resource == INGRESSES && has_no_class() {
            let class = json::find_text(&live, "spec.ingressClassName").unwrap_or(GATEWAY_CLASS);
            set_field(&mut object, ["spec", "ingressClassName"], json!(class));
        }
        object
    };

    let writes = writes.iter().map(|(key, manifest)| (key.clone(), manifest.as_ref().map(|it| stored(key, it))));
    with_writes(view, &Vec::from_iter(writes), Timestamp::UNIX_EPOCH)
}

/// Returns the live Ingresses whose rules a restored one has to take.
fn guards_of(view: &View, restored: &Object) -> BTreeSet<Key> {
    let mut serving = Vec::new();
    for (host, paths) in &IngressOutline::of(restored).paths {
        let live = HostAccess::of(view, restored.key.namespace(), &host.replace('+', "*"));
        for path in paths.iter().map(|(path, is_exact)| site_path(path, *is_exact)) {
            serving.extend(live.routes_for(&path).next().map(|(own, access)| (*own == path, access.clone())));
        }
    }

    // The rule of `/admin` must not lock `/` too. Its own Ingress can stay, because it has the same path.
    let has_open_path = serving.iter().any(|(_, access)| access.rules.is_empty());
    serving.retain(|(is_same_path, _)| !(*is_same_path && has_open_path));
    serving.into_iter().map(|(_, access)| access.route).filter(|key| key.resource == INGRESSES).collect()
}

/// Gives a manifest the rules of a live Ingress. It keeps its own rules of other kinds, so a rollback can close a site.
fn copy_rules(live: &Object, manifest: &mut Value) {
    let options = IngressOptions::of(live);
    let rules = AccessRule::all_of(&options);
    if rules.is_empty() {
        return;
    }

    // With `satisfy: any`, another rule would be another way in.
    let satisfies_any = options.action.access.is_some_and(|access| access.satisfies_any);
    let is_kept = |annotation: &str| {
        let Some(name) = annotation.strip_prefix(PREFIX) else { return false };
        name == "satisfy" || rule_of(name).is_some_and(|rule| satisfies_any || rules.contains(&rule))
    };

    if let Some(Value::Object(annotations)) = find_mut(manifest, "metadata.annotations") {
        annotations.retain(|name, _| !is_kept(name));
    }
    for (name, value) in live.meta.annotations.iter().filter(|(name, _)| is_kept(name)) {
        set_field(manifest, ["metadata", "annotations", name], json!(value));
    }
}

fn rule_of(annotation: &str) -> Option<AccessRule> {
    match annotation {
        "allowlist-source-range" | "whitelist-source-range" => Some(AccessRule::AllowList),
        "denylist-source-range" => Some(AccessRule::DenyList),
        "auth-type" | "auth-secret" | "auth-secret-type" | "auth-realm" => Some(AccessRule::BasicAuth),
        _ if annotation.starts_with("auth-tls-") => Some(AccessRule::ClientCertificate),
        _ => annotation.starts_with("auth-").then_some(AccessRule::ForwardAuth),
    }
}

/// Leads each path of an Ingress to the backend that serves it in a view without that Ingress.
fn with_backends_of(view: &View, namespace: &str, mut manifest: Value) -> Value {
    for rule in find_mut(&mut manifest, "spec").into_iter().flat_map(|spec| each(spec, "rules")) {
        let host = text_at(rule, "host").to_ascii_lowercase();
        for entry in find_mut(rule, "http").into_iter().flat_map(|http| each(http, "paths")) {
            let path = site_path(text_at(entry, "path"), text_at(entry, "pathType") == "Exact");
            if let Some(backend) = backend_at(view, namespace, &host, &path) {
                json::set(entry, "backend", backend);
            }
        }
    }
    manifest
}

fn backend_at(view: &View, namespace: &str, host: &str, path: &SitePath) -> Option<Value> {
    let access = HostAccess::of(view, namespace, host);
    let (matched, serving) = access.routes_for(path).next().filter(|(_, it)| it.route.resource == INGRESSES)?;
    let ingress = view.object(&serving.route)?.decoded::<Ingress>().ok()?;

    let rules = ingress_outline::paths(&ingress).remove(host)?;
    let (_, backend) = rules.into_iter().find(|(rule, _)| {
        let text = rule.and_then(|rule| rule.path.as_deref()).unwrap_or_default();
        site_path(text, rule.is_some_and(|rule| rule.path_type == "Exact")) == *matched
    })?;
    Some(json!(backend))
}

/// Returns the Secrets with the users and the client CAs of a namespace's Ingresses.
pub fn secrets(view: &View, namespace: &str) -> BTreeSet<Key> {
    let all = view.objects(&INGRESSES, Some(namespace)).map(|ingress| IngressOptions::of(ingress));
    let names = all.flat_map(|it| [it.users.map(|(name, _)| name), it.client_certificate.map(|(name, _)| name)]);
    names.flatten().map(|name| Key::new(SECRETS, namespace, name.as_str())).collect()
}
