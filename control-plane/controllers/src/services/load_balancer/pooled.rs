//! Gives services addresses of their own from AddressPools, and each address a node that announces it.
//!
//! All these services are looked at together, under one key: two that are looked at one by one could be given the same
//! address. What was decided stands in the services, the address in the status and the node in an annotation, so a new
//! leader changes nothing. A service keeps its address until it asks for another, whatever becomes of the pool.
//!
//! Agents learn of the node as they learn of any change to a service. That the former node stops is not waited for: it
//! may be dead. `node-agent/network/src/announcer.rs` says what holds while two nodes take themselves for the right one.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use copepod_api::{
    Key, Object, Plan, Revision, Timestamp, TypedObject, User,
    address_pools::ANNOUNCED_BY,
    k8s_openapi::api::core::v1::{Service, ServiceSpec},
    port_claims::{ClaimScope, PORTS_HELD, PORTS_REQUESTED, PortClaim, PortSet, service_ports},
    resource,
};
use copepod_store::{View, WatchEvent};

use super::{
    USER,
    address_request::{self, AddressRequest},
    announcing_nodes::{self, AnnouncingNodes},
    claims::{self, PortRequest},
    has_addresses, ingress, is_anothers, is_balancer, nodes_with_pods,
    status::BalancerStatus,
};
use crate::{
    node_addresses,
    requests::{self, ControllerEvent},
    services::address_pools::pool::{AddressPool, AddressPools},
    watch_events::states,
};

/// How many services one plan touches.
const BURST: usize = 256;

/// Stands for all services with addresses from pools.
pub fn all_services() -> Key {
    Key::new(resource::SERVICES, "", "")
}

pub fn is_for_all(key: &Key) -> bool {
    *key == all_services()
}

/// The key of these services, if there are any or may be.
pub fn key(view: &View) -> Option<Key> {
    let mut services = view.objects(&resource::SERVICES, None);
    let is_used = !AddressPools::of(view).is_empty() || services.any(|service| announcer(service).is_some());
    is_used.then(all_services)
}

/// Whether the service has had an address from a pool. Users can write the annotation, so it counts only without a record.
pub fn is_marked(service: &TypedObject<Service>) -> bool {
    let recorded = PortClaim::of(service, PORTS_HELD).map(|held| held.scope == ClaimScope::Pool);
    recorded.unwrap_or_else(|| announcer(service.object()).is_some())
}

/// Whether the addresses of the service are from pools, and this controller gave them to it.
pub fn holds_addresses(view: &View, service: &TypedObject<Service>) -> bool {
    let pools = AddressPools::of(view);
    is_marked(service) && listed(service).into_iter().all(|address| pools.with(address).is_some())
}

fn announcer(service: &Object) -> Option<&str> {
    service.meta.annotations.get(ANNOUNCED_BY)
}

/// The addresses at which a service is reached from outside of the cluster, whoever has given them.
pub fn listed(service: &Service) -> Vec<Ipv4Addr> {
    ingress(service).iter().filter_map(|ingress| ingress.ip.as_deref()?.parse().ok()).collect()
}

/// Whether an event of a service changes which addresses are in use.
pub fn has_moved(event: &WatchEvent) -> bool {
    let held = |service: &Object| service.typed::<Service>().map(listed).unwrap_or_default();
    let [before, now] = states(event).map(|service| service.map(held).unwrap_or_default());
    before != now
}

/// Whether a service gets its addresses from pools, and not those of nodes.
pub fn is_pooled(view: &View, service: &TypedObject<Service>) -> bool {
    is_pooled_by(view, &AddressPools::of(view), service, &AddressRequest::of(service))
}

