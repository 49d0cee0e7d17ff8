//! Probes the paths to other nodes for as long as the agent runs, and on request for `copepod why`.
//!
//! A node cannot tell a dead peer from a broken path, so it asks the leader about each peer that is silent. If a plain
//! path keeps failing (`path_ledger`), the leader adds the peer to this node's annotation, and both nodes turn to
//! WireGuard when they see that.
//!
//! Without a server, the probes are all that a node knows of its peers, so it sends them more often.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant},
};

use copepod_api::{
    cidr::{IpNet, Ipv4Net},
    node::mesh::{ALL_PEERS, CHECKED_PEERS_MAX, MeshNode, can_fall_back, falls_back, is_encrypted},
};
use copepod_base::lock;
use copepod_interfaces::{PeerRegistry, PodCidrRoutes};
use copepod_network::{NetworkCondition, NetworkLayout, NodeNetwork, PathMeasurement, PathProbeTarget};
use tokio::time::MissedTickBehavior;

use super::{
    path_faults::{self, named},
    path_ledger::{PathLedger, PathRole, SurveyedPeer},
};

/// A little longer than a probe that fails.
const ROUND: Duration = Duration::from_secs(4);

/// The choice between routes and the tunnel holds up fallbacks, so it is not repeated sooner.
const DOUBT_PAUSE: Duration = Duration::from_secs(120);

/// A request probes at most so many paths in use, and on standby.
const PROBED_MAX: usize = 200;
const PROBED_STANDBY_MAX: usize = CHECKED_PEERS_MAX - PROBED_MAX;

#[derive(Default)]
pub struct PathSurvey {
    /// The nodes for which routes were last set.
    nodes: Mutex<PodCidrRoutes>,
    ledger: Mutex<PathLedger>,
    leader: OnceLock<Arc<dyn PeerRegistry>>,
}

/// The answer to a request.
#[derive(Default)]
pub struct SurveyReport {
    /// What was measured, by peer.
    pub results: BTreeMap<String, String>,
    /// The peers that are silent and send no heartbeats.
    pub down: BTreeSet<String>,
    pub problem: Option<String>,
}

/// This node, and the others in a ring that begins after it: nodes that start together probe different peers.
fn peers_of(nodes: &PodCidrRoutes) -> Option<(&MeshNode, Vec<SurveyedPeer>)> {
    let (own_range, _) = nodes.own?;
    let own = nodes.mesh.get(&own_range)?;
    let ring = nodes.mesh.range(own_range..).skip(1).chain(nodes.mesh.range(..own_range));
    let peers = ring.map(|(range, node)| {
        let must_encrypt = is_encrypted(own, node);
        SurveyedPeer {
            name: node.name.clone(),
            target: PathProbeTarget { range: *range, mtu: node.info.probe_mtu, has_ipv6: node.info.probes_ipv6 },
            is_encrypted: must_encrypt || falls_back(own, node),
            can_fall_back: !must_encrypt && can_fall_back(own, node),
        }
    });
    Some((own, peers.collect()))
}

fn is_judged(peer: &SurveyedPeer) -> bool {
    peer.target.mtu.is_some()
}

impl PathSurvey {
    pub fn set_nodes(&self, nodes: &PodCidrRoutes) {
        lock(&self.nodes).clone_from(nodes);
    }

    pub fn nodes(&self) -> PodCidrRoutes {
        lock(&self.nodes).clone()
    }

    /// The pod range of a peer.
    pub fn range_of(&self, peer: &str) -> Option<Ipv4Net> {
        lock(&self.nodes).mesh.iter().find(|(_, node)| node.name == peer).map(|(range, _)| *range)
    }

    pub fn is_down(&self, peer: &str) -> bool {
        lock(&self.ledger).is_down(peer)
    }

