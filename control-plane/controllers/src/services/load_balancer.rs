//! Gives services of type LoadBalancer the addresses of nodes, which lead to them from there on, or addresses of their
//! own where there are AddressPools (`load_balancer/pooled.rs`).
//!
//! A service first gets its ports, and is offered to nodes. A node's address is listed when it has confirmed that it serves.
//!
//! A service that names a `loadBalancerClass`, or whose addresses somebody else has written, belongs to another program, such as
//! MetalLB or kube-vip. Nodes with `cloudProvider: external` are never listed.

mod address_request;
mod announcing_nodes;
#[cfg(test)]
mod claim_tests;
mod claims;
#[cfg(test)]
mod family_tests;
pub mod pooled;
mod status;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, net::IpAddr};

use copepod_api::{
    Key, NamespacedName, Object, Plan, Timestamp, TypedObject, User,
    address_pools::{ADDRESS_POOLS, ANNOUNCED_BY},
    k8s_openapi::api::{
        core::v1::{LoadBalancerIngress, Service},
        discovery::v1::EndpointSlice,
    },
    node::ports::PORTS_ANNOTATION,
    port_claims::{ClaimScope, NodeOffer, PORTS_HELD, PORTS_REQUESTED, PortClaim, PortSet, format_ports},
    resource,
};
use copepod_store::{View, WatchEvent};
use serde_json::Value;

use self::{
    claims::{PortObstacle, PortRequest},
    status::BalancerStatus,
};
use super::{
    address_pools::pool,
    endpointslice::{families, service_of},
};
use crate::{
    Controller, node_addresses,
    node_ports::{self, PortChange, PortSurvey},
    requests::{self, ControllerEvent},
    watch_events::states,
};

pub const CONTROLLER: Controller =
    Controller { name: "service-lb-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// As which it writes. Who has written addresses before stands in an object's managed fields.
const USER: &str = "system:controller:service-lb-controller";

/// The order of two claims of the same second can change without an event that wakes the other.
const QUEUE_SECONDS: i64 = 30;

fn all(view: &View) -> Vec<Key> {
    let balanced = view.list::<Service>(None).filter(|service| is_balanced(service) || pooled::is_marked(service));
    balanced.map(|service| service.key().clone()).chain(pooled::key(view)).collect()
}

/// Whether a service asks for a load balancer, or has something of one.
fn is_balanced(service: &Service) -> bool {
    let has_claim = || [PORTS_HELD, PORTS_REQUESTED].iter().any(|type_| PortClaim::of(service, type_).is_some());
    is_balancer(service) || has_addresses(service) || has_claim()
}

fn wakes_by_service(view: &View, event: &WatchEvent) -> Vec<Key> {
    let services = states(event).map(|service| service?.typed::<Service>().ok());
    let is_own = services.iter().flatten().any(|service| is_balanced(service));
    let mut keys: Vec<Key> = Vec::new();
    if is_own {
        keys.extend([event.object.key.clone()].into_iter().chain(pooled::key(view)));
    }
    // A user may have removed the annotation of the last one.
    if event.previous.as_deref().is_some_and(|before| before.meta.annotations.contains_key(ANNOUNCED_BY)) {
        keys.push(pooled::all_services());
    }
    // Others may have waited for its ports.
    let [before, now] = services.map(|service| {
        service.map(|own| (claims::ports_on_nodes(own), is_balancer(own), claims::external_ips(own), &own.status))
    });
    if before != now && (is_own || before.is_some()) {
        let ports: PortSet = [before, now].into_iter().flatten().flat_map(|(ports, ..)| ports).collect();
        let shares =
            |other: &TypedObject<Service>| is_balancer(other) && !claims::ports_on_nodes(other).is_disjoint(&ports);
        let others = (!ports.is_empty()).then(|| view.list::<Service>(None).filter(shares));
        keys.extend(others.into_iter().flatten().map(|other| other.key().clone()));
    }
    keys
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == resource::SERVICES {
        return wakes_by_service(view, event);
    }
    if key.resource == resource::NODES {
        if node_addresses::affects(event) {
            return all(view);
        }
        let ports = PortChange::of(event).ports;
        let uses = |service: &TypedObject<Service>| {
            is_balancer(service) && !claims::ports_on_nodes(service).is_disjoint(&ports)
        };
        let users = (!ports.is_empty()).then(|| view.list::<Service>(None).filter(uses)).into_iter().flatten();
        let pooled = pooled::key(view).filter(|_| announcing_nodes::affects(event));
        return users.map(|service| service.key().clone()).chain(pooled).collect();
    }
    if key.resource == ADDRESS_POOLS {
        return if pool::affects(event) { all(view) } else { Vec::new() };
    }
    if key.resource == resource::NAMESPACES {
        // Pools may be for namespaces with certain labels.
        let is_new = event.previous.as_deref().is_none_or(|before| before.meta.labels != event.object.meta.labels);
        return pooled::key(view).filter(|_| is_new).into_iter().collect();
    }
    if key.resource == resource::INGRESSES {
        // The first takes ports of nodes, and the last gives them back.
        let is_change = states(event).iter().any(Option::is_none);
        return if is_change { all(view) } else { Vec::new() };
    }
    if key.resource == resource::ENDPOINT_SLICES {
        let local =
            service_of(&event.object).filter(|key| view.object(key).is_some_and(|service| stays_local(service)));
        return local.map(|key| [key].into_iter().chain(pooled::key(view)).collect()).unwrap_or_default();
    }
    Vec::new()
}

fn stays_local(service: &Object) -> bool {
    let spec = service.typed::<Service>().ok().and_then(|service| service.spec.as_ref());
    spec.is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer") && spec.external_traffic_policy.as_deref() == Some("Local")
    })
}