fn is_pooled_by(view: &View, pools: &AddressPools, service: &TypedObject<Service>, request: &AddressRequest) -> bool {
    if !is_balancer(service) || request.is_for_nodes() {
        return false;
    }
    if is_marked(service) || request.names_pool {
        return true;
    }
    if pools.is_empty() || !super::address_request::has_ipv4(service) && !request.needs_pool() {
        return false;
    }
    // Whoever replaces a service by a file takes the annotation away.
    let is_from_pool = |address: &Ipv4Addr| pools.with(*address).is_some_and(AddressPool::is_ready);
    if request.needs_pool() || listed(service).iter().any(is_from_pool) {
        return true;
    }
    let mut automatic = pools.iter().filter(|pool| pool.is_automatic && pool.serves(view, service)).peekable();
    // Clients may know an older service by the addresses of nodes. It leaves them only if it has none for its ports.
    automatic.peek().is_some()
        && (automatic.any(|pool| !pool.is_younger_than(service))
            || !has_addresses(service)
                && PortRequest::of(view, service, claims::scope_on_nodes(service)).conflict().is_some())
}

/// A service that has addresses of pools or should get some.
struct Tenant {
    service: TypedObject<Service>,
    request: AddressRequest,
    ports: PortSet,
    held: Vec<Ipv4Addr>,
    /// What it holds at those addresses.
    claim: Option<PortClaim>,
    /// Its addresses are another program's, or it is to have those of nodes. They are not free yet.
    is_foreign: bool,
}

impl Tenant {
    fn read(view: &View, pools: &AddressPools, service: TypedObject<Service>) -> Option<Tenant> {
        let request = AddressRequest::of(&service);
        let (is_pooled, is_marked) = (is_pooled_by(view, pools, &service, &request), is_marked(&service));
        let is_from_pool = |address: &Ipv4Addr| pools.with(*address).is_some();
        let listed = listed(&service);
        // Looked up only where it is not plain: that takes decoding the whole object.
        if !is_pooled && !is_marked && !listed.iter().any(is_from_pool) {
            return None;
        }
        let is_ours = listed.is_empty() || holds_addresses(view, &service) || !is_anothers(service.object());
        let is_foreign = !(is_pooled && is_ours);
        let is_machine = |address: &Ipv4Addr| node_addresses::machines(view).iter().any(|(own, _)| own == address);
        let is_held = |address: &Ipv4Addr| is_from_pool(address) || is_marked && !is_machine(address);
        let held: Vec<Ipv4Addr> = listed.into_iter().filter(is_held).collect();
        let (ports, claim) = (service_ports(&service), claims::held(&service).filter(|_| !held.is_empty()));
        (!is_foreign || !held.is_empty()).then_some(Tenant { service, request, ports, held, claim, is_foreign })
    }

    /// Of two services that want the same, the one with the lower rank has it: who holds all that it asks for, then who
    /// has held or waited for longer.
    fn rank(&self) -> (bool, Timestamp, Revision) {
        let waiting = || PortClaim::of(&self.service, PORTS_REQUESTED).map_or(Timestamp::MAX, |own| own.since);
        let (wants_more, since) = match &self.claim {
            Some(claim) => (claim.ports != self.ports, claim.since),
            None if self.held.is_empty() => (true, waiting()),
            None => (false, Timestamp::MIN),
        };
        (wants_more, since, self.service.object().revision)
    }

    /// Whether its addresses are still what it asks for.
    fn is_content(&self, pools: &AddressPools) -> bool {
        let pool = self.request.pool.as_deref().and_then(|name| pools.named(name));
        let is_asked = self.request.addresses.is_empty() || self.request.addresses == self.held;
        let is_in_pool = pool.is_none_or(|pool| self.held.iter().all(|address| pool.offers(*address)));
        !self.held.is_empty() && is_asked && is_in_pool
    }

    fn spec(&self) -> Option<&ServiceSpec> {
        self.service.spec.as_ref()
    }

    fn is_local(&self) -> bool {
        self.spec().is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local"))
    }