    /// The addresses of the peers that have not answered their latest probe, and of their pods.
    pub fn silent_ranges(&self, layout: &NetworkLayout) -> Vec<IpNet> {
        let nodes = lock(&self.nodes).clone();
        let ledger = lock(&self.ledger);

        let mut ranges = Vec::new();
        for (pods, node) in nodes.mesh.iter().filter(|(_, node)| ledger.is_silent(&node.name)) {
            ranges.push(IpNet::V4(*pods));
            ranges.extend(layout.added.ipv6_pods.map(|all| IpNet::V6(all.range(*pods))));
            ranges.extend(node.addresses().map(IpNet::from));
        }
        ranges
    }

    /// What is wrong with the paths that have failed for long.
    pub fn problem(&self) -> Option<String> {
        path_faults::describe(&lock(&self.ledger).unreachable())
    }

    /// `mesh_fault` says why WireGuard cannot work at all, if it cannot.
    pub async fn keep(
        &self,
        network: &NodeNetwork,
        leader: Arc<dyn PeerRegistry>,
        has_server: impl Fn() -> bool,
        mesh_fault: impl Fn() -> Option<String>,
    ) {
        let leader = self.leader.get_or_init(|| leader);
        let mut rounds = tokio::time::interval(ROUND);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut doubted: Option<Instant> = None;
        loop {
            rounds.tick().await;
            let nodes = lock(&self.nodes).clone();
            let Some((own, mut peers)) = peers_of(&nodes) else { continue };
            peers.retain(is_judged);
            let published = &own.info.fallbacks;
            let due = lock(&self.ledger).begin_round(&peers, published, has_server());
            let has_new_failure = self.probe_round(network, due).await;
            if has_new_failure && doubted.is_none_or(|at| at.elapsed() >= DOUBT_PAUSE) {
                doubted = Some(Instant::now());
                network.doubt_routes();
            }
            let wanted = lock(&self.ledger).fallbacks(&peers, published, !network.is_choosing_routes());
            if wanted != *published {
                publish(&**leader, published, wanted).await;
            }
            network.report_peers(self.condition(published, mesh_fault()));
        }
    }

    /// Returns whether a plain path has begun to fail.
    async fn probe_round(&self, network: &NodeNetwork, due: Vec<(&SurveyedPeer, PathRole)>) -> bool {
        let (measured, alive) = self.measure(network, &due).await;
        let mut ledger = lock(&self.ledger);
        let mut has_new_failure = false;
        for ((peer, role), measured) in due.into_iter().zip(measured) {
            let Some(measured) = measured else { continue };
            ledger.record_answer(&peer.name, role, measured);
            match alive.as_ref().map(|alive| alive.contains(&peer.name)) {
                is_alive if measured.works() || is_alive == Some(true) => {
                    has_new_failure |= ledger.record(&peer.name, role, measured);
                }
                Some(_) => ledger.record_down(&peer.name),
                None => {}
            }
        }
        has_new_failure
    }

    /// The measurements, and which peers with a failure are alive; `None` if no leader says that.
    async fn measure(
        &self,
        network: &NodeNetwork,
        paths: &[(&SurveyedPeer, PathRole)],
    ) -> (Vec<Option<PathMeasurement>>, Option<BTreeSet<String>>) {
        let targets: Vec<PathProbeTarget> = paths.iter().map(|(peer, role)| peer.target_for(*role)).collect();
        let measured = network.probe_paths(&targets).await;
        let failed = paths.iter().zip(&measured).filter(|(_, measured)| measured.is_some_and(|it| !it.works()));
        let silent: Vec<String> = failed.map(|((peer, _), _)| peer.name.clone()).collect();
        let alive = match self.leader.get().filter(|_| !silent.is_empty()) {
            Some(leader) => leader.alive(silent).await.ok(),
            None => None,
        };
        (measured, alive)
    }

