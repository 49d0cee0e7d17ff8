//! The machines whose failure ends the connections of this node's pods.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_interfaces::{ClusterNetworkState, PodCidrRoutes};
use copepod_network::WatchedMachine;

/// The key of the EndpointSlice of the API. The slice of a second IP family has a longer name.
const API_SLICE: &str = "default/kubernetes";

/// The addresses at which pods reach the API.
pub fn servers(cluster: &ClusterNetworkState) -> BTreeSet<IpAddr> {
    let slices = cluster.slices.range(API_SLICE.to_owned()..).take_while(|(key, _)| key.starts_with(API_SLICE));
    let of_api = slices.filter(|(_, slice)| slice.service == "kubernetes");
    of_api.flat_map(|(_, slice)| slice.endpoints.keys().copied()).collect()
}

/// Lists the other nodes that answer probes, and the servers that are none of them.
pub fn list(nodes: &PodCidrRoutes, servers: &BTreeSet<IpAddr>) -> Vec<WatchedMachine> {
    let Some((own, _)) = nodes.own else { return Vec::new() };
    let mut covered = nodes.own_addresses();

    let mut machines = Vec::new();
    for (pods, node) in nodes.mesh.iter().filter(|(pods, node)| **pods != own && node.info.probe_mtu.is_some()) {
        covered.extend(node.addresses());
        machines.push(WatchedMachine { pods: Some(*pods), addresses: node.addresses().collect() });
    }

    let others = servers.difference(&covered);
    machines.extend(others.map(|address| WatchedMachine { pods: None, addresses: vec![*address] }));
    machines
}
