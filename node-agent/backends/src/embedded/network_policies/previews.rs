//! The boundary of a preview's pods: they reach each other, and what the parent's NetworkPolicy `previews` allows.

use copepod_api::{cidr, previews::SETTINGS_NAME};
use copepod_interfaces::PolicyPod;
use copepod_network::{AllowedTraffic, NetworkLayout, PolicyPeers, PolicyRules};
use k8s_openapi::api::networking::v1::NetworkPolicySpec;

use super::{
    peer_sets::{NODES_NAMESPACE, PeerNamespaces},
    projects::pods_in,
    rules::{self, FindSets},
};

/// The fields of a `PodBoundary`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BoundaryPart {
    Ingress,
    Egress,
    Outside,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PreviewScope {
    pub namespace: String,
    pub parent: String,
    /// The addresses of the API servers, which need not be nodes.
    pub servers: Vec<cidr::IpNet>,
}

impl PreviewScope {
    /// Returns the key of the parent's policy.
    pub fn policy(&self) -> String {
        format!("{}/{SETTINGS_NAME}", self.parent)
    }

    pub fn rules(
        &self,
        part: BoundaryPart,
        policy: Option<&NetworkPolicySpec>,
        layout: &NetworkLayout,
        sets: &mut FindSets<'_>,
    ) -> PolicyRules {
        let mut peers = Vec::new();
        if part != BoundaryPart::Outside {
            peers.extend(pods_in(PeerNamespaces::Named(self.namespace.clone()), sets));
        }
        if part == BoundaryPart::Ingress {
            peers.extend(pods_in(PeerNamespaces::Named(NODES_NAMESPACE.to_owned()), sets));
        }
        let mut allowed = vec![AllowedTraffic { peers, ports: None }];

        if let Some(policy) = policy.filter(|_| part != BoundaryPart::Ingress) {
            let in_parent = PolicyPod { namespace: self.parent.clone(), ..PolicyPod::default() };
            for AllowedTraffic { peers, ports } in rules::allowed(policy, false, &in_parent, sets) {
                let (named, ranges): (Vec<_>, Vec<_>) = peers.into_iter().partition(is_named);
                let peers =
                    if part == BoundaryPart::Egress { named } else { outside_cluster(&ranges, layout, &self.servers) };
                allowed.push(AllowedTraffic { peers, ports });
            }
        }

        allowed.retain(|traffic| !traffic.peers.is_empty());
        let mut rules = PolicyRules::new("preview".into(), part == BoundaryPart::Ingress, allowed);
        rules.allows_dns = part == BoundaryPart::Outside && policy.is_some_and(rules::allows_dns);
        rules
    }
}

/// Returns whether a peer may be inside the cluster. A range such as `0.0.0.0/0` must not open production.
fn is_named(peers: &PolicyPeers) -> bool {
    match peers {
        PolicyPeers::Pods(_) => true,
        PolicyPeers::Block { range, .. } => range.prefix_len() == range.max_prefix_len(),
        PolicyPeers::Everybody | PolicyPeers::ViaPublishedPort { .. } => false,
    }
}

/// Removes the addresses of pods, Services and servers from ranges.
fn outside_cluster(peers: &[PolicyPeers], layout: &NetworkLayout, servers: &[cidr::IpNet]) -> Vec<PolicyPeers> {
    let mut blocks = Vec::new();
    for family in layout.families() {
        let Some(everything) = family.pods.first().map(|pods| cidr::IpNet::new_assert(pods.addr(), 0).trunc()) else {
            continue;
        };
        let internal = || family.pods.iter().chain(&family.services).chain(servers).copied();

        for block in rules::blocks_within(peers, everything) {
            let PolicyPeers::Block { range, mut except } = block else { continue };
            if !internal().any(|internal| internal.contains(&range)) {
                except.extend(internal().filter(|internal| range.contains(internal)));
                blocks.push(PolicyPeers::Block { range, except });
            }
        }
    }
    blocks
}
