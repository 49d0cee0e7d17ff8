//! Finds the paths that a transaction opens, and the routes that it closes because of a missing object.
//!
//! A rule may move between objects, for example when a Compose service is renamed. So the comparison is not between
//! versions of one object, but between the routes that serve each path of a host before and after the transaction.

pub mod ports;
pub mod rollback;

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    EncodedObject, Key, Object, Op, Precondition, Resource, Timestamp, Txn,
    json::{list_at, text_at},
    resource::{INGRESS_CLASSES, INGRESSES, NETWORK_POLICIES, SECRETS, SERVICES},
};
use copepod_store::View;
use serde_json::Value;

use crate::{
    index,
    ingress_annotations::IngressOptions,
    ingress_outline::IngressOutline,
    ingress_references::ResolvedIngress,
    objects::{self, HTTP_ROUTES, REFERENCE_GRANTS, Route},
};

const ROUTE_KINDS: [Resource; 2] = [INGRESSES, HTTP_ROUTES];

/// The other kinds that decide whether an Ingress is served or closed.
const REFERENCED_KINDS: [Resource; 5] = [INGRESS_CLASSES, NETWORK_POLICIES, REFERENCE_GRANTS, SECRETS, SERVICES];

/// An object of a transaction as it will be stored, or `None` for a deletion.
pub type StoredWrite = (Key, Option<Value>);

/// A path that is served with fewer rules than before, or a new one with fewer rules than the path above it.
pub struct OpenedPath {
    /// The written route that has the host.
    pub route: Key,
    /// `HOST/PATH`.
    pub address: String,
    /// The names of the rules, as in "an allow list and basic auth".
    pub missing: String,
    /// The route that served the path with more rules. It is `None` if only the path above has them.
    pub previous_route: Option<Key>,
}

/// A path without a final slash, and whether it is exact.
type SitePath = (String, bool);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AccessRule {
    AllowList,
    DenyList,
    BasicAuth,
    ForwardAuth,
    ClientCertificate,
}

/// Who may use a path.
#[derive(Clone)]
struct PathAccess {
    route: Key,
    rules: BTreeSet<AccessRule>,
    /// Nobody may, because a rule cannot be enforced.
    is_closed: bool,
}

/// The paths of one host in one namespace.
#[derive(Default)]
struct HostAccess {
    paths: BTreeMap<SitePath, PathAccess>,
    /// This rule applies to all paths.
    requires_certificate: bool,
}

pub fn is_route(key: &Key) -> bool {
    ROUTE_KINDS.contains(&key.resource)
}

/// Returns whether `warnings` needs a write.
pub fn is_relevant(key: &Key) -> bool {
    is_route(key) || REFERENCED_KINDS.contains(&key.resource)
}

/// Returns a warning for each written Ingress that other objects close.
pub fn warnings(before: &View, writes: &[StoredWrite], now: Timestamp) -> Vec<(Key, String)> {
    let after = with_writes(before, writes, now);
    writes.iter().filter_map(|(key, _)| Some((key.clone(), closure(&after, key)?))).collect()
}

/// Returns the opened paths of all hosts that these routes have or had.
pub fn opened_paths<'a>(before: &View, after: &View, routes: impl IntoIterator<Item = &'a Key>) -> Vec<OpenedPath> {
    let mut opened = Vec::new();
    let mut compared = BTreeSet::new();
    for key in routes {
        let versions = [before.object(key), after.object(key)];
        for host in versions.into_iter().flatten().flat_map(|object| hosts(object)) {
            if compared.insert((key.namespace(), host.clone())) {
                opened.extend(opened_paths_of_host(before, after, key, &host));
            }
        }
        opened.extend(opened_paths_of_new_hosts(before, after, key));
    }
    opened
}

/// Returns whether a route serves the same hosts and paths in both views.
pub fn has_same_paths(before: &View, after: &View, route: &Key) -> bool {
    let served = |view: &View| {
        let mut served = BTreeSet::new();
        let object = view.object(route)?;
        for host in hosts(object) {
            let mut access = HostAccess::default();
            access.add_object(view, object, &host);
            served.extend(access.paths.into_keys().map(|path| (host.clone(), path)));
        }
        Some(served)
    };
    served(before) == served(after)
}

fn with_writes(view: &View, writes: &[StoredWrite], now: Timestamp) -> View {
    let op = |(key, object): &StoredWrite| match object {
        Some(object) => {
            Some(Op::Put { key: key.clone(), body: EncodedObject::encode(object), expect: Precondition::Any })
        }
        None => view.object(key).map(|_| Op::Delete { key: key.clone(), expect: Precondition::Any }),
    };
    let txn = Txn { ops: writes.iter().filter_map(op).collect() };
    view.apply(&txn, now).map_or_else(|_| view.clone(), |(after, _)| after)
}

