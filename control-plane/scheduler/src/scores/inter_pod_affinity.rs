//! Preferred pod affinity and anti-affinity.

use copepod_store::View;

use crate::{
    nodes::{table::NodeTable, topology::DomainCounts},
    pods::shape::PodShape,
    scores::SchedulingContext,
};

const WEIGHT: i64 = 2;

/// How many pods match each preferred term in each domain, with the weight of the term: negative for anti-affinity.
#[derive(Default)]
pub struct PreferredAffinityState {
    preferences: Vec<(i64, DomainCounts, bool)>,
}

impl PreferredAffinityState {
    pub fn of(table: &NodeTable, view: &View, shape: &PodShape) -> PreferredAffinityState {
        let pod_affinity = shape.preferred_pod_affinity.iter().map(|(weight, term)| (*weight, term));
        let pod_anti_affinity = shape.preferred_pod_anti_affinity.iter().map(|(weight, term)| (-weight, term));
        let preferences = pod_affinity.chain(pod_anti_affinity).map(|(weight, term)| {
            let mut domains = DomainCounts::of(table, &term.key);
            for crowd in table.crowds.all() {
                if term.matches(view, &crowd.shape.namespace, &crowd.shape.labels) {
                    crowd.rows().for_each(|(row, n)| domains.add_many(row, n));
                }
            }
            (weight, domains, term.matches(view, &shape.namespace, &shape.labels))
        });
        PreferredAffinityState { preferences: preferences.collect() }
    }

    pub fn domains(&self) -> impl Iterator<Item = &DomainCounts> {
        self.preferences.iter().map(|(_, domains, _)| domains)
    }

    pub fn placed(&mut self, row: usize) {
        for (_, domains, is_own) in &mut self.preferences {
            if *is_own {
                domains.add(row);
            }
        }
    }
}

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let preferences = context.preferences.preferences.iter().filter(|(_, domains, _)| context.includes(domains));
    preferences.map(|(weight, domains, _)| weight * WEIGHT * domains.count(row).unwrap_or(0).min(10)).sum()
}
