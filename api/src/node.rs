//! What nodes may set on their own objects, and the resource usage of nodes and pods.

pub mod cloud_provider;
pub mod failing_disk;
pub mod machine_checks;
pub mod mesh;
pub mod ports;
pub mod resource_usage;
pub mod restriction;

/// Where each node has a Lease of its own name.
pub const LEASES_NAMESPACE: &str = "kube-node-lease";

/// Returns how much memory pods leave to the server, the agent, its daemons and the operating system by default.
///
/// It does not reduce the allocatable memory, because requests are rarely used up, and pods that fit must keep fitting.
pub fn default_memory_reserve(capacity: u64) -> u64 {
    ((192 << 20) + capacity / 50).min(512 << 20).min(capacity / 4)
}
