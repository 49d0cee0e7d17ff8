//! What a pod requests, computed by the same code in the API server, the scheduler and the agents.

pub mod ephemeral_containers;
pub mod node_affinity;
pub mod obstacles;
pub mod pull_policy;
pub mod resource_requests;
pub mod site_check;
pub mod status;
pub mod sysctl;
pub mod volumes;

/// The fields of a pod spec that list its containers, except the ephemeral ones.
pub const CONTAINER_LISTS: [&str; 2] = ["initContainers", "containers"];

/// The `volumeClaimTemplates` of a StatefulSet. Each is a PVC for each pod, with a copy of the selector's labels.
pub const CLAIM_TEMPLATES_MAX: usize = 128;

/// The `tolerationSeconds` for a node that is unreachable or not ready, of a pod that does not say so itself.
///
/// Kubernetes has 300: it cannot know whether a silent node still runs its pods, so it waits long enough to be probably
/// right, and users wait with it. Here this value leaves the decision to the node lifecycle controller, which acts
/// within this time where that helps, and later or never where it does not.
pub const DEFAULT_TOLERATION_SECONDS: i64 = 2;
