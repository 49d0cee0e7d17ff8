//! Who holds which port at the addresses of nodes.
//!
//! A Service keeps a port until it no longer asks for it. Of those that wait, the one that asked first is next. Both
//! follow from conditions in the status (`api/src/port_claims.rs`), so no edit of an old Service puts it ahead.

use std::cell::LazyCell;

use copepod_api::{
    Revision, Timestamp, TypedObject,
    address_pools::ANNOUNCED_BY,
    k8s_openapi::api::{
        core::v1::{Node, Service},
        discovery::v1::EndpointSlice,
        networking::v1::Ingress,
    },
    port_claims::{ClaimScope, PORTS_HELD, PORTS_REQUESTED, PortClaim, PortSet, node_ports, service_ports},
    reserved_ports::RESERVED_PORTS,
};
use copepod_gateways::{addresses::GATEWAY_NAME_LABEL, ingress_rules::is_served};
use copepod_store::View;

use super::{has_addresses, ingress, is_anothers, is_balancer, pooled};
use crate::node_addresses;

/// Where nodes serve Ingresses.
pub const INGRESS_PORTS: [(&str, u16); 2] = [("TCP", 80), ("TCP", 443)];

/// What a Service holds of the ports that it asks for. One that got its addresses from an earlier version has no record
/// yet, and has held all its ports since it was created.
pub fn held(service: &TypedObject<Service>) -> Option<PortClaim> {
    if let Some(claim) = PortClaim::of(service, PORTS_HELD) {
        return Some(PortClaim { ports: &claim.ports & &service_ports(service), ..claim });
    }
    let scope = match ingress(service).first()?.ip_mode.as_deref() {
        _ if service.meta().annotations.contains_key(ANNOUNCED_BY) => ClaimScope::Pool,
        Some("Proxy") => ClaimScope::Gateways,
        _ => ClaimScope::Nodes,
    };
    let since = service.meta().creation_timestamp.unwrap_or_default();
    (!is_anothers(service.object())).then(|| PortClaim { scope, ports: service_ports(service), since })
}

/// A claim to all ports of a Service that begins now.
pub fn new_claim(service: &Service, scope: ClaimScope, now: Timestamp) -> PortClaim {
    // Conditions store whole seconds.
    PortClaim { scope, ports: service_ports(service), since: Timestamp::from_second(now.as_second()).unwrap_or(now) }
}

/// What a Service waits for. It goes to the end of the queue when it asks for another port.
pub fn requested(service: &Service, scope: ClaimScope, now: Timestamp) -> PortClaim {
    let new = new_claim(service, scope, now);
    let old =
        PortClaim::of(service, PORTS_REQUESTED).filter(|old| old.scope == scope && old.ports.is_superset(&new.ports));
    PortClaim { since: old.map_or(new.since, |old| old.since), ..new }
}

/// Gateways share ports with each other and with Ingresses. Users can make any Service look like that of a Gateway, and
/// gain nothing: nodes forward no such port.
pub fn scope_on_nodes(service: &TypedObject<Service>) -> ClaimScope {
    let is_of_gateway = service.meta().labels.contains_key(GATEWAY_NAME_LABEL)
        && service.meta().controller().is_some_and(|owner| owner.kind == "Gateway");
    if is_of_gateway { ClaimScope::Gateways } else { ClaimScope::Nodes }
}

fn contend(one: ClaimScope, other: ClaimScope) -> bool {
    matches!(
        (one, other),
        (ClaimScope::Nodes, ClaimScope::Nodes | ClaimScope::Gateways) | (ClaimScope::Gateways, ClaimScope::Nodes)
    )
}

/// The ports that a Service asks for at the addresses of nodes.
pub struct PortRequest<'a> {
    view: &'a View,
    service: &'a TypedObject<Service>,
    scope: ClaimScope,
    /// What it holds and may keep.
    pub kept: Option<PortClaim>,
    /// The rest.
    missing: PortSet,
    /// The other Services with one of its ports, as a port or as a node port.
    rivals: Vec<TypedObject<Service>>,
}