    /// Why it cannot have an address together with another service.
    fn refusal(&self, other: &Tenant) -> Option<String> {
        let name = &other.service.key().name;
        if self.request.shared_by.is_none() || self.request.shared_by != other.request.shared_by {
            let shared = address_request::SHARED;
            return Some(format!(
                "belongs to Service {name}; to share it, give both the same value of the annotation {shared}"
            ));
        }
        if let Some((protocol, port)) = self.ports.intersection(&other.ports).next() {
            return Some(format!("routes port {port}/{protocol} to Service {name}; use another port"));
        }
        // One node announces it for both, and has to have pods of both.
        let selector = |tenant: &Tenant| tenant.spec().and_then(|spec| spec.selector.clone());
        let is_apart = self.is_local() != other.is_local() || self.is_local() && selector(self) != selector(other);
        let why = "belongs to Service";
        is_apart.then(|| {
            format!("{why} {name}, whose pods may be on other nodes; both need externalTrafficPolicy: Cluster")
        })
    }
}

/// Why a service gets no address.
struct MissingAddress {
    why: String,
    /// The pool has not been looked at yet, so there is nothing to tell people.
    is_passing: bool,
}

impl From<String> for MissingAddress {
    fn from(why: String) -> MissingAddress {
        MissingAddress { why, is_passing: false }
    }
}

/// Which services have which addresses, as numbers of tenants.
#[derive(Default)]
struct AddressBook(BTreeMap<Ipv4Addr, Vec<usize>>);

impl AddressBook {
    fn enter(&mut self, addresses: &[Ipv4Addr], tenant: usize) {
        addresses.iter().for_each(|address| self.0.entry(*address).or_default().push(tenant));
    }

    fn refusal(&self, address: Ipv4Addr, tenants: &[Tenant], own: usize) -> Option<String> {
        let mut others = self.0.get(&address).into_iter().flatten();
        others.find_map(|other| tenants[own].refusal(&tenants[*other]))
    }
}

/// Who has which address, and who has to wait.
struct Assignment {
    tenants: Vec<Tenant>,
    /// For each tenant.
    addresses: Vec<Result<Vec<Ipv4Addr>, MissingAddress>>,
}

impl Assignment {
    fn of(view: &View, pools: &AddressPools) -> Assignment {
        let services = view.list::<Service>(None);
        let mut tenants: Vec<Tenant> = services.filter_map(|service| Tenant::read(view, pools, service)).collect();
        tenants.sort_by_cached_key(Tenant::rank);
        let mut book = AddressBook::default();
        let stays = |(number, tenant): (usize, &Tenant)| {
            let has_place = || tenant.held.iter().all(|held| book.refusal(*held, &tenants, number).is_none());
            let stays = tenant.is_foreign || tenant.is_content(pools) && has_place();
            if stays {
                book.enter(&tenant.held, number);
            }
            stays
        };
        let stay: Vec<bool> = tenants.iter().enumerate().map(stays).collect();
        let mut addresses = Vec::new();
        for (number, stays) in stay.into_iter().enumerate() {
            let found =
                if stays { Ok(tenants[number].held.clone()) } else { find(view, pools, &book, &tenants, number) };
            if let (Ok(found), false) = (&found, stays) {
                book.enter(found, number);
            }
            addresses.push(found);
        }
        Assignment { tenants, addresses }
    }
}