    fn condition(&self, fallbacks: &BTreeSet<String>, mesh_fault: Option<String>) -> Option<NetworkCondition> {
        if let Some(message) = mesh_fault.or_else(|| self.problem()) {
            return Some(NetworkCondition { is_available: true, reason: NetworkCondition::PEERS_UNREACHABLE, message });
        }
        if lock(&self.ledger).are_all_down() {
            let message = "no fault is known; the nodes that this one probes are down".to_owned();
            return Some(NetworkCondition { message, ..NetworkCondition::default() });
        }
        let mut message = "other nodes answer probes between pod addresses".to_owned();
        message.extend(
            fallback_names(fallbacks).map(|names| format!("; WireGuard stands in for the plain path to {names}")),
        );
        let condition = NetworkCondition { is_available: true, reason: "PodsAreConnected", message };
        lock(&self.ledger).has_working_path().then_some(condition)
    }

    /// Probes the peers now, those that have failed first.
    pub async fn report(&self, network: &NodeNetwork) -> SurveyReport {
        let nodes = lock(&self.nodes).clone();
        let Some((_, mut peers)) = peers_of(&nodes) else { return SurveyReport::default() };
        peers.sort_by_cached_key(|peer| !lock(&self.ledger).is_failing(&peer.name));
        let in_use = peers.iter().take(PROBED_MAX).map(|peer| (peer, PathRole::InUse));
        let fallbacks = peers.iter().filter(|peer| peer.can_fall_back && peer.is_encrypted).take(PROBED_STANDBY_MAX);
        let paths: Vec<_> = in_use.chain(fallbacks.map(|peer| (peer, PathRole::Standby))).collect();
        let (measured, alive) = self.measure(network, &paths).await;
        let mut report = SurveyReport::default();
        let mut faults = Vec::new();
        let mut standby = Vec::new();
        for ((peer, role), measured) in paths.into_iter().zip(measured) {
            let Some(measured) = measured else { continue };
            if role == PathRole::Standby {
                let is_alive = alive.as_ref().is_some_and(|alive| alive.contains(&peer.name));
                standby.extend(is_alive.then_some((peer.name.as_str(), measured)));
                continue;
            }
            let mut result = path_faults::summary(measured);
            match alive.as_ref().map(|alive| alive.contains(&peer.name)) {
                _ if measured.works() => {}
                Some(false) => {
                    "the node is down".clone_into(&mut result);
                    report.down.insert(peer.name.clone());
                }
                Some(true) if is_judged(peer) => faults.push((peer.name.as_str(), measured)),
                Some(true) => result.push_str(" (the node may not answer probes)"),
                None => result.push_str(" (the node may be down)"),
            }
            if peer.can_fall_back && peer.is_encrypted {
                result.push_str(" (fallback)");
            }
            report.results.insert(peer.name.clone(), result);
        }
        report.problem = path_faults::describe(&faults).or_else(|| path_faults::describe_standby(&standby));
        report
    }
}

fn fallback_names(fallbacks: &BTreeSet<String>) -> Option<String> {
    match fallbacks.contains(ALL_PEERS) {
        true => Some("all nodes".to_owned()),
        false => named(&fallbacks.iter().map(String::as_str).collect::<Vec<_>>()),
    }
}

/// The next round tries again after a failure.
async fn publish(leader: &dyn PeerRegistry, published: &BTreeSet<String>, wanted: BTreeSet<String>) {
    let added = fallback_names(&(&wanted - published));
    let removed = fallback_names(&(published - &wanted)).filter(|_| !wanted.contains(ALL_PEERS));
    if let Err(error) = leader.publish_fallbacks(wanted).await {
        return tracing::debug!(%error, "cannot publish the fallbacks to WireGuard");
    }
    if let Some(peers) = added {
        tracing::warn!(peers, "the plain path to these nodes fails; sending pod traffic through WireGuard");
    }
    if let Some(peers) = removed {
        tracing::info!(peers, "the fallback to WireGuard for these nodes ends");
    }
}
