//! What nodes may set on their own objects, and the resource usage of nodes and pods.

pub mod cloud_provider;
pub mod machine_checks;
pub mod mesh;
pub mod ports;
pub mod resource_usage;
pub mod restriction;

/// Where each node has a Lease of its own name.
pub const LEASES_NAMESPACE: &str = "kube-node-lease";
