//! Spreads pods with preferred spread constraints (`ScheduleAnyway`) over the domains of these, and the replicas of one
//! owner over nodes and zones. The second decides only between nodes that the constraints rank equally.

use crate::{
    filters::CountScope,
    nodes::{table::NodeTable, topology::DomainCounts},
    pods::shape::PodShape,
    scores::{POINT, PREFERENCE, SchedulingContext},
};

const ZONE: &str = "topology.kubernetes.io/zone";

/// The price of the first neighbour. The second costs half as much, the third a third. So few replicas are kept
/// strictly apart, and with many replicas the sizes of nodes count too.
const NODE: i64 = 300 * POINT;
const ZONE_WEIGHT: i64 = 200 * POINT;

/// The price of a node without the label of a constraint: more than any number of neighbours.
const NO_DOMAIN: i64 = 10 * PREFERENCE;

/// Neighbours beyond this number are free.
const NEIGHBOURS_MAX: usize = 4096;

/// What stands for 1 in `HARMONIC_SUMS`.
const ONE: i64 = 1 << 20;

/// 1 + 1/2 + … + 1/n for each n.
static HARMONIC_SUMS: [i64; NEIGHBOURS_MAX + 1] = {
    let mut sums = [0; NEIGHBOURS_MAX + 1];
    let mut n = 1;
    while n <= NEIGHBOURS_MAX {
        sums[n] = sums[n - 1] + ONE / n as i64;
        n += 1;
    }
    sums
};

/// Where the other replicas are.
#[derive(Default)]
pub struct ReplicaSpreadState {
    nodes: Vec<i64>,
    pub zones: Option<DomainCounts>,
}

impl ReplicaSpreadState {
    pub fn of(table: &NodeTable, shape: &PodShape) -> ReplicaSpreadState {
        // A pod without a controller has no replicas.
        let Some(owner) = &shape.owner else {
            return ReplicaSpreadState { nodes: Vec::new(), zones: None };
        };
        let zones = Some(DomainCounts::of(table, ZONE)).filter(|zones| zones.len() >= 2);
        let mut replicas = ReplicaSpreadState { nodes: vec![0; table.names.len()], zones };
        for crowd in table.crowds.of_owner(owner).filter(|crowd| !crowd.is_leaving) {
            crowd.rows().for_each(|(row, n)| replicas.add(row, n));
        }
        replicas
    }

    pub fn on(&self, row: usize) -> i64 {
        self.nodes.get(row).copied().unwrap_or(0)
    }

    pub fn placed(&mut self, row: usize) {
        self.add(row, 1);
    }

    fn add(&mut self, row: usize, n: i64) {
        if let Some(nodes) = self.nodes.get_mut(row) {
            *nodes += n;
        }
        if let Some(zones) = &mut self.zones {
            zones.add_many(row, n);
        }
    }
}

/// `weight` times (1 + 1/2 + 1/3 + …): the price of `neighbours`.
fn price(weight: i64, neighbours: i64) -> i64 {
    let neighbours = usize::try_from(neighbours).unwrap_or(0).min(NEIGHBOURS_MAX);
    weight * HARMONIC_SUMS[neighbours] / ONE
}

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let mut price_of_all = 0;
    if context.count_scope != CountScope::Domain {
        price_of_all += price(NODE, context.replicas.on(row));
    }
    if let Some(zones) = context.replicas.zones.as_ref().filter(|zones| context.includes(zones)) {
        price_of_all += price(ZONE_WEIGHT, zones.count(row).unwrap_or(0));
    }
    let wishes = context.spread.constraints.iter().filter(|constraint| !constraint.rule.required);
    for constraint in wishes.filter(|constraint| context.includes(&constraint.domains)) {
        let neighbours = constraint.domains.count(row);
        price_of_all += neighbours.map_or(NO_DOMAIN, |neighbours| price(PREFERENCE, neighbours));
    }
    -price_of_all
}
