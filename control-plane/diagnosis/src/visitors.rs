//! What the loss of a node means for the visitors of sites.

use std::net::IpAddr;

use copepod_api::{
    Object,
    resource::{INGRESSES, SERVICES},
};
use copepod_controllers::node_addresses;
use copepod_problems::Finding;
use copepod_store::View;
use serde::Deserialize;

/// Adds to the finding about a silent node that requests to its address fail, if visitors can use that address. It
/// mentions no site, so it is for whoever may read the node.
pub fn add_failing_address(view: &View, node: &Object, finding: &mut Finding) {
    let addresses = node_addresses::addresses_of(&[node]).join(" and ");
    if addresses.is_empty() || node_addresses::is_excluded(node) || !are_nodes_published(view) {
        return;
    }

    let cause = finding.message.trim_end_matches('.');
    finding.message = format!("{cause}; while it is down or cut off, visitors' requests to {addresses} fail");
    finding.cures.push(format!("if DNS records point to {addresses}, change them to another node"));
}

/// Returns whether sites are published at the addresses of nodes, and not only at those of a pool or a cloud. A silent
/// node's own address has been withdrawn, so this looks at those of the others.
fn are_nodes_published(view: &View) -> bool {
    if node_addresses::candidates(view, None).is_empty() {
        return view.count(&INGRESSES) > 0;
    }

    let machines: Vec<IpAddr> = node_addresses::machines(view).into_iter().map(|(address, _)| address).collect();
    let mut sites = view.objects(&INGRESSES, None).chain(view.objects(&SERVICES, None));
    sites.any(|site| published_addresses(site).any(|address| machines.contains(&address)))
}

fn published_addresses(site: &Object) -> impl Iterator<Item = IpAddr> {
    #[derive(Deserialize)]
    struct Site {
        status: Status,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Status {
        load_balancer: LoadBalancer,
    }
    #[derive(Deserialize)]
    struct LoadBalancer {
        ingress: Option<Vec<Entry>>,
    }
    #[derive(Deserialize)]
    struct Entry {
        ip: Option<IpAddr>,
    }

    let entries = site.part::<Site>().ok().and_then(|site| site.status.load_balancer.ingress);
    entries.into_iter().flatten().filter_map(|entry| entry.ip)
}
