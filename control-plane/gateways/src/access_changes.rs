//! Warns when a transaction removes an access rule from a host, or closes a route because of a missing object.
//!
//! A rule may move between objects, for example when a Compose service is renamed. So the comparison is not between
//! versions of one object, but between the routes that serve each path of a host before and after the transaction.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    EncodedObject, Key, Object, Op, Precondition, Resource, Timestamp, Txn,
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

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AccessRule {
    AllowList,
    DenyList,
    BasicAuth,
    ForwardAuth,
    ClientCertificate,
}

/// Who may use a path.
#[derive(Clone, Default)]
struct PathAccess {
    rules: BTreeSet<AccessRule>,
    /// Nobody may, because a rule cannot be enforced.
    is_closed: bool,
}

/// The paths of one host in one namespace, each without a final slash and with whether it is exact.
#[derive(Default)]
struct HostAccess {
    paths: BTreeMap<(String, bool), PathAccess>,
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

/// Returns the warnings for a transaction, each with the route that it belongs to.
pub fn warnings(before: &View, writes: &[StoredWrite], now: Timestamp) -> Vec<(Key, String)> {
    let op = |(key, object): &StoredWrite| match object {
        Some(object) => {
            Some(Op::Put { key: key.clone(), body: EncodedObject::encode(object), expect: Precondition::Any })
        }
        None => before.object(key).map(|_| Op::Delete { key: key.clone(), expect: Precondition::Any }),
    };
    let Ok((after, _)) = before.apply(&Txn { ops: writes.iter().filter_map(op).collect() }, now) else {
        return Vec::new();
    };

    let mut warnings = Vec::new();
    let mut compared = BTreeSet::new();
    for (key, _) in writes.iter().filter(|(key, _)| is_route(key)) {
        warnings.extend(closure(&after, key).map(|warning| (key.clone(), warning)));

        let versions = [before.object(key), after.object(key)];
        for host in versions.into_iter().flatten().flat_map(|object| hosts(object)) {
            if compared.insert((key.namespace(), host.clone())) {
                warnings.extend(loss(before, &after, key.namespace(), &host).map(|warning| (key.clone(), warning)));
            }
        }
    }
    warnings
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

/// Describes the first path of a host that is still served, but with fewer rules.
fn loss(before: &View, after: &View, namespace: &str, host: &str) -> Option<String> {
    let old = HostAccess::of(before, namespace, host);
    let new = HostAccess::of(after, namespace, host);

    let paths: BTreeSet<&(String, bool)> = old.paths.keys().chain(new.paths.keys()).collect();
    paths.into_iter().find_map(|path| {
        let (old, new) = (old.at(path)?, new.at(path).filter(|access| !access.is_closed)?);
        let lost: Vec<&str> = old.rules.difference(&new.rules).map(|rule| rule.name()).collect();
        let host = if host.is_empty() { "*" } else { host };
        (!lost.is_empty()).then(|| {
            format!(
                "{host}{} loses an access rule, and is served without {}; to keep the rule, add it to the labels of the \
                 Compose service or to the manifest",
                path.0,
                lost.join(" and ")
            )
        })
    })
}

impl AccessRule {
    fn name(self) -> &'static str {
        match self {
            AccessRule::AllowList => "its allow list",
            AccessRule::DenyList => "its deny list",
            AccessRule::BasicAuth => "basic auth",
            AccessRule::ForwardAuth => "forward auth",
            AccessRule::ClientCertificate => "client certificates",
        }
    }
}

impl HostAccess {
    fn of(view: &View, namespace: &str, host: &str) -> HostAccess {
        let pattern = host.replace('*', "+");
        let is_near = |object: &Object| object.key.namespace() == namespace && !object.meta.is_terminating();
        let mut access = HostAccess::default();
        for ingress in index::with_hosts(view, &INGRESSES, [pattern.as_str()]).into_iter().filter(|it| is_near(it)) {
            access.add_ingress(view, ingress, &pattern);
        }
        for route in index::with_hosts(view, &HTTP_ROUTES, [host]).into_iter().filter(|it| is_near(it)) {
            access.add_route(&objects::read::<Route>(route));
        }
        access
    }

    fn add_ingress(&mut self, view: &View, ingress: &Object, host: &str) {
        let Some(outline) = IngressOutline::served(view, ingress) else { return };
        let Some(paths) = outline.paths.get(host) else { return };
        let options = IngressOptions::of(ingress);
        self.requires_certificate |= options.client_certificate.is_some_and(|(_, rule)| !rule.allows_missing);

        let others = options.action.access.unwrap_or_default();
        let rules = [
            (!options.action.allowed_clients.is_empty()).then_some(AccessRule::AllowList),
            (!others.denied_clients.is_empty()).then_some(AccessRule::DenyList),
            others.basic_auth.map(|_| AccessRule::BasicAuth),
            others.forward_auth.map(|_| AccessRule::ForwardAuth),
        ];
        let access = PathAccess { rules: rules.into_iter().flatten().collect(), is_closed: options.closure.is_some() };
        for (path, is_exact) in paths {
            self.add(path, *is_exact, &access);
        }
    }

    fn add_route(&mut self, route: &Route) {
        for rule in &route.spec.rules {
            let mut filters = rule.filters.iter().chain(rule.backend_refs.iter().flat_map(|backend| &backend.filters));
            let login = filters.any(|filter| filter.external_auth.is_some()).then_some(AccessRule::ForwardAuth);
            let access = PathAccess { rules: login.into_iter().collect(), is_closed: false };
            if rule.matches.is_empty() {
                self.add("", false, &access);
            }
            for path in rule.matches.iter().map(|matched| matched.path.clone().unwrap_or_default()) {
                self.add(&path.value.unwrap_or_default(), path.kind.as_deref() == Some("Exact"), &access);
            }
        }
    }

    /// Of several routes with the same path, the guarded one counts. A pattern counts as its literal start.
    fn add(&mut self, path: &str, is_exact: bool, access: &PathAccess) {
        let literal = path.split(['(', '[', '*', '\\', '$']).next().unwrap_or_default().trim_end_matches(['/', '.']);
        let known = self.paths.entry((literal.to_owned(), is_exact)).or_default();
        known.rules.extend(&access.rules);
        known.is_closed |= access.is_closed;
    }

    /// Returns the access of the most specific route for a path, or `None` if no route serves it.
    fn at(&self, (path, is_exact): &(String, bool)) -> Option<PathAccess> {
        let parents = path.rmatch_indices('/').map(|(end, _)| (&path[..end], false));
        let mut candidates = [(path.as_str(), *is_exact), (path.as_str(), false)].into_iter().chain(parents);
        let mut access = candidates.find_map(|(path, is_exact)| self.paths.get(&(path.to_owned(), is_exact)))?.clone();
        access.rules.extend(self.requires_certificate.then_some(AccessRule::ClientCertificate));
        Some(access)
    }
}