/// Addresses for a service that has none, or others than it asks for.
fn find(
    view: &View,
    pools: &AddressPools,
    book: &AddressBook,
    tenants: &[Tenant],
    own: usize,
) -> Result<Vec<Ipv4Addr>, MissingAddress> {
    let Tenant { service, request, .. } = &tenants[own];
    if let Some(fault) = &request.fault {
        return Err(fault.clone().into());
    }
    let named = match &request.pool {
        Some(name) => Some(pools.named(name).ok_or_else(|| format!("there is no AddressPool {name}"))?),
        None => None,
    };
    if !request.addresses.is_empty() {
        for address in &request.addresses {
            let pool =
                named.filter(|pool| pool.offers(*address)).or_else(|| pools.with(*address).filter(|_| named.is_none()));
            let nowhere = || match named {
                Some(pool) => format!("requested address {address} is not in AddressPool {}", pool.name),
                None => format!("requested address {address} is not in any AddressPool"),
            };
            check(view, pool.ok_or_else(nowhere)?, service)?;
            if let Some(why) = book.refusal(*address, tenants, own) {
                return Err(format!("requested address {address} {why}").into());
            }
        }
        return Ok(request.addresses.clone());
    }
    let automatic = || pools.iter().filter(|pool| pool.is_automatic && pool.serves(view, service));
    let meant: Vec<&AddressPool> = named.map_or_else(|| automatic().collect(), |pool| vec![pool]);
    let mut missing = None;
    let mut open = Vec::new();
    for pool in meant {
        match check(view, pool, service) {
            Ok(()) => open.push(pool),
            Err(why) => missing = Some(why),
        }
    }
    let is_open = |address: Ipv4Addr| open.iter().any(|pool| pool.offers(address));
    let mut shared = book.0.keys().filter(|_| request.shared_by.is_some());
    if let Some(shared) = shared.find(|held| is_open(**held) && book.refusal(**held, tenants, own).is_none()) {
        return Ok(vec![*shared]);
    }
    if let Some(free) = open.iter().flat_map(|pool| pool.offered()).find(|address| !book.0.contains_key(address)) {
        return Ok(vec![free]);
    }
    let names: Vec<&str> = open.iter().map(|pool| &*pool.name).collect();
    Err(match (names.is_empty(), missing) {
        (true, Some(missing)) => missing,
        (true, None) => "no AddressPool selects this Service; name one with the annotation copepod.io/address-pool"
            .to_owned()
            .into(),
        _ => {
            let names = names.join(", ");
            format!("AddressPool {names} has no free address; add addresses, or delete unused Services").into()
        }
    })
}

/// Whether a pool gives addresses to a service.
fn check(view: &View, pool: &AddressPool, service: &TypedObject<Service>) -> Result<(), MissingAddress> {
    let name = &pool.name;
    if !pool.serves(view, service) {
        return Err(format!("the selectors of AddressPool {name} do not match this Service").into());
    }
    if !pool.is_ready() {
        let why = format!("AddressPool {name} is not ready; `copepod why addresspool/{name}` shows why");
        return Err(MissingAddress { why, is_passing: !pool.is_faulty() });
    }
    Ok(())
}

/// Writes addresses and nodes into all services in which others stand.
pub fn reconcile_all(view: &View, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let pools = AddressPools::of(view);
    let Assignment { tenants, addresses } = Assignment::of(view, &pools);
    let addresses: Vec<Vec<Ipv4Addr>> = addresses.into_iter().map(Result::unwrap_or_default).collect();
    let nodes = choose_nodes(view, &pools, &tenants, &addresses);
    for ((tenant, addresses), node) in tenants.iter().zip(&addresses).zip(nodes) {
        let object = tenant.service.object();
        // A service that waits is no pool's: when the pool goes, nodes may have a place for it.
        let node = Some(node).filter(|_| !addresses.is_empty());
        let has_moved = *addresses != listed(&tenant.service);
        let new = claims::new_claim(&tenant.service, ClaimScope::Pool, now);
        let since = tenant.claim.as_ref().filter(|_| !has_moved).map_or(new.since, |claim| claim.since);
        let status = BalancerStatus {
            addresses: Some(addresses.iter().map(Ipv4Addr::to_string).collect()),
            announcer: node.as_deref(),
            held: node.is_some().then_some(PortClaim { since, ..new }),
            requested: node.is_none().then(|| claims::requested(&tenant.service, ClaimScope::Pool, now)),
        };
        let Some(write) = status.write(&tenant.service).filter(|_| !tenant.is_foreign) else { continue };
        if plan.requests.len() >= BURST {
            plan.requeue_at(now);
            break;
        }
        plan.push(write);
        if let Some(node) =
            node.filter(|node| !node.is_empty() && (has_moved || announcer(object) != Some(node.as_str())))
        {
            let message = format!("node {node} announces {}", listing(addresses));
            let news = ControllerEvent { kind: "Normal", reason: "Announced", message };
            requests::record_event(&mut plan, view, &User::system(USER), object, news, now);
        }
    }
    plan
}

