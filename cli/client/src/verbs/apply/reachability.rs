//! Connects to the addresses that `apply` has printed, and warns about those that do not answer.
//!
//! All are tried at once, so an apply whose addresses answer waits for only one round trip.

#![allow(clippy::disallowed_methods, reason = "these pauses are between connections to nodes, not requests to the API")]

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    pin::pin,
    time::Duration,
};

use copepod_api::{FromJson, compose::port_scopes::is_public, node::machine_checks::OPEN_FIREWALL_ANNOTATION};
use copepod_base::addresses::is_own;
use futures::{
    StreamExt,
    future::{Either, join, join_all, ready, select},
    stream::FuturesUnordered,
};
use k8s_openapi::api::core::v1::Node;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::sites::dns;
use crate::{
    connection::{
        Client,
        ports::{DIAL_TIMEOUT, PortAnswer, firewall_advice},
    },
    output::plain,
};

const HTTPS_PORT: u16 = 443;

/// How long to wait for the node before a site is also tried by its name, and between attempts that are refused.
const PAUSE: Duration = Duration::from_millis(250);

/// The addresses that were printed.
#[derive(Default)]
pub struct PrintedAddresses {
    /// One host name for each address of an Ingress.
    sites: BTreeMap<IpAddr, String>,
    /// Public TCP ports.
    ports: BTreeSet<SocketAddr>,
}

impl PrintedAddresses {
    /// Adds the first address in the status of an Ingress, and the others that are suggested for DNS records. This
    /// machine may have no IPv6.
    pub fn add_site(&mut self, host: &str, listed: &[Value]) {
        let mut addresses = listed.iter().filter_map(|entry| entry["ip"].as_str()?.parse::<IpAddr>().ok());
        let first = addresses.next();
        let others = addresses.filter(|address| address.is_ipv4() && is_public(address));

        self.sites.extend(first.into_iter().chain(others).map(|address| (address, host.to_owned())));
    }

    pub fn add_port(&mut self, address: SocketAddr) {
        self.ports.insert(address);
    }

    pub async fn check(&self, client: &Client) {
        if !is_outside(client) {
            return;
        }
        let sites = self.sites.iter().map(|(address, host)| try_site((*address, HTTPS_PORT).into(), host));
        let ports = self.ports.iter().map(|port| PortAnswer::of(*port));
        let (sites, ports) = join(join_all(sites), join_all(ports)).await;

        for (address, answer) in self.sites.keys().zip(sites).filter(|(_, answer)| *answer != PortAnswer::Accepted) {
            let site = SocketAddr::new(*address, HTTPS_PORT);
            eprintln!("warning: {site}, where the sites are served, cannot be reached from here: {answer}");
            eprintln!("hint: ports 80 and 443 must be open; {}", advice_for_sites(client, *address).await);
        }

        // A refusal means only that the application does not listen yet. Published ports bypass the node's firewall.
        let blocked = self.ports.iter().zip(ports).filter(|(_, answer)| answer.is_blocked());
        let blocked: Vec<String> = blocked.map(|(port, _)| port.to_string()).collect();
        if !blocked.is_empty() {
            eprintln!("warning: {} cannot be reached from here", blocked.join(", "));
            let advice = firewall_advice("the node", None);
            eprintln!("hint: unless that is intended, {advice}; an address in `ports` must be one of its own");
        }
    }
}

/// Whether a connection from here takes the path of a visitor. It does not on the cluster's own machine, and a client
/// that needs a tunnel or a proxy has no route to the nodes.
fn is_outside(client: &Client) -> bool {
    let is_local = |server: SocketAddr| server.ip().is_loopback() || is_own(server.ip());
    let address = client.address();

    !client.has_proxy() && !address.starts_with("localhost:") && !address.parse().is_ok_and(is_local)
}

/// A site also counts as reachable if only its name answers, because a node may accept only a CDN or a load balancer.
/// That does not hold for a node to which the name itself leads.
async fn try_site(node: SocketAddr, host: &str) -> PortAnswer {
    let by_name = async {
        sleep(PAUSE).await;
        let resolved = dns::start_lookup(host).await.unwrap_or_default();
        if resolved.contains(&node.ip()) {
            return false;
        }

        let dials = resolved.into_iter().map(|address| PortAnswer::of((address, node.port()).into()));
        dials.collect::<FuturesUnordered<_>>().any(|answer| ready(answer == PortAnswer::Accepted)).await
    };
    let by_name = pin!(timeout(DIAL_TIMEOUT, by_name));

    match select(pin!(try_gateway(node)), by_name).await {
        Either::Left((PortAnswer::Accepted, _)) | Either::Right((Ok(true), _)) => PortAnswer::Accepted,
        Either::Left((answer, by_name)) => {
            if by_name.await == Ok(true) {
                PortAnswer::Accepted
            } else {
                answer
            }
        }
        Either::Right((_, directly)) => directly.await,
    }
}

/// Repeats a refused connection, because the gateway starts only with the first Ingress.
async fn try_gateway(node: SocketAddr) -> PortAnswer {
    let deadline = Instant::now() + DIAL_TIMEOUT;
    loop {
        let answer = PortAnswer::of(node).await;
        if answer != PortAnswer::Refused || Instant::now() >= deadline {
            return answer;
        }
        sleep(PAUSE).await;
    }
}

/// Says how to open the firewall of the node with this address. Not every user may read nodes.
async fn advice_for_sites(client: &Client, address: IpAddr) -> String {
    let address = address.to_string();
    let has_address = |node: &Node| {
        let mut addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        addresses.any(|listed| listed.address == address)
    };
    let nodes = client.api::<Node>(None).all().await.unwrap_or_default();
    let node = nodes.iter().filter_map(|node| Node::from_json(node.to_string().as_bytes()).ok()).find(has_address);
    let metadata = node.map(|node| node.metadata).unwrap_or_default();

    match metadata.annotations.unwrap_or_default().get(OPEN_FIREWALL_ANNOTATION) {
        Some(command) => {
            let machine = format!("the node {}", metadata.name.unwrap_or_default());
            plain(&firewall_advice(&machine, Some(command)))
        }
        None => format!("{}; `copepod check` on it shows its own firewall", firewall_advice("the node", None)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn a_site_is_reachable_if_its_node_or_its_name_answers() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = listener.local_addr().unwrap();
        // A socket that is bound and does not listen refuses connections.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = socket.local_addr().unwrap();
        let hidden_node = SocketAddr::from(([127, 0, 0, 2], open.port()));

        assert_eq!(try_site(open, "127.0.0.1").await, PortAnswer::Accepted);
        assert_eq!(try_site(hidden_node, "127.0.0.1").await, PortAnswer::Accepted);
        assert_ne!(try_site(closed, "127.0.0.1").await, PortAnswer::Accepted);
    }

    #[test]
    fn every_address_that_visitors_may_get_is_tried() {
        let mut printed = PrintedAddresses::default();
        let listed = ["10.0.0.1", "10.0.0.2", "203.0.113.3", "2001:db8::4"].map(|ip| serde_json::json!({"ip": ip}));
        printed.add_site("shop.test", &listed);
        assert_eq!(Vec::from_iter(printed.sites.keys().map(IpAddr::to_string)), ["10.0.0.1", "203.0.113.3"]);
    }
}
