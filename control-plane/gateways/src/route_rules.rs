//! Routes of Gateway API as gateways get them.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{Key, Object};
use copepod_routes::{HostKey, StreamRoute, WeightedBackend};
use copepod_store::View;

use crate::{
    attachments::{Attachment, attachments_of, parent_key},
    backends::BackendContext,
    claim_order::ClaimOrder,
    claims::HostClaim,
    costs::{ObjectCost, RuleCost},
    http_rules::{self, route_name},
    limits::{self, Excess, OBJECT_LIMIT, RouteCost},
    listeners::KnownListeners,
    objects::{self, GRPC_ROUTES, Gateway, HTTP_ROUTES, Route, UDP_ROUTES, route_kind},
    parts::{HostContent, HostShare, RouteParts},
    patterns::{self, ObjectPatterns},
    references::{self, GatewayFault, Referrer},
};

/// A route is served once for each listener and host name. Beyond this many, one that is left out is not closed there either.
const HOSTS_OF_ROUTE_MAX: usize = 1024;

fn has_requests(object: &Object) -> bool {
    [HTTP_ROUTES, GRPC_ROUTES].contains(&object.key.resource)
}

fn rule_cost(object: &Object, route: &Route) -> Result<RuleCost, Excess> {
    let made = || {
        // The size of the rules does not depend on the cluster, but for the names of the backends.
        let view = View::default();
        let part = http_rules::convert(
            &context(&view, object, None),
            &route_name(object),
            &object.meta.annotations,
            &route.spec.rules,
            &ObjectPatterns::default(),
        )
        .part;
        let patterns =
            ObjectPatterns::compile("spec.rules", part.matches.iter().flat_map(|it| patterns::of_match(&it.matches)))?;
        let names = route
            .services()
            .map(|it| it.name.len() + it.namespace.as_deref().unwrap_or(object.key.namespace()).len() + 50);
        let matches = part.matches.iter().map(|ranked| limits::json_bytes(&ranked.matches) + 5);
        let bytes = part.actions.iter().map(limits::action_bytes).chain(matches).chain(names).sum::<usize>() + 100;
        let cost = RouteCost { bytes, pattern_bytes: patterns.bytes, ..RouteCost::default() };
        Ok(RuleCost { cost, patterns: Arc::new(patterns) })
    };
    route.cost.get_or_init(made).clone()
}

/// What a route would cost at the listeners that it is attached to.
pub(crate) fn cost(known: &mut KnownListeners<'_>, object: &Object) -> Result<ObjectCost, Excess> {
    let mut hosts = BTreeMap::new();
    attachments_of(known, object, |_, attachment| {
        hosts.extend(keys(attachment).map(|(key, _)| (key, RouteCost::default())))
    });
    if hosts.is_empty() {
        return Ok(ObjectCost::default());
    }
    Excess::count("spec.parentRefs", "pairs of a listener and a host name", hosts.len(), HOSTS_OF_ROUTE_MAX)?;
    let RuleCost { cost, patterns } = rule_cost(object, &objects::read::<Route>(object))?;
    hosts.values_mut().for_each(|of_host| *of_host = cost);
    let total = RouteCost { bytes: cost.bytes * hosts.len(), ..cost };
    total.check("this route (its rules count for each listener and host name)", OBJECT_LIMIT)?;
    Ok(ObjectCost { total, hosts, patterns })
}

pub(crate) fn cost_at_host(object: &Object) -> RouteCost {
    rule_cost(object, &objects::read::<Route>(object)).map(|rules| rules.cost).unwrap_or_default()
}

/// No less than the cost, without a look at which listeners let the route in.
pub(crate) fn cost_bound(known: &mut KnownListeners<'_>, object: &Object) -> RouteCost {
    let route = objects::read::<Route>(object);
    let n_listeners = route.spec.parent_refs.iter().map(|reference| match reference.section_name {
        Some(_) => 1,
        None => parent_key(reference, object.key.namespace())
            .and_then(|it| known.of(&it))
            .map_or(0, |it| it.listeners.len()),
    });
    let n_hosts = n_listeners.sum::<usize>() * route.spec.hostnames.len().max(1);
    let cost = cost_at_host(object);
    RouteCost { bytes: cost.bytes * n_hosts, ..cost }
}