/// The node for the addresses of each tenant; empty where none may announce them, or another program sees to it.
fn choose_nodes(view: &View, pools: &AddressPools, tenants: &[Tenant], addresses: &[Vec<Ipv4Addr>]) -> Vec<String> {
    let mut nodes = AnnouncingNodes::of(view);
    let mut by_address: BTreeMap<Ipv4Addr, String> = BTreeMap::new();
    let with_pods: Vec<Option<BTreeSet<String>>> =
        tenants.iter().map(|tenant| tenant.is_local().then(|| nodes_with_pods(view, &tenant.service))).collect();
    // Those that stay are counted before others are spread.
    for is_first in [true, false] {
        for (number, addresses) in addresses.iter().enumerate() {
            let Some(first) = addresses.first().filter(|_| !tenants[number].is_foreign) else {
                continue;
            };
            if addresses.iter().any(|address| by_address.contains_key(address)) {
                continue;
            }
            let pool = pools.with(*first);
            let is_reached = |node: &Object| pool.is_none_or(|pool| pool.reaches(node));
            let has_pods =
                |node: &Object| with_pods[number].as_ref().is_none_or(|nodes| nodes.contains(node.key.name()));
            let is_meant = |node: &Object| is_reached(node) && has_pods(node);
            let held = announcer(tenants[number].service.object()).filter(|node| !node.is_empty());
            let node = match is_first {
                true => held.filter(|node| nodes.may_stay(node, &is_meant)).map(str::to_owned),
                false => nodes
                    .choose(*first, &is_meant)
                    .or_else(|| held.filter(|node| nodes.may_return(node, &is_reached)).map(str::to_owned)),
            };
            if let Some(node) = node {
                nodes.count(&node);
                by_address.extend(addresses.iter().map(|address| (*address, node.clone())));
            }
        }
    }
    let node = |addresses: &Vec<Ipv4Addr>| addresses.iter().find_map(|address| by_address.get(address).cloned());
    addresses.iter().map(|addresses| node(addresses).unwrap_or_default()).collect()
}

/// Says who announces the addresses of a service, or why it has none.
pub fn explain(view: &View, service: &TypedObject<Service>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let held = listed(service);
    if let Some(node) = announcer(service.object()).filter(|_| !held.is_empty()) {
        let is_local =
            service.spec.as_ref().is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local"));
        let held = listing(&held);
        plan.because(if is_local && !nodes_with_pods(view, service).contains(node) {
            format!(
                "{held} has no endpoints: no ready node has a ready pod of the Service (externalTrafficPolicy: Local)"
            )
        } else if node.is_empty() {
            format!("no node may announce {held}; the labels of nodes exclude them")
        } else if !announcing_nodes::is_able(view, node) {
            format!("node {node}, which announces {held}, is not ready, and no other node is")
        } else {
            format!("node {node} announces {held}")
        });
        return plan;
    }
    let assignment = Assignment::of(view, &AddressPools::of(view));
    let own = assignment.tenants.iter().position(|tenant| tenant.service.key() == service.key());
    if let Some(Err(missing)) = own.map(|own| &assignment.addresses[own]) {
        plan.because(missing.why.clone());
        if !missing.is_passing {
            let news = ControllerEvent { kind: "Warning", reason: "NoAddress", message: missing.why.clone() };
            requests::record_repeated_event(&mut plan, view, &User::system(USER), service.object(), news, now);
        }
    }
    plan
}

fn listing(addresses: &[Ipv4Addr]) -> String {
    addresses.iter().map(Ipv4Addr::to_string).collect::<Vec<_>>().join(", ")
}
