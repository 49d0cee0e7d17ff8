//! What Ingresses and routes cost servers and nodes, worked out before anything is multiplied, and the limits of it.
//!
//! The registry rejects a write beyond a limit. What is stored nevertheless is left out: of a sum, the largest objects go first.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::Arc,
};

use copepod_api::{Key, Object, resource::INGRESSES};
use copepod_routes::{HostKey, RouteAction};
use copepod_store::View;
use serde::Serialize;

use crate::{
    ingress_outline::IngressOutline,
    listeners::KnownListeners,
    objects::{self, ROUTES, Route},
    patterns::ObjectPatterns,
    route_rules,
};

const MIB: usize = 1 << 20;

/// Of one Ingress.
pub const HOSTS_MAX: usize = 2_000;
pub const PATHS_MAX: usize = 10_000;
pub const CERTIFICATE_NAMES_MAX: usize = 10_000;

/// Of one Ingress or route.
pub const PATTERNS_MAX: usize = 2_000;
pub const OBJECT_LIMIT: CostLimit = CostLimit { bytes: 8 * MIB, pattern_bytes: 64 * MIB };

/// A host is one entry, and an entry has to fit into a message of 4 MiB.
pub const HOST_LIMIT: CostLimit = CostLimit { bytes: 3 * MIB, pattern_bytes: 64 * MIB };
pub const NAMESPACE_LIMIT: CostLimit = CostLimit { bytes: 32 * MIB, pattern_bytes: 128 * MIB };

/// No entry is larger, whatever the estimates were.
pub const ENTRY_BYTES_MAX: usize = 3_900_000;

/// The CA certificates of a port or a BackendTLSPolicy; the public bundles have half of it.
pub const AUTHORITY_BYTES_MAX: usize = MIB / 2;

/// All listeners of a Gateway, each with its CA certificates.
pub const GATEWAY_BYTES_MAX: usize = 3 * MIB;

#[derive(Clone, Copy, Debug)]
pub struct CostLimit {
    pub bytes: usize,
    pub pattern_bytes: usize,
}

/// A limit that is exceeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excess {
    pub field: String,
    pub message: String,
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.message)
    }
}

impl Excess {
    pub(crate) fn count(field: &str, what: &str, count: usize, max: usize) -> Result<(), Excess> {
        let excess = || Excess { field: field.to_owned(), message: format!("{count} {what}, and the limit is {max}") };
        if count > max { Err(excess()) } else { Ok(()) }
    }

