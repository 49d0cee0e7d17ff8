//! The limits that the Ingresses and routes of one host or namespace share: which writes are rejected, and what is left out.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{CollectMap, Key, Object, resource::INGRESSES};
use copepod_routes::HostKey;
use copepod_store::View;

use crate::{
    costs::ObjectCost,
    index,
    ingress_outline::IngressOutline,
    limits::{CostLimit, Excess, HOST_LIMIT, NAMESPACE_LIMIT, RouteCost, host_subject, namespace_subject, overflow},
    listeners::KnownListeners,
    objects::ROUTES,
    route_rules,
};

/// The cost of an Ingress or a route, or the limit for one object that it exceeds. What nodes do not serve costs nothing.
pub fn cost_of(known: &mut KnownListeners<'_>, object: &Object) -> Result<Arc<ObjectCost>, Excess> {
    match object.key.resource == INGRESSES {
        true => IngressOutline::served(known.view, object).map_or_else(|| Ok(Arc::default()), |it| it.cost(object)),
        false => route_rules::cost(known, object).map(Arc::new),
    }
}

fn in_namespace<'a>(view: &'a View, namespace: Option<&'a str>) -> impl Iterator<Item = &'a Arc<Object>> {
    view.objects(&INGRESSES, namespace).chain(ROUTES.iter().flat_map(move |(kind, _)| view.objects(kind, namespace)))
}

/// The objects that may have a part in a host of this one.
fn neighbours<'a>(view: &'a View, object: &'a Object, cost: &ObjectCost) -> Vec<&'a Arc<Object>> {
    let names: BTreeSet<&str> = cost.hosts.keys().filter_map(|host| Some(host.split_once(' ')?.1)).collect();
    if object.key.resource == INGRESSES {
        let mut ingresses = index::with_hosts(view, &INGRESSES, names);
        ingresses.retain(|other| other.key.namespace() == object.key.namespace());
        return ingresses;
    }
    let routes = ROUTES.iter().flat_map(|(kind, _)| {
        let wildcards = index::hosts_from(view, kind, "*");
        index::with_hosts(view, kind, names.iter().copied().chain(wildcards.iter().map(String::as_str)).chain([""]))
    });
    routes.collect()
}

/// What each object adds to each host of this one; nothing if all of them together would fit into one host.
fn by_host(
    known: &mut KnownListeners<'_>,
    object: &Object,
    cost: &ObjectCost,
) -> BTreeMap<HostKey, Vec<(Key, RouteCost)>> {
    let mut hosts: BTreeMap<HostKey, Vec<_>> = cost.hosts.keys().map(|host| (host.clone(), Vec::new())).collect_map();
    let neighbours = neighbours(known.view, object, cost);
    let bounds = neighbours.iter().map(|other| match other.key.resource == INGRESSES {
        true => ingress_bound(known.view, other),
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

/// No less than the cost of an Ingress. Its class is looked up only if its cost is not known yet.
fn ingress_bound(view: &View, object: &Object) -> RouteCost {
    match IngressOutline::of(object).cost.get() {
        Some(cost) => cost.as_ref().map(|cost| cost.total).unwrap_or_default(),
        None => cost_of(&mut KnownListeners::new(view), object).map(|cost| cost.total).unwrap_or_default(),
    }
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
        true => ingress_bound(after, other),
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