/// Whether the service asks for a balancer and names none.
fn is_balancer(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none())
}

fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default()
}

fn has_addresses(service: &Service) -> bool {
    !ingress(service).is_empty()
}

/// Whether another program has written the addresses. Users can write managed fields, so this frees no service from the
/// record of its ports.
fn is_anothers(service: &Object) -> bool {
    // Decoded separately, so that the object does not keep it.
    let service = service.to_value();
    let managers = service["metadata"]["managedFields"].as_array();
    let owns_addresses = |fields: &Value| {
        fields.pointer("/fieldsV1/f:status/f:loadBalancer/f:ingress").is_some() && fields["manager"] != USER
    };
    managers.into_iter().flatten().any(owns_addresses)
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    if pooled::is_for_all(key) {
        return pooled::reconcile_all(view, now);
    }
    let mut plan = Plan::nothing();
    let Some(service) = view.get::<Service>(key.namespace(), key.name()) else { return plan };
    let is_foreign =
        has_addresses(&service) && is_anothers(service.object()) && !pooled::holds_addresses(view, &service);
    if !is_foreign && pooled::is_pooled(view, &service) {
        return pooled::explain(view, &service, now);
    }
    let scope = match is_foreign {
        true => recorded_on_nodes(view, &service),
        false if is_balancer(&service) && node_addresses::is_all_in_cloud(view) => {
            plan.because(
                "the nodes have cloudProvider: external, so the cloud's controller assigns the address".to_owned(),
            );
            None
        }
        false => is_balancer(&service).then(|| claims::scope_on_nodes(&service)),
    };
    let mut status = BalancerStatus { addresses: (!is_foreign).then(Vec::new), ..BalancerStatus::default() };
    if let Some(scope) = scope {
        let request = PortRequest::of(view, &service, scope);
        let conflict = request.conflict();
        let ahead = conflict.is_none().then(|| request.ahead_in_queue(now)).flatten();
        plan.requeue_at(ahead.is_some().then(|| crate::time::after(now, QUEUE_SECONDS)));
        if let Some(taken) = conflict.or(ahead) {
            plan.because(taken.clone());
            let news = ControllerEvent { kind: "Warning", reason: "PortConflict", message: taken };
            requests::record_repeated_event(&mut plan, view, &User::system(USER), service.object(), news, now);
            // Nodes forward all ports of a service that has addresses and no record.
            status.held = request.kept.or_else(|| {
                let recorded = PortClaim::of(&service, PORTS_HELD).filter(|_| is_foreign)?;
                Some(PortClaim { ports: PortSet::new(), ..recorded })
            });
            status.requested = Some(claims::requested(&service, scope, now));
        } else {
            let new = claims::new_claim(&service, scope, now);
            let held = PortClaim { since: request.kept.map_or(new.since, |kept| kept.since), ..new };
            if !is_foreign {
                offer_to_nodes(&mut plan, &mut status, view, &service, &held);
            }
            status.held = Some(held);
        }
    }
    plan.requests.extend(status.write(&service));
    plan
}