impl<'a> PortRequest<'a> {
    pub fn of(view: &'a View, service: &'a TypedObject<Service>, scope: ClaimScope) -> PortRequest<'a> {
        let wanted = service_ports(service);
        let is_rival =
            |other: &TypedObject<Service>| other.uid() != service.uid() && !ports_on_nodes(other).is_disjoint(&wanted);
        let rivals: Vec<TypedObject<Service>> = view.list::<Service>(None).filter(is_rival).collect();
        let mut kept = held(service).filter(|claim| claim.scope == scope);
        // Two have a port if both got it at the same moment, or from an earlier version.
        let rank = |service: &TypedObject<Service>, claim: &PortClaim| {
            (service.meta().is_terminating(), claim.since, service.object().revision)
        };
        for other in &rivals {
            if let (Some(own), Some(theirs)) = (&mut kept, held(other))
                && contend(scope, theirs.scope)
                && rank(other, &theirs) < rank(service, own)
            {
                own.ports = &own.ports - &theirs.ports;
            }
        }
        let missing = kept.as_ref().map_or_else(|| wanted.clone(), |kept| &wanted - &kept.ports);
        PortRequest { view, service, scope, kept: kept.filter(|kept| !kept.ports.is_empty()), missing, rivals }
    }

    /// Why the ports are not free.
    pub fn conflict(&self) -> Option<String> {
        self.obstacles().first()?.with_advice()
    }

    /// Returns all ports that are not free, grouped by who has them.
    pub fn obstacles(&self) -> Vec<PortObstacle> {
        let mut found = Vec::new();
        let reserved = &machine_ports(self.view) & &service_ports(self.service);
        if !reserved.is_empty() {
            let reason = "is reserved for the nodes and servers themselves".to_owned();
            found.push(PortObstacle { ports: reserved, reason });
        }

        let of_ingresses = &PortSet::from(INGRESS_PORTS) & &self.missing;
        if self.scope == ClaimScope::Nodes
            && !of_ingresses.is_empty()
            && self.view.list::<Ingress>(None).any(|ingress| is_served(self.view, &ingress))
        {
            found.push(PortObstacle { ports: of_ingresses, reason: "of the nodes is in use by Ingresses".to_owned() });
        }

        let machines = LazyCell::new(|| node_addresses::machines(self.view));
        let of_rivals = self.rival_ports("is in use by", |other| {
            let mut taken = node_ports(other);
            taken.extend(
                held(other).filter(|theirs| contend(self.scope, theirs.scope)).into_iter().flat_map(|it| it.ports),
            );
            let is_machine = |text: &String| machines.iter().any(|(address, _)| text.parse() == Ok(*address));
            if external_ips(other).iter().any(is_machine) {
                let yields = |port: &(&str, u16)| self.scope == ClaimScope::Gateways && INGRESS_PORTS.contains(port);
                taken.extend(service_ports(other).into_iter().filter(|port| !yields(port)));
            }
            taken
        });
        found.extend(of_rivals);
        found
    }

    /// Who has asked earlier for a port that is free.
    pub fn ahead_in_queue(&self, now: Timestamp) -> Option<String> {
        let place = |service: &TypedObject<Service>, scope| -> (Timestamp, Revision) {
            (requested(service, scope, now).since, service.object().revision)
        };
        let own = place(self.service, self.scope);
        let mut ahead = self.rival_ports("was requested first by", |other| {
            let scope = scope_on_nodes(other);
            let is_ahead = is_balancer(other)
                && contend(self.scope, scope)
                && place(other, scope) < own
                && !(has_addresses(other) && is_anothers(other.object()))
                && !pooled::is_pooled(self.view, other)
                // One that cannot have its ports holds nobody up.
                && PortRequest::of(self.view, other, scope).conflict().is_none();
            if is_ahead { service_ports(other) } else { PortSet::new() }
        });
        ahead.next()?.with_advice()
    }

    fn rival_ports(
        &self,
        verb: &str,
        ports_of: impl Fn(&TypedObject<Service>) -> PortSet,
    ) -> impl Iterator<Item = PortObstacle> {
        self.rivals.iter().filter(move |_| !self.missing.is_empty()).filter_map(move |other| {
            let ports = &ports_of(other) & &self.missing;
            let rival = other.key().name.as_seen_from(self.service.key().namespace(), "Service");
            (!ports.is_empty()).then(|| PortObstacle { ports, reason: format!("of the nodes {verb} {rival}") })
        })
    }
}

/// Ports that a Service cannot have.
pub struct PortObstacle {
    pub ports: PortSet,
    /// Completes a sentence that begins with a port.
    pub reason: String,
}

impl PortObstacle {
    fn with_advice(&self) -> Option<String> {
        let (protocol, port) = self.ports.first()?;
        Some(format!("port {port}/{protocol} {}; {ADVICE}", self.reason))
    }
}

const ADVICE: &str = "use another port, an Ingress or an AddressPool";

pub fn external_ips(service: &Service) -> &[String] {
    service.spec.as_ref().and_then(|spec| spec.external_ips.as_deref()).unwrap_or_default()
}

/// The ports that a Service may have at the address of a node.
pub fn ports_on_nodes(service: &Service) -> PortSet {
    let mut ports = node_ports(service);
    if is_balancer(service) || has_addresses(service) || !external_ips(service).is_empty() {
        ports.extend(service_ports(service));
    }
    ports
}

/// The reserved ports, with those at which servers and agents are configured to listen.
fn machine_ports(view: &View) -> PortSet {
    let servers = view.get::<EndpointSlice>("default", "kubernetes");
    let servers = servers.iter().flat_map(|slice| slice.ports.iter().flatten()).filter_map(|port| port.port);
    let nodes = view.list::<Node>(None).take(node_addresses::ADDRESSES_MAX).filter_map(|node| {
        let endpoints = node.status.as_ref()?.daemon_endpoints.as_ref()?;
        endpoints.kubelet_endpoint.as_ref().map(|kubelet| kubelet.port)
    });
    let configured = servers.chain(nodes).filter_map(|port| Some(("TCP", u16::try_from(port).ok()?)));
    configured.chain(RESERVED_PORTS).collect()
}