    pub(crate) fn size(field: &str, what: impl fmt::Display, bytes: usize, max: usize) -> Result<(), Excess> {
        let message = || format!("{what} {} KiB, and the limit is {} KiB", bytes.div_ceil(1024), max / 1024);
        if bytes > max { Err(Excess { field: field.to_owned(), message: message() }) } else { Ok(()) }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteCost {
    /// As nodes are sent it.
    pub bytes: usize,
    pub pattern_bytes: usize,
    /// A path of a canary copies an action of another Ingress twice, at worst the largest.
    pub n_canary_paths: usize,
    pub action_bytes_max: usize,
}

impl RouteCost {
    pub fn plus(self, other: RouteCost) -> RouteCost {
        RouteCost {
            bytes: self.bytes + other.bytes,
            pattern_bytes: self.pattern_bytes + other.pattern_bytes,
            n_canary_paths: self.n_canary_paths + other.n_canary_paths,
            action_bytes_max: self.action_bytes_max.max(other.action_bytes_max),
        }
    }

    pub fn all_bytes(self) -> usize {
        self.bytes + 2 * self.n_canary_paths * self.action_bytes_max
    }

    fn fits(self, limit: CostLimit) -> bool {
        self.all_bytes() <= limit.bytes && self.pattern_bytes <= limit.pattern_bytes
    }

    pub(crate) fn check(self, whose: impl fmt::Display, limit: CostLimit) -> Result<(), Excess> {
        Excess::size("spec.rules", format_args!("the compiled routes of {whose} need"), self.all_bytes(), limit.bytes)?;
        let what = format_args!("the compiled regular expressions of {whose} need");
        Excess::size("spec.rules", what, self.pattern_bytes, limit.pattern_bytes)
    }

    /// The largest part of a limit that it takes, in millionths.
    fn share(self, limit: CostLimit) -> usize {
        (self.all_bytes() * 1_000_000 / limit.bytes).max(self.pattern_bytes * 1_000_000 / limit.pattern_bytes)
    }
}

/// What an object costs that is within its own limits.
#[derive(Debug, Default)]
pub struct ObjectCost {
    pub total: RouteCost,
    pub hosts: BTreeMap<HostKey, RouteCost>,
    pub patterns: Arc<ObjectPatterns>,
}

pub(crate) fn json_bytes(value: &impl Serialize) -> usize {
    struct Counter(usize);
    impl io::Write for Counter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut counter = Counter(0);
    serde_json::to_writer(&mut counter, value).map_or(0, |()| counter.0)
}

/// Its JSON, and for each item of a list what a short one takes more in memory.
pub(crate) fn action_bytes(action: &RouteAction) -> usize {
    let cors =
        action.cors.iter().flat_map(|it| [&it.allow_origins, &it.allow_methods, &it.allow_headers, &it.expose_headers]);
    json_bytes(action) + 16 * cors.chain([&action.allowed_clients]).map(Vec::len).sum::<usize>()
}

/// The cost of an Ingress or a route, or the limit for one object that it exceeds. What nodes do not serve costs nothing.
pub fn cost_of(known: &mut KnownListeners<'_>, object: &Object) -> Result<Arc<ObjectCost>, Excess> {
    match object.key.resource == INGRESSES {
        true => IngressOutline::served(known.view, object).map_or_else(|| Ok(Arc::default()), |it| it.cost(object)),
        false => route_rules::cost(known, object).map(Arc::new),
    }
}

/// The objects that have to be left out for a sum to fit: the largest, and of equal ones the last by name.
pub(crate) fn overflow<'k>(
    costs: impl Iterator<Item = (&'k Key, RouteCost)> + Clone,
    whose: impl fmt::Display,
    limit: CostLimit,
) -> BTreeMap<Key, Excess> {
    let sum = costs.clone().fold(RouteCost::default(), |sum, (_, cost)| sum.plus(cost));
    let Err(excess) = sum.check(whose, limit) else { return BTreeMap::new() };
    let mut costs: Vec<(&Key, RouteCost)> = costs.collect();
    costs.sort_by_key(|(key, cost)| (cost.n_canary_paths > 0, cost.share(limit), *key));
    let (mut kept, mut left_out) = (RouteCost::default(), BTreeMap::new());
    for (key, cost) in costs {
        match kept.plus(cost) {
            sum if sum.fits(limit) => kept = sum,
            _ => drop(left_out.insert(key.clone(), excess.clone())),
        }
    }
    left_out
}

pub(crate) fn host_subject(host: &str) -> String {
    match host.split_once(' ').map_or("", |(_, name)| name) {
        "" => "the default host".to_owned(),
        name => format!("the host {}", name.replace('+', "*")),
    }
}

fn in_namespace<'a>(view: &'a View, namespace: Option<&'a str>) -> impl Iterator<Item = &'a Arc<Object>> {
    view.objects(&INGRESSES, namespace).chain(ROUTES.iter().flat_map(move |(kind, _)| view.objects(kind, namespace)))
}

/// The objects that may have a part in a host of this one.
fn neighbours<'a>(view: &'a View, object: &'a Object, cost: &ObjectCost) -> Vec<&'a Arc<Object>> {
    let names: BTreeSet<&str> = cost.hosts.keys().filter_map(|host| Some(host.split_once(' ')?.1)).collect();
    if object.key.resource == INGRESSES {
        let shares = |it: &&Arc<Object>| IngressOutline::of(it).hosts.keys().any(|name| names.contains(name.as_str()));
        return view.objects(&INGRESSES, Some(object.key.namespace())).filter(shares).collect();
    }
    let routes = ROUTES.iter().flat_map(|(kind, _)| view.objects(kind, None)).filter(|route| {
        let own = &objects::read::<Route>(route).spec.hostnames;
        own.is_empty() || own.iter().any(|name| name.starts_with('*') || names.contains(name.as_str()))
    });
    routes.collect()
}

/// What each object adds to each host of this one; nothing if all of them together would fit into one host.
fn by_host(
    known: &mut KnownListeners<'_>,
    object: &Object,
    cost: &ObjectCost,
) -> BTreeMap<HostKey, Vec<(Key, RouteCost)>> {
    let mut hosts: BTreeMap<HostKey, Vec<_>> = cost.hosts.keys().map(|host| (host.clone(), Vec::new())).collect();
    let neighbours = neighbours(known.view, object, cost);
    let bounds = neighbours.iter().map(|other| match other.key.resource == INGRESSES {
        true => ingress_bound(other),
        false => route_rules::cost_at_host(other),
    });
    if bounds.fold(RouteCost::default(), RouteCost::plus).fits(HOST_LIMIT) {
        return BTreeMap::new();
    }
    for other in neighbours {
        for (host, cost) in cost_of(known, other).iter().flat_map(|cost| &cost.hosts) {
            hosts.get_mut(host).into_iter().for_each(|costs| costs.push((other.key.clone(), *cost)));
        }
    }
    hosts
}

/// The cost of an Ingress, whoever serves it.
fn ingress_bound(object: &Object) -> RouteCost {
    IngressOutline::of(object).cost(object).map(|cost| cost.total).unwrap_or_default()
}

/// Whether an object may be written. A write that does not add to a sum is never rejected for it.
pub fn admit(before: &View, after: &View, key: &Key) -> Result<(), Excess> {
    let Some(object) = after.object(key) else { return Ok(()) };
    let mut known = KnownListeners::new(after);
    let cost = cost_of(&mut known, object)?;
    let former = before.object(key).and_then(|former| cost_of(&mut KnownListeners::new(before), former).ok());
    let former = former.unwrap_or_default();
    let grows =
        |new: RouteCost, old: RouteCost| new.all_bytes() > old.all_bytes() || new.pattern_bytes > old.pattern_bytes;
    let grows_at = |host: &HostKey| grows(cost.hosts[host], former.hosts.get(host).copied().unwrap_or_default());
    if cost.hosts.keys().any(grows_at) {
        for (host, costs) in by_host(&mut known, object, &cost).into_iter().filter(|(host, _)| grows_at(host)) {
            let sum = costs.into_iter().fold(RouteCost::default(), |sum, (_, cost)| sum.plus(cost));
            sum.check(host_subject(&host), HOST_LIMIT)?;
        }
    }
    if !grows(cost.total, former.total) {
        return Ok(());
    }
    // An upper bound is quick and nearly always enough.
    let namespace = key.namespace();
    let bounds = in_namespace(after, Some(namespace)).map(|other| match other.key.resource == INGRESSES {
        true => ingress_bound(other),
        false => route_rules::cost_bound(&mut known, other),
    });
    if bounds.fold(RouteCost::default(), RouteCost::plus).fits(NAMESPACE_LIMIT) {
        return Ok(());
    }
    let costs = in_namespace(after, Some(namespace)).filter_map(|other| cost_of(&mut known, other).ok());
    costs
        .fold(RouteCost::default(), |sum, cost| sum.plus(cost.total))
        .check(namespace_subject(namespace), NAMESPACE_LIMIT)
}

pub(crate) fn namespace_subject(namespace: &str) -> String {
    format!("the namespace {namespace}")
}

/// Why a stored Ingress or route is left out, as a whole or at one of its hosts.
pub fn left_out(known: &mut KnownListeners<'_>, object: &Object) -> Option<Excess> {
    let view = known.view;
    let cost = match cost_of(known, object) {
        Ok(cost) => cost,
        Err(excess) => return Some(excess),
    };
    let (key, namespace) = (&object.key, object.key.namespace());
    // The smallest are kept, so one that takes no more than an equal share needs no look at the others.
    let is_safe = |cost: RouteCost, namespace: Option<&str>, limit: CostLimit| {
        let n = ROUTES.iter().map(|(kind, _)| view.count_in(kind, namespace)).sum::<usize>()
            + view.count_in(&INGRESSES, namespace);
        cost.n_canary_paths == 0
            && n * (cost.bytes + cost.pattern_bytes * limit.bytes / limit.pattern_bytes) <= limit.bytes
    };
    let mut of_namespace = BTreeMap::new();
    let is_safe_at_hosts = cost.hosts.values().all(|cost| is_safe(*cost, None, HOST_LIMIT));
    if !is_safe(cost.total, Some(namespace), NAMESPACE_LIMIT) {
        let all = in_namespace(view, Some(namespace));
        let costs: Vec<_> = all.filter_map(|it| Some((&it.key, cost_of(known, it).ok()?.total))).collect();
        of_namespace = overflow(costs.iter().copied(), namespace_subject(namespace), NAMESPACE_LIMIT);
    }
    if of_namespace.contains_key(key) || is_safe_at_hosts {
        return of_namespace.remove(key);
    }
    by_host(known, object, &cost).into_iter().find_map(|(host, costs)| {
        let costs = costs.iter().filter(|(key, _)| !of_namespace.contains_key(key)).map(|(key, cost)| (key, *cost));
        overflow(costs, host_subject(&host), HOST_LIMIT).remove(key)
    })
}
