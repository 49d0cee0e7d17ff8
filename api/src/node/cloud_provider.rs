//! Nodes whose addresses and load balancers belong to a cloud's controller manager (`cloudProvider: external`).

use crate::Meta;

/// The node registers with this taint, and the cloud's controller removes it.
pub const UNINITIALIZED_TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";

/// The addresses that the agent uses, separated by commas. As with kubelets, only such a node has this annotation.
pub const PROVIDED_NODE_IP: &str = "alpha.kubernetes.io/provided-node-ip";

pub fn has_cloud_provider(node: &Meta) -> bool {
    node.annotations.contains_key(PROVIDED_NODE_IP)
}

/// The addresses at which other nodes reach such a node, whatever the cloud lists as its InternalIP. None for any other node.
pub fn provided_addresses(node: &Meta) -> impl Iterator<Item = &str> {
    node.annotations.get(PROVIDED_NODE_IP).into_iter().flat_map(|all| all.split(','))
}