/// Returns why other objects close an Ingress. Admission already warns of the causes within the Ingress.
fn closure(view: &View, key: &Key) -> Option<String> {
    let object = view.object(key).filter(|_| key.resource == INGRESSES)?;
    if !IngressOutline::served(view, object)?.may_be_closed || IngressOptions::of(object).closure.is_some() {
        return None;
    }

    let why = ResolvedIngress::new(view, object).options.closure?;
    Some(format!("ingress/{} rejects all requests, because {why}", key.name()))
}

/// Returns the hosts of a route as they are written.
fn hosts(object: &Object) -> Vec<String> {
    if object.key.resource == INGRESSES {
        return IngressOutline::of(object).paths.keys().map(|host| host.replace('+', "*")).collect();
    }

    let hosts = objects::read::<Route>(object).spec.hostnames.clone();
    if hosts.is_empty() { vec![String::new()] } else { hosts }
}

fn opened_paths_of_host(before: &View, after: &View, route: &Key, host: &str) -> Vec<OpenedPath> {
    let old = HostAccess::of(before, route.namespace(), host);
    let new = HostAccess::of(after, route.namespace(), host);

    let mut opened = Vec::new();
    for path in BTreeSet::from_iter(old.paths.keys().chain(new.paths.keys())) {
        let Some(access) = new.at(path).filter(|access| !access.is_closed) else { continue };
        let previous = old.at(path).filter(|previous| !previous.rules.is_subset(&access.rules));
        let above = new.routes_for(path).nth(1).filter(|_| !old.paths.contains_key(path)).map(|(_, above)| above);

        let expected: BTreeSet<AccessRule> = previous.iter().chain(above).flat_map(|it| it.rules.clone()).collect();
        opened.extend(opened_path(route, host, path, &(&expected - &access.rules), previous.map(|it| it.route)));
    }
    opened
}

/// Compares each host that a route loses with those that replace it: the catch-all, or a new one for the same backend.
fn opened_paths_of_new_hosts(before: &View, after: &View, route: &Key) -> Vec<OpenedPath> {
    let (Some(stored), Some(written)) = (before.object(route), after.object(route)) else { return Vec::new() };
    let (old_hosts, new_hosts) = (BTreeSet::from_iter(hosts(stored)), BTreeSet::from_iter(hosts(written)));

    let mut opened = Vec::new();
    for lost in old_hosts.difference(&new_hosts) {
        let old = HostAccess::of(before, route.namespace(), lost);
        let services = backends(stored, lost);
        for host in new_hosts.difference(&old_hosts) {
            if !host.is_empty() && services.is_disjoint(&backends(written, host)) {
                continue;
            }

            let new = HostAccess::of(after, route.namespace(), host);
            for path in BTreeSet::from_iter(old.paths.keys().chain(new.paths.keys())) {
                let (Some(previous), Some(access)) = (old.at(path), new.at(path)) else { continue };
                if previous.route == *route && access.route == *route && !access.is_closed {
                    let missing = &previous.rules - &access.rules;
                    opened.extend(opened_path(route, host, path, &missing, Some(previous.route)));
                }
            }
        }
    }
    opened
}

/// Returns `None` if no rule is missing.
fn opened_path(
    route: &Key,
    host: &str,
    path: &SitePath,
    missing: &BTreeSet<AccessRule>,
    previous_route: Option<Key>,
) -> Option<OpenedPath> {
    (!missing.is_empty()).then(|| OpenedPath {
        route: route.clone(),
        address: address(host, path),
        missing: Vec::from_iter(missing.iter().map(|rule| rule.name())).join(" and "),
        previous_route,
    })
}

/// Returns `HOST/PATH`.
fn address(host: &str, path: &SitePath) -> String {
    let host = if host.is_empty() { "*" } else { host };
    format!("{host}/{}", path.0.trim_start_matches('/'))
}

/// Returns the names of the Services that the rules of an Ingress or HTTPRoute have for a host.
fn backends<'a>(route: &'a Object, host: &str) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::new();
    for rule in list_at(route.value(), "spec.rules") {
        names.extend(list_at(rule, "backendRefs").iter().map(|backend| text_at(backend, "name")));
        if text_at(rule, "host").eq_ignore_ascii_case(host) {
            names.extend(list_at(rule, "http.paths").iter().map(|path| text_at(path, "backend.service.name")));
        }
    }
    names
}

