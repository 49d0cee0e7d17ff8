//! Moves the pairs of an upgraded cluster from plain text to WireGuard, each after a direct handshake.
//!
//! Their firewalls may not admit WireGuard, and a relay is too slow to carry what a plain path has carried. So the node
//! starts handshakes while pods still use the plain routes, and publishes the peers that have no direct path yet.
//! Both nodes of a pair switch when they see that one of them no longer lists the other.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use copepod_api::node::mesh::{ALL_PEERS, FALLBACKS_MAX, awaits_handshake};
use copepod_interfaces::{PeerRegistry, PodCidrRoutes};
use copepod_network::wireguard;

use super::mesh::MeshManager;

const ROUND: Duration = Duration::from_secs(3);

/// The most handshakes of a round.
const HANDSHAKES_MAX: usize = 32;

/// Returns when the node has no plain peers left.
pub async fn switch(mesh: &MeshManager, leader: Arc<dyn PeerRegistry>, current_nodes: impl Fn() -> PodCidrRoutes) {
    let mut reached = BTreeSet::new();
    loop {
        tokio::time::sleep(ROUND).await;
        let nodes = current_nodes();
        let Some((own_range, _)) = nodes.own else { continue };
        let Some(own) = nodes.mesh.get(&own_range) else { continue };
        let published = own.info.plain_peers.as_ref();
        if published.is_some_and(BTreeSet::is_empty) {
            return;
        }

        // The ring begins after this node, so that not all nodes try the same peers.
        reached.extend(mesh.direct_peers());
        let ring = nodes.mesh.range(own_range..).skip(1).chain(nodes.mesh.range(..own_range));
        let waiting: Vec<_> =
            ring.filter(|(_, peer)| awaits_handshake(own, peer) && !reached.contains(&peer.name)).collect();

        // WireGuard gets these peers when the leader has accepted the first list.
        for (range, peer) in waiting.iter().take(HANDSHAKES_MAX).filter(|_| published.is_some()) {
            if let Err(error) = wireguard::start_handshake(**range) {
                tracing::debug!(%error, peer = peer.name, "cannot start a WireGuard handshake");
            }
        }

        let mut wanted: BTreeSet<String> = waiting.iter().map(|(_, peer)| peer.name.clone()).collect();
        if wanted.len() > FALLBACKS_MAX {
            wanted = [ALL_PEERS.to_owned()].into();
        }
        if published != Some(&wanted)
            && let Err(error) = leader.publish_plain_peers(wanted).await
        {
            tracing::debug!(%error, "cannot publish the peers that are reached in plain text");
        }
    }
}