/// What a route adds to what gateways serve. Of one that is left out only that remains which closes its guarded paths.
pub(crate) fn parts(known: &mut KnownListeners<'_>, object: &Object, cost: Result<&ObjectCost, &str>) -> RouteParts {
    let (view, route, order) = (known.view, objects::read::<Route>(object), ClaimOrder::of(object));
    let mut parts = RouteParts::default();
    // By Gateway, as each may show pods another certificate.
    let mut contents: BTreeMap<Key, Option<HostContent>> = BTreeMap::new();
    attachments_of(known, object, |gateway, attachment| {
        let content = contents.entry(gateway.gateway.clone()).or_insert_with(|| {
            let certificate = client_certificate(view, &gateway.gateway).ok().flatten();
            content(&mut parts, &context(view, object, certificate.as_ref()), object, &route, cost)
        });
        let Some(content) = content else { return };
        for (key, name) in keys(attachment).take(HOSTS_OF_ROUTE_MAX.saturating_sub(parts.hosts.len())) {
            let listener = attachment.listener;
            let claim =
                (!listener.is_raw()).then(|| HostClaim::at(gateway, listener, name, Some((&object.key, &order))));
            let cost = cost.ok().and_then(|cost| cost.hosts.get(&key).copied()).unwrap_or_default();
            // Two parents may lead to the same listener.
            parts.hosts.entry(key).or_insert_with(|| HostShare { content: content.clone(), cost, claim });
        }
    });
    parts
}

fn context<'a>(view: &'a View, object: &'a Object, client_certificate: Option<&'a Key>) -> BackendContext<'a> {
    let resource = &object.key.resource;
    BackendContext {
        view,
        from: Referrer { kind: route_kind(resource).unwrap_or_default(), namespace: object.key.namespace() },
        protocol: if *resource == UDP_ROUTES { "UDP" } else { "TCP" },
        is_grpc: *resource == GRPC_ROUTES,
        client_certificate,
    }
}

/// The first thing that is wrong with a route's references.
pub fn reference_fault(view: &View, object: &Object) -> Option<GatewayFault> {
    let route = objects::read::<Route>(object);
    let context = context(view, object, None);
    let patterns = rule_cost(object, &route).map(|rules| rules.patterns).unwrap_or_default();
    http_rules::convert(&context, "", &object.meta.annotations, &route.spec.rules, &patterns).fault
}

/// The certificate that a Gateway shows to pods with TLS.
pub fn client_certificate(view: &View, gateway: &Key) -> Result<Option<Key>, GatewayFault> {
    let object = objects::find::<Gateway>(view, gateway).unwrap_or_default();
    let tls = object.spec.tls.as_ref().and_then(|tls| tls.backend.as_ref());
    let Some(reference) = tls.and_then(|tls| tls.client_certificate_ref.as_ref()) else { return Ok(None) };
    let from = Referrer { kind: "Gateway", namespace: gateway.namespace() };
    references::certificate(view, from, reference, "InvalidClientCertificateRef").map(Some)
}

fn content(
    parts: &mut RouteParts,
    context: &BackendContext<'_>,
    object: &Object,
    route: &Route,
    cost: Result<&ObjectCost, &str>,
) -> Option<HostContent> {
    let (name, rules) = (route_name(object), &route.spec.rules);
    match cost {
        Err(reason) => {
            let part = http_rules::convert(context, &name, &object.meta.annotations, rules, &ObjectPatterns::default())
                .part
                .left_out(reason);
            (!part.matches.is_empty()).then(|| HostContent::Requests(Arc::new(part)))
        }
        Ok(cost) if has_requests(object) => {
            let converted = http_rules::convert(context, &name, &object.meta.annotations, rules, &cost.patterns);
            parts.backends.extend(converted.backends);
            Some(HostContent::Requests(Arc::new(converted.part)))
        }
        Ok(_) => {
            // Connections have nothing that further rules could be chosen by.
            let mut stream = StreamRoute { route: name, ..StreamRoute::default() };
            for reference in rules.first().into_iter().flat_map(|rule| &rule.backend_refs) {
                let found = context.resolve(reference).ok();
                let backend = found.as_ref().map(|found| found.name.clone()).unwrap_or_default();
                parts.backends.extend(found.map(|found| (found.name, found.target)));
                let weight = reference.weight.unwrap_or(1);
                stream.backends.push(WeightedBackend { backend, weight, ..WeightedBackend::default() });
            }
            Some(HostContent::Connections(Arc::new(stream)))
        }
    }
}

/// The hosts of an attachment, each with its name.
fn keys<'a>(attachment: &'a Attachment<'_>) -> impl Iterator<Item = (HostKey, &'a str)> {
    let listener = attachment.listener.node_name();
    attachment.hostnames.iter().map(move |host| (format!("{listener} {host}"), host.as_str()))
}
