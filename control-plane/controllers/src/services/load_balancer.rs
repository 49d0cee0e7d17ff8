//! Gives services of type LoadBalancer the addresses of nodes, which lead to them from there on, or addresses of their
//! own where there are AddressPools (`load_balancer/pooled.rs`).
//!
//! A service that names a `loadBalancerClass`, or whose addresses somebody else has written, belongs to another program, such as
//! MetalLB or kube-vip.

mod address_request;
mod announcing_nodes;
pub mod pooled;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, net::Ipv4Addr};

use copepod_api::{
    Key, Object, Plan, Timestamp, TypedObject, User,
    address_pools::ADDRESS_POOLS,
    k8s_openapi::api::{
        core::v1::{LoadBalancerIngress, LoadBalancerStatus, Node, Service, ServiceSpec, ServiceStatus},
        discovery::v1::EndpointSlice,
        networking::v1::Ingress,
    },
    resource,
};
use copepod_gateways::entry_points::GATEWAY_NAME_LABEL;
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::Value;

use super::{address_pools::pool, endpointslice::service_of, node_addresses};
use crate::{Controller, requests, requests::ControllerEvent};

pub const CONTROLLER: Controller =
    Controller { name: "service-lb-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// Protocols and numbers.
type Ports = BTreeSet<(String, i32)>;

/// As which it writes. Who has written addresses before stands in an object's managed fields.
const USER: &str = "system:controller:service-lb-controller";

/// Ports by which machines themselves are reached. A service there would lock their administrators out.
const MACHINE_PORTS: [(&str, i32); 2] = [("TCP", 22), ("UDP", 8472)];

/// Where nodes serve Ingresses.
const GATEWAY_PORTS: [i32; 2] = [80, 443];

/// Where nodes say whether they keep up with services.
const HEALTH_PORT: i32 = 10256;

fn all(view: &View) -> Vec<Key> {
    let balanced = view
        .list::<Service>(None)
        .filter(|service| is_balancer(service) || has_addresses(service) || pooled::is_marked(service.object()));
    balanced.map(|service| service.key().clone()).chain(pooled::key(view)).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == resource::SERVICES {
        let [before, now] = [event.previous.as_deref(), Some(&*event.object)].map(|service| service.and_then(balanced));
        if before.is_none() && now.is_none() {
            return Vec::new();
        }
        let is_same = event.kind != WatchEventKind::Deleted && before == now;
        let ports: Ports = [before, now].into_iter().flatten().flat_map(|(ports, _)| ports).collect();
        // Others may have waited for its ports.
        let shares = |service: &TypedObject<Service>| {
            let own = service.spec.as_ref().map(self::ports).unwrap_or_default();
            is_balancer(service) && !own.is_disjoint(&ports)
        };
        let others = view.list::<Service>(None).filter(shares);
        let own = [key.clone()].into_iter().chain(pooled::key(view));
        if is_same {
            return own.collect();
        }
        return others.map(|service| service.key().clone()).chain(own).collect();
    }
    if key.resource == resource::NODES {
        let is_announcing = || announcing_nodes::affects(event);
        return match node_addresses::affects(event) {
            true => all(view),
            false => pooled::key(view).filter(|_| is_announcing()).into_iter().collect(),
        };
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
        let is_change = event.previous.is_none() || event.kind == WatchEventKind::Deleted;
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

/// The ports and addresses of a service that is balanced, or was.
fn balanced(service: &Object) -> Option<(Ports, Vec<LoadBalancerIngress>)> {
    let service = service.typed::<Service>().ok().filter(|service| is_balancer(service) || has_addresses(service))?;
    Some((service.spec.as_ref().map(ports).unwrap_or_default(), ingress(service).to_vec()))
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

/// Whether another program has written the addresses.
fn is_anothers(service: &Object) -> bool {
    // Decoded separately, so that the object does not keep it.
    let service: Value = serde_json::from_slice(&service.bytes()).unwrap_or_default();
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
    if service.meta().is_terminating() || (has_addresses(&service) && is_anothers(service.object())) {
        return plan;
    }
    if pooled::is_pooled(view, &service) {
        return pooled::explain(view, &service, now);
    }
    let user = User::system(USER);
    let spec = service.spec.as_ref().filter(|_| is_balancer(&service));
    let taken = spec.and_then(|spec| conflict(view, &service, spec));
    let addresses = match (spec, &taken) {
        (Some(spec), None) => {
            let is_local = spec.external_traffic_policy.as_deref() == Some("Local");
            let with_pods = is_local.then(|| nodes_with_pods(view, &service));
            node_addresses::choose(view, with_pods.as_ref())
        }
        _ => Vec::new(),
    };
    if let Some(taken) = taken {
        plan.because(taken.clone());
        let news = ControllerEvent { kind: "Warning", reason: "PortConflict", message: taken };
        requests::record_repeated_event(&mut plan, view, &user, service.object(), news, now);
    } else if spec.is_some() && addresses.is_empty() {
        plan.because("no ready node can be listed with its address".to_owned());
    }
    let stands: Vec<&str> = ingress(&service).iter().filter_map(|ingress| ingress.ip.as_deref()).collect();
    if pooled::is_marked(service.object()) {
        let addresses: Vec<Ipv4Addr> = addresses.iter().filter_map(|address| address.parse().ok()).collect();
        plan.push(pooled::write(service.object(), &addresses, None));
    } else if stands != addresses {
        let ingress = |ip: &String| LoadBalancerIngress {
            ip: Some(ip.clone()),
            // Nodes' gateways listen at their own addresses, so nothing has to lead there.
            ip_mode: Some(if is_of_gateway(service.object()) { "Proxy" } else { "VIP" }.to_owned()),
            ..LoadBalancerIngress::default()
        };
        let ingress: Vec<LoadBalancerIngress> = addresses.iter().map(ingress).collect();
        let balancer = LoadBalancerStatus { ingress: (!ingress.is_empty()).then_some(ingress) };
        let status = ServiceStatus { load_balancer: Some(balancer), ..service.status.clone().unwrap_or_default() };
        plan.push(requests::update_status(&user, &service, &status));
    }
    plan
}

/// Why the service cannot have its ports at the addresses of nodes.
fn conflict(view: &View, service: &TypedObject<Service>, spec: &ServiceSpec) -> Option<String> {
    let wanted = ports(spec);
    let own = machine_ports(view);
    if let Some((protocol, port)) = wanted.iter().find(|port| own.contains(*port)) {
        return Some(format!(
            "port {port}/{protocol} of nodes is needed to reach the machines themselves; choose another for the service"
        ));
    }
    // The older one stays where it is.
    let is_gateway = is_of_gateway(service.object());
    let gateway = wanted.iter().find(|(protocol, port)| protocol == "TCP" && GATEWAY_PORTS.contains(port));
    let gateway = gateway.filter(|_| !is_gateway);
    if let Some((protocol, port)) = gateway
        && gateway_since(view).is_some_and(|since| since < service.meta().creation_timestamp)
    {
        return Some(format!(
            "port {port}/{protocol} of nodes is that of Ingresses; put one before the service, or choose another port"
        ));
    }
    let before = view.list::<Service>(None).filter(|other| {
        is_balancer(other)
            && other.uid() != service.uid()
            && !(is_gateway && is_of_gateway(other.object()))
            && !other.meta().is_terminating()
            && !pooled::is_marked(other.object())
            && !(has_addresses(other) && is_anothers(other.object()))
            && age(other) < age(service)
    });
    let mut before = before.filter_map(|other| {
        let shared = ports(other.spec.as_ref()?).into_iter().find(|port| wanted.contains(port))?;
        Some((shared, other.key().name.to_string()))
    });
    let ((protocol, port), other) = before.next()?;
    Some(format!(
        "port {port}/{protocol} of nodes leads to the service {other}; choose another, or put an Ingress before both"
    ))
}

/// Whether the service is that of a Gateway. Gateways share ports with each other and with Ingresses.
fn is_of_gateway(service: &Object) -> bool {
    service.meta.labels.contains_key(GATEWAY_NAME_LABEL)
        && service.meta.controller().is_some_and(|owner| owner.kind == "Gateway")
}

fn age(service: &TypedObject<Service>) -> (Option<Timestamp>, Key) {
    (service.meta().creation_timestamp, service.key().clone())
}

/// Since when there are Ingresses that nodes serve.
fn gateway_since(view: &View) -> Option<Option<Timestamp>> {
    let served = view.list::<Ingress>(None).filter(|ingress| copepod_gateways::ingress_rules::is_served(view, ingress));
    served.map(|ingress| ingress.meta().creation_timestamp).min()
}

/// A balanced service that was there before all Ingresses and has a port of theirs.
pub fn before_gateway(view: &View) -> Option<(i32, String)> {
    let since = gateway_since(view)?;
    view.list::<Service>(None).filter(|service| is_balancer(service) && has_addresses(service)).find_map(|service| {
        if pooled::is_marked(service.object()) {
            return None;
        }
        let is_first = service.meta().creation_timestamp <= since && !is_anothers(service.object());
        let (_, port) = ports(service.spec.as_ref()?).into_iter().find(|(_, port)| GATEWAY_PORTS.contains(port))?;
        is_first.then(|| (port, service.key().name.to_string()))
    })
}

fn ports(spec: &ServiceSpec) -> Ports {
    let protocol = |port: &Option<String>| port.clone().unwrap_or_else(|| "TCP".to_owned());
    spec.ports.iter().flatten().map(|port| (protocol(&port.protocol), port.port)).collect()
}

/// Those by which administrators, servers and agents reach machines.
fn machine_ports(view: &View) -> Ports {
    let servers = view.get::<EndpointSlice>("default", "kubernetes");
    let servers = servers.iter().flat_map(|slice| slice.ports.iter().flatten()).filter_map(|port| port.port);
    let nodes = view.list::<Node>(None).take(node_addresses::ADDRESSES_MAX);
    let nodes = nodes.filter_map(|node| {
        let endpoints = node.status.as_ref()?.daemon_endpoints.as_ref()?;
        endpoints.kubelet_endpoint.as_ref().map(|kubelet| kubelet.port)
    });
    let known = MACHINE_PORTS.into_iter().map(|(protocol, port)| (protocol.to_owned(), port));
    let tcp = servers.chain(nodes).chain([HEALTH_PORT]).map(|port| ("TCP".to_owned(), port));
    known.chain(tcp).collect()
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
