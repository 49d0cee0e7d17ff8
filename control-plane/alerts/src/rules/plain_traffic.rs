//! The symptom of nodes that still exchange pod traffic in plain text after an upgrade, although no setting says so.

use copepod_api::{
    NodeReadiness, Object, join_first,
    node::mesh::{MESH_ANNOTATION, NodeMeshInfo},
    resource::NODES,
};
use copepod_problems::{AlertRule, FindingSubject};
use copepod_store::View;

use super::Symptom;

const NAMED_MAX: usize = 5;

const FIX: &str = "open UDP port 8473 between the nodes, and run `copepod check` on them; they then switch automatically. \
    To keep plain text, set `encryption: never` on their agents";

/// Each pair is reported for its first node. A node that is down cannot answer a handshake, and has its own alert.
pub(super) fn symptoms(view: &View) -> Vec<Symptom> {
    let mut waiting: Vec<(&Object, NodeMeshInfo)> = Vec::new();
    for node in view.objects(&NODES, None).filter(|node| node.node_facts().health == NodeReadiness::Ready) {
        let Some(info) = node.meta.annotations.get(MESH_ANNOTATION).map(NodeMeshInfo::parse) else { continue };
        if info.plain_peers.as_ref().is_some_and(|peers| !peers.is_empty()) {
            waiting.push((node, info));
        }
    }

    let mut found = Vec::new();
    for (position, (node, info)) in waiting.iter().enumerate() {
        let later = waiting[position + 1..].iter().map(|(peer, of_peer)| (peer.key.name(), of_peer));
        let plain =
            later.filter(|(peer, of_peer)| info.has_plain_peer(peer) && of_peer.has_plain_peer(node.key.name()));
        let peers: Vec<&str> = plain.map(|(peer, _)| peer).collect();
        if peers.is_empty() {
            continue;
        }

        let message = format!(
            "pod traffic to {} is not encrypted, because no direct WireGuard handshake has succeeded since the upgrade",
            join_first(&peers, NAMED_MAX)
        );
        found.push(Symptom::new(AlertRule::TRAFFIC_NOT_ENCRYPTED, FindingSubject::of(node), message, FIX));
    }
    found
}