/// Offers the ports that a service holds to nodes, and lists the addresses of those that serve them.
fn offer_to_nodes(
    plan: &mut Plan,
    status: &mut BalancerStatus<'_>,
    view: &View,
    service: &TypedObject<Service>,
    held: &PortClaim,
) {
    let with_pods = stays_local(service.object()).then(|| nodes_with_pods(view, service));
    let nodes = node_addresses::balancer_candidates(view, with_pods.as_ref());
    let is_forwarded = held.scope == ClaimScope::Nodes;
    let name = service.key().name.to_string();
    let survey = PortSurvey { service: is_forwarded.then_some(&name), ports: &held.ports, needs_all: is_forwarded };
    let families = service.spec.as_ref().map(families).unwrap_or_default();
    let has_family = |address: &String| families.contains(if address.contains(':') { &"IPv6" } else { &"IPv4" });
    let listed: Vec<&str> = ingress(service).iter().filter_map(|entry| entry.ip.as_deref()).collect();
    let addresses: Vec<String> = survey.addresses(&nodes, &listed).into_iter().filter(has_family).collect();
    let silent = survey.silent(&nodes);
    if !node_addresses::addresses_of(&nodes).iter().any(has_family) {
        plan.because("no ready node can be listed with its address".to_owned());
    } else if addresses.is_empty() && !silent.is_empty() {
        plan.because(node_ports::waiting_for(&silent));
    }
    // Agents that confirm nothing need no offer: they forward what is listed.
    if is_forwarded && nodes.iter().any(|node| node.meta.annotations.contains_key(PORTS_ANNOTATION)) {
        let names = nodes.iter().map(|node| node.key.name().to_owned()).collect();
        status.offer = Some(NodeOffer { nodes: names, outcome: survey.outcome(&nodes), since: held.since });
    }
    status.addresses = Some(addresses);
}

/// The scope in which a service with another program's addresses got ports here, while it lists a machine's address.
fn recorded_on_nodes(view: &View, service: &Service) -> Option<ClaimScope> {
    let scope = PortClaim::of(service, PORTS_HELD).map(|held| held.scope).filter(|scope| *scope != ClaimScope::Pool)?;
    let is_listed = |address: IpAddr| ingress(service).iter().any(|it| it.ip == Some(address.to_string()));
    node_addresses::machines(view).iter().any(|(address, _)| is_listed(*address)).then_some(scope)
}

/// Describes the ports that a Service cannot get at the addresses of nodes, except those it waited for `before`.
pub fn newly_unavailable_ports(before: &View, after: &View, key: &Key) -> Vec<String> {
    let awaited: PortSet = port_obstacles(before, key).into_iter().flat_map(|obstacle| obstacle.ports).collect();
    let describe = |obstacle: PortObstacle| {
        let ports = &obstacle.ports - &awaited;
        (!ports.is_empty()).then(|| format!("port {} {}", format_ports(&ports), obstacle.reason))
    };
    port_obstacles(after, key).into_iter().filter_map(describe).collect()
}

/// Returns all ports that a Service cannot get at the addresses of nodes, without waiting for the controller.
fn port_obstacles(view: &View, key: &Key) -> Vec<PortObstacle> {
    let Some(service) = view.get::<Service>(key.namespace(), key.name()) else { return Vec::new() };
    let is_foreign = has_addresses(&service) && is_anothers(service.object());
    if !is_balancer(&service)
        || is_foreign
        || pooled::is_pooled(view, &service)
        || node_addresses::is_all_in_cloud(view)
    {
        return Vec::new();
    }

    PortRequest::of(view, &service, claims::scope_on_nodes(&service)).obstacles()
}

/// A balanced service that holds a port of Ingresses.
pub fn before_gateway(view: &View) -> Option<(i32, NamespacedName)> {
    view.list::<Service>(None).filter(|service| has_addresses(service)).find_map(|service| {
        let held = claims::held(&service).filter(|held| held.scope == ClaimScope::Nodes)?;
        let (_, port) = claims::INGRESS_PORTS.into_iter().find(|port| held.ports.contains(port))?;
        Some((port.into(), service.key().name.clone()))
    })
}

/// The nodes that have ready endpoints of a service, in slices of whoever keeps them.
fn nodes_with_pods(view: &View, service: &TypedObject<Service>) -> BTreeSet<String> {
    let slices =
        view.slices_of(service.key().namespace(), service.key().name()).filter(|slice| !slice.meta.is_terminating());
    let slices = slices.filter_map(|slice| slice.typed::<EndpointSlice>().ok());
    let endpoints = slices.flat_map(|slice| slice.endpoints.clone().unwrap_or_default());
    let ready = endpoints
        .filter(|endpoint| endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true));
    ready.filter_map(|endpoint| endpoint.node_name).collect()
}
