//! Measures the paths to the pods of other nodes: in each IP family, with small and with full-sized packets.

use std::{
    net::{IpAddr, Ipv4Addr},
    pin::pin,
    sync::atomic::Ordering,
    time::Duration,
};

use copepod_base::lock;
use copepod_primitives::cidr::Ipv4Net;
use futures::future::{Either, OptionFuture, join_all, select};

use crate::{NetworkCondition, NodeNetwork, node_network::path_kind::PodPathKind, routing::probe};

/// The wait after each of the three packets of a probe. It allows for a WireGuard handshake and a loaded peer.
const ANSWER_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathProbeResult {
    Answered,
    LosesLargePackets,
    Silent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathMeasurement {
    /// That of IPv4.
    pub kind: PodPathKind,
    pub ipv4: PathProbeResult,
    /// `None` unless both nodes have IPv6 pods.
    pub ipv6: Option<PathProbeResult>,
}

impl PathMeasurement {
    pub fn works(&self) -> bool {
        self.ipv4 == PathProbeResult::Answered && self.ipv6.is_none_or(|result| result == PathProbeResult::Answered)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathProbeTarget {
    /// The pod range of a node, or its `standby_range`.
    pub range: Ipv4Net,
    /// The MTU of its uplink, if that is known.
    pub mtu: Option<u32>,
    pub has_ipv6: bool,
}

impl NodeNetwork {
    /// Probes all of these at once, which takes up to three seconds. `None` for a path that is not set up.
    pub async fn probe_paths(&self, targets: &[PathProbeTarget]) -> Vec<Option<PathMeasurement>> {
        let desired = self.desired.lock().await;
        let own_mtu = desired.reach.mtu().unwrap_or(probe::DEFAULT_MTU);
        let probes = targets.iter().map(|target| {
            let is_encrypted = desired.has_wireguard && !probe::is_standby(target.range);
            let kind = desired.reach.kind_of(target.range).or(is_encrypted.then_some(PodPathKind::Wireguard));
            let mtu = target.mtu.map_or(own_mtu, |mtu| mtu.min(own_mtu));
            OptionFuture::from(self.range().zip(kind).map(|(own, kind)| self.probe_path(own, *target, kind, mtu)))
        });
        let probes: Vec<_> = probes.collect();
        drop(desired);
        join_all(probes).await
    }

    /// Whether the node with this pod range is running, which takes up to a second and a half.
    pub async fn reaches(&self, range: Ipv4Net) -> bool {
        let desired = self.desired.lock().await;
        // Without a path, the packet would take the default route, and a firewall there could answer in its place.
        let has_path = desired.has_wireguard || desired.reach.kind_of(range).is_some();
        drop(desired);

        let Some(own) = self.range().filter(|_| has_path) else { return false };
        let ends = (probe::address(own).into(), probe::address(range).into());
        probe::machine_answers(ends, probe::PORT, ANSWER_MAX / 2).await
    }

    async fn probe_path(&self, own: Ipv4Net, target: PathProbeTarget, kind: PodPathKind, mtu: u32) -> PathMeasurement {
        let own = if probe::is_standby(target.range) { probe::standby_range(own) } else { own };
        let ends = (probe::address(own).into(), probe::address(target.range).into());
        let over_ipv4 = probe_sizes(ends, mtu.saturating_sub(kind.overhead()));
        let over_ipv6 = self.layout.added.ipv6_pods.filter(|_| target.has_ipv6).map(|pods| {
            let end = |address: Ipv4Addr| IpAddr::V6(pods.address(address));
            probe_sizes(
                (end(own.network()), end(target.range.network())),
                mtu.saturating_sub(kind.for_ipv6().overhead()),
            )
        });
        let (ipv4, ipv6) = tokio::join!(over_ipv4, OptionFuture::from(over_ipv6));
        PathMeasurement { kind, ipv4, ipv6 }
    }

    /// Has the choice between routes and the tunnel made anew, which may mend a plain path.
    pub fn doubt_routes(&self) {
        self.routes_doubted.notify_one();
    }

    pub fn is_choosing_routes(&self) -> bool {
        self.is_choosing.load(Ordering::Relaxed)
    }

    /// Sets what the probes of all peers have shown. It is the node's condition unless there is a fault on the node itself.
    pub fn report_peers(&self, condition: Option<NetworkCondition>) {
        let mut held = lock(&self.peer_condition);
        if *held != condition {
            *held = condition;
            self.routes_changed.notify_one();
        }
    }
}

async fn probe_sizes(ends: (IpAddr, IpAddr), full: u32) -> PathProbeResult {
    let large = probe::answers(ends, full, ANSWER_MAX);
    // Only a path that has lost the first large packet is sent small ones.
    let small = async {
        tokio::time::sleep(ANSWER_MAX).await;
        probe::answers(ends, probe::SMALL_BYTES, ANSWER_MAX / 2).await
    };
    match select(pin!(large), pin!(small)).await {
        Either::Left((true, _)) => PathProbeResult::Answered,
        Either::Left((false, small)) => after_loss(small.await),
        Either::Right((small, large)) => {
            if large.await {
                PathProbeResult::Answered
            } else {
                after_loss(small)
            }
        }
    }
}

fn after_loss(is_small_answered: bool) -> PathProbeResult {
    if is_small_answered { PathProbeResult::LosesLargePackets } else { PathProbeResult::Silent }
}
