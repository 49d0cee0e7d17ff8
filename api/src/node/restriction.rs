//! What a node may do on its own authority.
//!
//! A compromised machine acts with its node's key. So a node may read what pods need that others assigned to it, but
//! nothing that only its own writes refer to, and it may not set anything on itself that attracts other users' pods.
//! The API, the agents' sessions and the agents themselves enforce these rules.

use crate::{Meta, shell_word};

/// The annotation of a mirror pod: a static pod, which the node runs from a file, as it appears in the API.
pub const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// The annotation of an event with the node that wrote it. Only the registry sets it, so it can be trusted; the event's
/// own `source` cannot.
pub const REPORTING_NODE_ANNOTATION: &str = "copepod.io/told-by-node";

/// The annotation of a Node that identifies its machine's key. Its holder gets a certificate without a token, so only
/// `NODE_SERVICE_USER` can change it.
pub const NODE_KEY_ANNOTATION: &str = "copepod.io/node-key";

/// The annotation of a Node with the address of its own from which the leader has seen its agent connect. It tells whether the
/// machine is also a server, so only `NODE_SERVICE_USER` can change it.
pub const SEEN_AT_ANNOTATION: &str = "copepod.io/seen-at";

/// The user as which the leader writes what it knows about nodes.
pub const NODE_SERVICE_USER: &str = "system:node-front";

/// Labels in Kubernetes' own domains that nodes may set on themselves, besides those in `SELF_SETTABLE_DOMAINS`.
const SELF_SETTABLE_LABELS: &[&str] = &[
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];
const SELF_SETTABLE_DOMAINS: &[&str] = &["kubelet.kubernetes.io", "node.kubernetes.io"];

/// Whether a node created this pod itself. What such a pod refers to, nobody else has asked for.
pub fn is_mirror_pod(pod: &Meta) -> bool {
    pod.annotations.contains_key(MIRROR_POD_ANNOTATION)
}

/// Whether a node may set this label on itself. All others influence scheduling, and only an administrator may set
/// them.
pub fn may_node_set_label(label: &str) -> bool {
    let domain = label.split_once('/').map_or("", |(domain, _)| domain);
    let is_of = |own: &str| domain == own || domain.strip_suffix(own).is_some_and(|below| below.ends_with('.'));
    let is_kubernetes = is_of("kubernetes.io") || is_of("k8s.io");
    !is_kubernetes || SELF_SETTABLE_LABELS.contains(&label) || SELF_SETTABLE_DOMAINS.iter().any(|own| is_of(own))
}

/// The command by which an administrator sets a label that a node may not set on itself.
pub fn label_command(node: &str, label: &str, value: &str) -> String {
    format!("copepod label node/{node} {}={} --overwrite", shell_word(label), shell_word(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_draws_pods_is_not_a_nodes_to_say() {
        for free in ["disk", "example.org/disk", "kubernetes.io/os", "x.node.kubernetes.io/y", "notkubernetes.io/x"] {
            assert!(may_node_set_label(free), "{free}");
        }
        for kept in
            ["node-role.kubernetes.io/control-plane", "node-restriction.kubernetes.io/x", "k8s.io/x", "a.k8s.io/x"]
        {
            assert!(!may_node_set_label(kept), "{kept}");
        }
    }
}
