//! Preferred pod affinity and anti-affinity: that of the pod, and that which placed pods have towards it.

use std::collections::BTreeMap;

use copepod_store::View;

use crate::{
    nodes::{table::NodeTable, topology::DomainCounts},
    pods::{affinity_term::AffinityTerm, by_shape::PodShapeGroup, shape::PodShape},
    scores::{PREFERENCE, SchedulingContext},
};

/// The weights of all matching terms, summed up for each domain. Anti-affinity has negative weights.
#[derive(Default)]
pub struct PreferredAffinityState {
    by_key: BTreeMap<String, WeightSums>,
    /// The largest of these weights. A pod that matches a term of this weight is worth one `PREFERENCE`.
    heaviest: i64,
}

/// The sums in the domains of one topology key.
struct WeightSums {
    domains: DomainCounts,
    /// What each placed pod of the class adds to its domain.
    own: i64,
}

impl PreferredAffinityState {
    pub fn of(table: &NodeTable, view: &View, shape: &PodShape) -> PreferredAffinityState {
        let mut state = PreferredAffinityState::default();

        for (weight, term) in &shape.preferred_pods {
            // Two pods of the class match each other, so the term counts in both directions.
            if term.matches(view, &shape.namespace, &shape.labels) {
                state.sums(table, *weight, term).own += 2 * weight;
            }

            for crowd in table.crowds.all() {
                if term.matches(view, &crowd.shape.namespace, &crowd.shape.labels) {
                    state.add(table, *weight, term, crowd);
                }
            }
        }

        for crowd in table.crowds.with_preferences() {
            for (weight, term) in &crowd.shape.preferred_pods {
                if term.matches(view, &shape.namespace, &shape.labels) {
                    state.add(table, *weight, term, crowd);
                }
            }
        }

        state
    }

    pub fn domains(&self) -> impl Iterator<Item = &DomainCounts> {
        self.by_key.values().map(|sums| &sums.domains)
    }

    pub fn placed(&mut self, row: usize) {
        for sums in self.by_key.values_mut() {
            sums.domains.add_many(row, sums.own);
        }
    }

    /// Adds the weight of a term once for each pod of a group.
    fn add(&mut self, table: &NodeTable, weight: i64, term: &AffinityTerm, crowd: &PodShapeGroup) {
        if !table.will_stay(crowd) {
            return;
        }

        let sums = self.sums(table, weight, term);
        for (row, n_pods) in crowd.rows() {
            sums.domains.add_many(row, weight * n_pods);
        }
    }

    /// Registers a term that matches, and returns the sums for its topology key.
    fn sums(&mut self, table: &NodeTable, weight: i64, term: &AffinityTerm) -> &mut WeightSums {
        self.heaviest = self.heaviest.max(weight.abs());

        let entry = self.by_key.entry(term.key.clone());
        entry.or_insert_with(|| WeightSums { domains: DomainCounts::of(table, &term.key), own: 0 })
    }
}

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let state = context.preferences;
    if state.heaviest == 0 {
        return 0;
    }

    let included = state.domains().filter(|domains| context.includes(domains));
    let sum: i64 = included.filter_map(|domains| domains.count(row)).sum();

    sum * (PREFERENCE / state.heaviest)
}
