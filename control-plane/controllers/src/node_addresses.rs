//! Addresses of nodes, at which services and Ingresses are reached from outside of the cluster.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_api::node::cloud_provider::{has_cloud_provider, provided_addresses};
use copepod_api::{
    NodeReadiness, Object, cidr, k8s_openapi::api::discovery::v1::EndpointSlice, node::ports::PORTS_ANNOTATION,
    resource,
};
use copepod_gateways::withdrawal::WITHDRAWAL_ANNOTATION;
use copepod_store::{View, WatchEvent};
use serde::Deserialize;

use crate::watch_events::states;

/// More than a client ever tries. Every node serves what is there, listed or not.
pub const ADDRESSES_MAX: usize = 16;

/// Nodes with this label are not listed.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// A node as far as its addresses.
#[derive(Default, Deserialize)]
#[serde(default)]
struct AddressedNode {
    status: AddressedStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AddressedStatus {
    addresses: Option<Vec<Address>>,
}

#[derive(Deserialize)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

/// Whether an event of a node changes what can be listed.
pub fn affects(event: &WatchEvent) -> bool {
    let [before, now] = states(event);
    let confirms = |node: Option<&Object>| node.is_some_and(|it| it.meta.annotations.contains_key(PORTS_ANNOTATION));
    let is_of_cloud = |node: Option<&Object>| node.map(|it| has_cloud_provider(&it.meta));
    let changes_provider =
        is_of_cloud(before) != is_of_cloud(now) && [before, now].map(is_of_cloud).contains(&Some(true));
    if confirms(before) != confirms(now) || changes_provider {
        return true;
    }
    let listed =
        |node: Option<&Object>| node.filter(|it| is_listed(it)).map(|it| (public_addresses(it), is_withdrawn(it)));
    listed(before) != listed(now)
}

/// Whether an event of a node changes which addresses belong to machines.
pub fn has_moved(event: &WatchEvent) -> bool {
    let [before, now] = states(event).map(|node| node.map(own_addresses).unwrap_or_default());
    before != now
}

/// Whether all nodes leave load balancers to a cloud's controller.
pub fn is_all_in_cloud(view: &View) -> bool {
    let mut nodes = view.objects(&resource::NODES, None).peekable();
    nodes.peek().is_some() && nodes.all(|node| has_cloud_provider(&node.meta))
}

/// Whether a node leaves services of type LoadBalancer to others.
pub fn is_excluded(node: &Object) -> bool {
    node.meta.labels.get(EXCLUDED).is_some()
}

pub fn is_listed(node: &Object) -> bool {
    is_in_use(node) && !is_excluded(node)
}

/// Whether a reboot or a retirement has withdrawn the node's addresses. The node still serves at them.
fn is_withdrawn(node: &Object) -> bool {
    node.meta.annotations.contains_key(WITHDRAWAL_ANNOTATION)
}

fn is_in_use(node: &Object) -> bool {
    node.node_facts().health == NodeReadiness::Ready && !node.meta.is_terminating()
}

/// The names and addresses of all ready nodes. Those that are not listed have a gateway, too, for their own pods.
pub fn gateways(view: &View) -> Vec<(String, String)> {
    let nodes = view.objects(&resource::NODES, None).filter(|node| is_in_use(node));
    nodes.filter_map(|node| Some((node.key.name().to_owned(), gateway_address(node)?))).collect()
}

/// Whether an event of a node changes what `gateways` returns.
pub fn affects_gateways(event: &WatchEvent) -> bool {
    let [before, now] = states(event).map(|node| node.filter(|node| is_in_use(node)).and_then(gateway_address));
    before != now
}

/// Decoded separately: there may be thousands of nodes, and each would keep its decoded form.
fn addresses(node: &Object) -> impl Iterator<Item = Address> {
    // Nothing is sent to a node whose addresses cannot be read.
    node.part::<AddressedNode>().ok().and_then(|node| node.status.addresses).into_iter().flatten()
}

/// The first of each family.
fn internal_addresses(node: &Object) -> Vec<String> {
    let listed = addresses(node).filter(|it| it.kind == "InternalIP").map(|it| it.address);
    let mut all: Vec<String> = provided_addresses(&node.meta).map(str::to_owned).chain(listed).collect();
    all.sort_by_key(|address| address.contains(':'));
    all.dedup_by_key(|address| address.contains(':'));
    all
}

/// The first of each family. An ExternalIP, as of a node behind NAT, comes before an InternalIP.
fn public_addresses(node: &Object) -> Vec<String> {
    let mut all: Vec<Address> =
        addresses(node).filter(|it| it.kind == "ExternalIP" || it.kind == "InternalIP").collect();
    all.sort_by_key(|it| (it.address.contains(':'), it.kind != "ExternalIP"));
    all.dedup_by_key(|it| it.address.contains(':'));
    all.into_iter().map(|it| it.address).collect()
}

/// A machine without IPv4 has the first address of its pod CIDR.
fn gateway_address(node: &Object) -> Option<String> {
    let address = internal_addresses(node).into_iter().next()?;
    match address.contains(':') {
        true => Some(cidr::parse_ipv4(node.node_facts().range.as_deref()?)?.network().to_string()),
        false => Some(address),
    }
}

fn own_addresses(node: &Object) -> Vec<IpAddr> {
    addresses(node).filter_map(|address| address.address.parse().ok()).collect()
}

/// The addresses of all machines of the cluster, with what each machine is.
pub fn machines(view: &View) -> Vec<(IpAddr, String)> {
    let named = |node: &Object| {
        let name = format!("node {}", node.key.name());
        own_addresses(node).into_iter().map(move |address| (address, name.clone()))
    };
    let nodes = view.objects(&resource::NODES, None).flat_map(|node| named(node));
    let servers = view.get::<EndpointSlice>("default", "kubernetes");
    let servers =
        servers.iter().flat_map(|slice| slice.endpoints.iter().flatten()).flat_map(|server| &server.addresses);
    let servers = servers.filter_map(|address| Some((address.parse().ok()?, "a server of the cluster".to_owned())));
    nodes.chain(servers).collect()
}

/// The nodes whose addresses may be listed: the first ready ones, or the first of those among `nodes`.
pub fn candidates<'a>(view: &'a View, nodes: Option<&BTreeSet<String>>) -> Vec<&'a Object> {
    first_listed(view, |node| is_among(node, nodes))
}

