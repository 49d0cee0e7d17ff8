//! The machines whose failure ends the connections of this node's pods.

use std::{collections::BTreeSet, net::SocketAddr};

use copepod_interfaces::{ClusterNetworkState, PodCidrRoutes};
use copepod_network::WatchedMachine;

/// The key of the EndpointSlice of the API. The slice of a second IP family has a longer name.
const API_SLICE: &str = "default/kubernetes";

/// The addresses at which pods reach the API.
pub fn servers(cluster: &ClusterNetworkState) -> BTreeSet<SocketAddr> {
    let slices = cluster.slices.range(API_SLICE.to_owned()..).take_while(|(key, _)| key.starts_with(API_SLICE));

    let mut servers = BTreeSet::new();
    for (_, slice) in slices.filter(|(_, slice)| slice.service == "kubernetes") {
        let Some(port) = slice.ports.first().and_then(|port| u16::try_from(port.port).ok()) else { continue };
        servers.extend(slice.endpoints.keys().map(|address| SocketAddr::new(*address, port)));
    }
    servers
}

/// Lists the other nodes that answer probes, and the servers that are none of them.
pub fn list(nodes: &PodCidrRoutes, servers: &BTreeSet<SocketAddr>) -> Vec<WatchedMachine> {
    let Some((own, _)) = nodes.own else { return Vec::new() };
    let mut covered = nodes.own_addresses();

    let mut machines = Vec::new();
    for (pods, node) in nodes.mesh.iter().filter(|(pods, node)| **pods != own && node.info.probe_mtu.is_some()) {
        covered.extend(node.addresses());
        machines.push(WatchedMachine::Node { pods: *pods, addresses: node.addresses().collect() });
    }

    machines.extend(servers.iter().filter(|api| !covered.contains(&api.ip())).copied().map(WatchedMachine::Server));
    machines
}
