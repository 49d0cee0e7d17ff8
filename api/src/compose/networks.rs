//! The Compose networks in which a Service's names resolve for pods of other namespaces.

use std::fmt;

use crate::object::string_map::Labels;

/// Followed by a network's name, this labels the pods in the network, and the confined namespaces that may join it.
pub const NETWORK_LABEL_PREFIX: &str = "network.compose.copepod.io/";

/// The annotation of a Service that lists the networks it asks to join: `edge=external,shop-default=project`.
pub const NETWORKS_ANNOTATION: &str = "compose.copepod.io/networks";

/// The annotation that lists those of them which its namespace may join. Only servers set it, and nodes read it.
pub const JOINED_NETWORKS_ANNOTATION: &str = "compose.copepod.io/joined-networks";

/// The number of networks that one Service can join.
pub const NETWORKS_MAX: usize = 64;

/// Where the name of a network comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetworkOrigin {
    /// The file declares the network as `external`.
    External,
    /// The file gives the network a `name`.
    Named,
    /// The name is derived from the project's, so a copy of the project in another namespace has it unintentionally.
    Project,
}

/// An item of either annotation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetworkMembership {
    pub network: String,
    pub origin: NetworkOrigin,
}

impl NetworkMembership {
    /// Parses an annotation, and skips malformed items.
    pub fn parse_list(annotation: &str) -> Vec<NetworkMembership> {
        annotation.split(',').take(NETWORKS_MAX).filter_map(NetworkMembership::parse).collect()
    }

    /// Returns the value of an annotation, or `None` if there is nothing to list.
    pub fn format_list(memberships: &[NetworkMembership]) -> Option<String> {
        let items: Vec<String> = memberships.iter().map(ToString::to_string).collect();
        (!items.is_empty()).then(|| items.join(","))
    }

    pub fn label(&self) -> String {
        format!("{NETWORK_LABEL_PREFIX}{}", self.network)
    }

    fn parse(item: &str) -> Option<NetworkMembership> {
        let (network, origin) = item.split_once('=')?;
        crate::validation::names::dns_label(network).ok()?;

        let origin = match origin {
            "external" => NetworkOrigin::External,
            "named" => NetworkOrigin::Named,
            "project" => NetworkOrigin::Project,
            _ => return None,
        };
        Some(NetworkMembership { network: network.to_owned(), origin })
    }
}

impl fmt::Display for NetworkMembership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = match self.origin {
            NetworkOrigin::External => "external",
            NetworkOrigin::Named => "named",
            NetworkOrigin::Project => "project",
        };
        write!(f, "{}={origin}", self.network)
    }
}

/// The label of a namespace that selects its Pod Security level.
pub const ENFORCED_LEVEL_LABEL: &str = "pod-security.kubernetes.io/enforce";

/// With the value `privileged`, this annotation of a ClusterRoleBinding states that its subjects may be root on the nodes.
pub const BINDING_LEVEL_ANNOTATION: &str = "copepod.io/pod-security";

/// Returns whether a namespace with these labels may join a network. A confined one needs the network's label,
/// because its team could otherwise answer for the names that other teams look up.
pub fn may_join(namespace_labels: &serde_json::Value, membership: &NetworkMembership) -> bool {
    may_join_network(namespace_labels, &membership.network)
}

/// Does the same for the name of a network.
pub fn may_join_network(namespace_labels: &impl Labels, network: &str) -> bool {
    let is_confined = namespace_labels.value(ENFORCED_LEVEL_LABEL).is_some_and(|level| level != "privileged");
    !is_confined || namespace_labels.value(&format!("{NETWORK_LABEL_PREFIX}{network}")) == Some("true")
}
