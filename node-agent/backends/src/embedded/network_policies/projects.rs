//! What the pods of an isolated Compose project admit unless a NetworkPolicy of the user selects them.
//!
//! A pod's address is masqueraded only on its way to a published port, so no pod arrives at another port as a node.

use copepod_api::{cidr::IpNet, selector::LabelSelector};
use copepod_network::{AllowedTraffic, NetworkLayout, PolicyPeers};

use super::{
    peer_sets::{NODES_NAMESPACE, PeerNamespaces, PeerQuery},
    rules::FindSets,
};

/// A part of the default, which all pods that have it share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DefaultRule {
    Namespace(String),
    Network { network: String, project: String },
}

impl DefaultRule {
    pub fn allowed(&self, layout: &NetworkLayout, sets: &mut FindSets<'_>) -> Vec<AllowedTraffic> {
        let peers = match self {
            DefaultRule::Namespace(namespace) => namespace_peers(namespace, layout, sets),
            DefaultRule::Network { network, project } => {
                pods_in(PeerNamespaces::Sharing { network: network.clone(), project: project.clone() }, sets)
            }
        };
        vec![AllowedTraffic { peers, ports: None }]
    }
}

/// Returns the pods of a namespace, the nodes, and the clients of published ports.
pub fn namespace_peers(namespace: &str, layout: &NetworkLayout, sets: &mut FindSets<'_>) -> Vec<PolicyPeers> {
    let mut peers = pods_in(PeerNamespaces::Named(namespace.to_owned()), sets);
    peers.extend(pods_in(PeerNamespaces::Named(NODES_NAMESPACE.to_owned()), sets));
    peers.push(PolicyPeers::ViaPublishedPort { cluster_ips: layout.families().flat_map(|it| it.services).collect() });

    // The uplink filter decides which of these addresses reach pods at all.
    for family in layout.families() {
        let everything = family.pods.first().map(|pods| IpNet::new_assert(pods.addr(), 0).trunc());
        peers.extend(everything.map(|range| PolicyPeers::Block { range, except: family.pods.clone() }));
    }
    peers
}

pub fn pods_in(namespaces: PeerNamespaces, sets: &mut FindSets<'_>) -> Vec<PolicyPeers> {
    let query = PeerQuery { namespaces, pods: LabelSelector::everything(), named_port: None };
    sets(&query).into_iter().map(|(name, _)| PolicyPeers::Pods(name)).collect()
}