/// A pattern counts as its literal start.
fn site_path(path: &str, is_exact: bool) -> SitePath {
    let literal = path.split(['(', '[', '*', '\\', '$']).next().unwrap_or_default().trim_end_matches(['/', '.']);
    (literal.to_owned(), is_exact)
}

impl AccessRule {
    fn all_of(options: &IngressOptions) -> BTreeSet<AccessRule> {
        let others = options.action.access.clone().unwrap_or_default();
        let certificate = options.client_certificate.as_ref().filter(|(_, rule)| !rule.allows_missing);
        let rules = [
            (!options.action.allowed_clients.is_empty()).then_some(AccessRule::AllowList),
            (!others.denied_clients.is_empty()).then_some(AccessRule::DenyList),
            others.basic_auth.map(|_| AccessRule::BasicAuth),
            others.forward_auth.map(|_| AccessRule::ForwardAuth),
            certificate.map(|_| AccessRule::ClientCertificate),
        ];
        rules.into_iter().flatten().collect()
    }

    fn name(self) -> &'static str {
        match self {
            AccessRule::AllowList => "an allow list",
            AccessRule::DenyList => "a deny list",
            AccessRule::BasicAuth => "basic auth",
            AccessRule::ForwardAuth => "forward auth",
            AccessRule::ClientCertificate => "client certificates",
        }
    }
}

impl HostAccess {
    fn of(view: &View, namespace: &str, host: &str) -> HostAccess {
        let pattern = host.replace('*', "+");
        let ingresses = index::with_hosts(view, &INGRESSES, [pattern.as_str()]);

        let mut access = HostAccess::default();
        for object in ingresses.into_iter().chain(index::with_hosts(view, &HTTP_ROUTES, [host])) {
            if object.key.namespace() == namespace && !object.meta.is_terminating() {
                access.add_object(view, object, host);
            }
        }
        access
    }

    fn add_object(&mut self, view: &View, object: &Object, host: &str) {
        if object.key.resource != INGRESSES {
            return self.add_route(&object.key, &objects::read::<Route>(object));
        }

        let Some(outline) = IngressOutline::served(view, object) else { return };
        let Some(paths) = outline.paths.get(&host.replace('*', "+")) else { return };
        let options = IngressOptions::of(object);
        let rules = AccessRule::all_of(&options);
        self.requires_certificate |= rules.contains(&AccessRule::ClientCertificate);

        let access = PathAccess { route: object.key.clone(), rules, is_closed: options.closure.is_some() };
        for (path, is_exact) in paths {
            self.add(path, *is_exact, &access);
        }
    }

    fn add_route(&mut self, key: &Key, route: &Route) {
        for rule in &route.spec.rules {
            let mut filters = rule.filters.iter().chain(rule.backend_refs.iter().flat_map(|backend| &backend.filters));
            let login = filters.any(|filter| filter.external_auth.is_some()).then_some(AccessRule::ForwardAuth);
            let access = PathAccess { route: key.clone(), rules: login.into_iter().collect(), is_closed: false };
            if rule.matches.is_empty() {
                self.add("", false, &access);
            }
            for path in rule.matches.iter().map(|matched| matched.path.clone().unwrap_or_default()) {
                self.add(&path.value.unwrap_or_default(), path.kind.as_deref() == Some("Exact"), &access);
            }
        }
    }

    /// Of several routes with the same path, the guarded one counts.
    fn add(&mut self, path: &str, is_exact: bool, access: &PathAccess) {
        let known = self.paths.entry(site_path(path, is_exact)).or_insert_with(|| access.clone());
        if known.rules.is_empty() {
            known.route = access.route.clone();
        }
        known.rules.extend(&access.rules);
        known.is_closed |= access.is_closed;
    }

    /// Returns the routes that match a path, beginning with the most specific one.
    fn routes_for(&self, (path, is_exact): &SitePath) -> impl Iterator<Item = (&SitePath, &PathAccess)> {
        let exact = is_exact.then_some((path.as_str(), true));
        let parents = path.rmatch_indices('/').map(|(end, _)| (&path[..end], false));
        let candidates = exact.into_iter().chain([(path.as_str(), false)]).chain(parents);
        candidates.filter_map(|(path, is_exact)| self.paths.get_key_value(&(path.to_owned(), is_exact)))
    }

    /// Returns who may use a path, or `None` if no route serves it.
    fn at(&self, path: &SitePath) -> Option<PathAccess> {
        let mut access = self.routes_for(path).next()?.1.clone();
        access.rules.extend(self.requires_certificate.then_some(AccessRule::ClientCertificate));
        Some(access)
    }
}
