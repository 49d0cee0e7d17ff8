//! What a pod requests, computed by the same code in the API server, the scheduler and the agents.

pub mod ephemeral_containers;
pub mod node_affinity;
pub mod resource_requests;
pub mod sysctl;

/// The `volumeClaimTemplates` of a StatefulSet. Each is a PVC for each pod, with a copy of the selector's labels.
pub const CLAIM_TEMPLATES_MAX: usize = 128;