/// The same for a Service of type LoadBalancer, which must open no port at the addresses of a cloud's nodes.
pub fn balancer_candidates<'a>(view: &'a View, nodes: Option<&BTreeSet<String>>) -> Vec<&'a Object> {
    first_listed(view, |node| is_among(node, nodes) && !has_cloud_provider(&node.meta))
}

fn is_among(node: &Object, nodes: Option<&BTreeSet<String>>) -> bool {
    nodes.is_none_or(|nodes| nodes.contains(node.key.name()))
}

fn first_listed(view: &View, is_meant: impl Fn(&Object) -> bool) -> Vec<&Object> {
    let chosen = view.objects(&resource::NODES, None).filter(|node| is_listed(node) && is_meant(node));
    chosen.take(ADDRESSES_MAX).map(|node| &**node).collect()
}

/// The addresses under which these nodes are listed. IPv4 comes first.
pub fn addresses_of(nodes: &[&Object]) -> Vec<String> {
    let mut addresses: Vec<String> = nodes.iter().flat_map(|node| public_addresses(node)).collect();
    addresses.sort_by(|one, other| (one.contains(':'), one).cmp(&(other.contains(':'), other)));
    addresses
}

/// The same without withdrawn addresses, unless they are the last ones of their family.
pub fn published_addresses(nodes: &[&Object]) -> Vec<String> {
    let staying: Vec<&Object> = nodes.iter().copied().filter(|node| !is_withdrawn(node)).collect();
    let staying = addresses_of(&staying);

    let mut addresses = addresses_of(nodes);
    addresses.retain(|address| {
        staying.contains(address) || staying.iter().all(|it| it.contains(':') != address.contains(':'))
    });
    addresses
}
