//! Which pods are evicted when many nodes are silent at once.
//!
//! Zones fail independently, so each is judged by itself, as in Kubernetes:
//!
//! - Some nodes are silent: they have died, and their pods are evicted.
//! - Most nodes are silent, and others are heard: the servers are probably cut off from them. A small zone keeps its
//!   pods. In a large one, one node after the other loses them, so that somebody can step in.
//! - All nodes of the zone are silent: the zone is gone, and its pods are needed elsewhere.
//! - All nodes of the cluster are silent: it is the servers that are cut off, and all pods stay.
//!
//! Kubernetes lets ten seconds pass between two nodes of a zone in which some have died. Here their pods are evicted at
//! once: whoever has lost a rack waits for what ran there.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{NodeReadiness, Object, resource};
use copepod_store::View;

const REGION: &str = "topology.kubernetes.io/region";
const ZONE: &str = "topology.kubernetes.io/zone";

/// Up to so many silent nodes are taken to have died, whatever their share: two of three may well have.
const FEW: usize = 2;
const UNHEALTHY_ZONE_PERCENT: usize = 55;

/// A zone with more nodes than this is large.
const LARGE_ZONE_THRESHOLD: usize = 50;

/// The time between the evictions of two nodes in a large zone that is mostly silent.
const PAUSE_SECONDS: i64 = 100;

/// How much of the cluster is silent.
#[derive(Default)]
pub struct Outage {
    zones: BTreeMap<(String, String), Zone>,
}

#[derive(Default)]
struct Zone {
    nodes: usize,
    /// In the order of their names.
    silent: Vec<Arc<str>>,
}

/// What happens to the pods of a silent node.
#[derive(Debug, PartialEq)]
pub enum OutageDecision {
    /// They are evicted.
    Evict,
    /// They are evicted when so many seconds have passed.
    EvictAfter(i64),
    /// They stay, for this reason.
    Spare(String),
}

impl Outage {
    pub fn seen(view: &View) -> Arc<Outage> {
        view.derived(&resource::NODES, Outage::of).unwrap_or_default()
    }

    fn of(nodes: &mut dyn Iterator<Item = &Arc<Object>>) -> Outage {
        let mut outage = Outage::default();
        for node in nodes {
            let zone = outage.zones.entry(zone_of(node)).or_default();
            zone.nodes += 1;
            if node.node_facts().health == NodeReadiness::Unknown {
                zone.silent.push(node.key.name().into());
            }
        }
        outage
    }

    /// No node of this node's zone is heard, and nodes of other zones are.
    pub fn is_zone_gone(&self, node: &Object) -> bool {
        self.zones.get(&zone_of(node)).is_some_and(Zone::is_dark) && !self.is_total()
    }

    /// Most nodes of this node's zone are silent, but not all.
    pub fn is_zone_doubtful(&self, node: &Object) -> bool {
        self.zones.get(&zone_of(node)).is_some_and(Zone::is_doubtful)
    }

    /// No node is heard.
    pub fn is_total(&self) -> bool {
        self.zones.values().all(Zone::is_dark)
    }

    pub fn decide(&self, node: &Object) -> OutageDecision {
        let key = zone_of(node);
        let Some(zone) = self.zones.get(&key) else { return OutageDecision::Evict };
        let spared = |silent: usize, nodes: usize, place: String| {
            let name = node.key.name();
            OutageDecision::Spare(format!(
                "{silent} of {nodes} nodes{place} are unreachable, so the pods on {name} are not evicted"
            ))
        };
        if self.is_total() {
            let nodes = self.zones.values().map(|zone| zone.nodes).sum();
            return spared(nodes, nodes, String::new());
        }
        if !zone.is_doubtful() {
            return OutageDecision::Evict;
        }
        if zone.nodes <= LARGE_ZONE_THRESHOLD {
            let place = if key.1.is_empty() { String::new() } else { format!(" in zone {}", key.1) };
            return spared(zone.silent.len(), zone.nodes, place);
        }
        let before = zone.silent.partition_point(|name| &**name < node.key.name());
        OutageDecision::EvictAfter(PAUSE_SECONDS.saturating_mul(i64::try_from(before).unwrap_or(i64::MAX)))
    }
}

impl Zone {
    fn is_doubtful(&self) -> bool {
        !self.is_dark() && self.silent.len() > FEW && self.silent.len() * 100 >= self.nodes * UNHEALTHY_ZONE_PERCENT
    }

    fn is_dark(&self) -> bool {
        self.silent.len() == self.nodes
    }
}

fn zone_of(node: &Object) -> (String, String) {
    let label = |name: &str| node.meta.labels.get(name).map(|value| value.to_string()).unwrap_or_default();
    (label(REGION), label(ZONE))
}
