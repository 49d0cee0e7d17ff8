//! Required pod affinity and anti-affinity: that of the pod, and the anti-affinity of pods that are placed already.

use std::collections::BTreeMap;

use copepod_store::View;

use super::Filter;
use crate::{
    filters::FilterContext,
    fit_error::FilterReason,
    nodes::{table::NodeTable, topology::DomainCounts},
    pods::{affinity_term::AffinityTerm, shape::PodShape},
};

pub const FILTER: Filter = Filter { fits, why };

/// How many pods match each term, by domain.
#[derive(Default)]
pub struct InterPodAffinityState {
    pod_affinity: Vec<DomainCounts>,
    /// A placed pod matches all affinity terms at once.
    has_match: bool,
    /// The pod matches its own affinity terms. Then the first of its kind may run anywhere.
    matches_itself: bool,
    pod_anti_affinity: Vec<(DomainCounts, bool)>,
    /// Domains from which the anti-affinity of placed pods excludes this one.
    existing_anti_affinity: Vec<DomainCounts>,
}

impl InterPodAffinityState {
    pub fn of(table: &NodeTable, view: &View, shape: &PodShape) -> InterPodAffinityState {
        let matches = |term: &AffinityTerm| term.matches(view, &shape.namespace, &shape.labels);
        let mut counts = InterPodAffinityState {
            pod_affinity: shape.pod_affinity.iter().map(|term| DomainCounts::of(table, &term.key)).collect(),
            has_match: false,
            matches_itself: shape.pod_affinity.iter().all(matches),
            pod_anti_affinity: shape
                .pod_anti_affinity
                .iter()
                .map(|term| (DomainCounts::of(table, &term.key), matches(term)))
                .collect(),
            existing_anti_affinity: Vec::new(),
        };
        if !shape.pod_affinity.is_empty() || !shape.pod_anti_affinity.is_empty() {
            for crowd in table.crowds.all() {
                let is = |term: &AffinityTerm| term.matches(view, &crowd.shape.namespace, &crowd.shape.labels);
                if !shape.pod_affinity.is_empty() && shape.pod_affinity.iter().all(is) {
                    crowd.rows().for_each(|(row, n)| counts.add_matches(row, n));
                }
                for (term, (domains, _)) in shape.pod_anti_affinity.iter().zip(&mut counts.pod_anti_affinity) {
                    if is(term) {
                        crowd.rows().for_each(|(row, n)| domains.add_many(row, n));
                    }
                }
            }
        }
        let mut by_key = BTreeMap::new();
        for crowd in table.crowds.keeping_apart() {
            for term in crowd.shape.pod_anti_affinity.iter().filter(|term| matches(term)) {
                let known = *by_key.entry(&term.key).or_insert_with(|| {
                    counts.existing_anti_affinity.push(DomainCounts::of(table, &term.key));
                    counts.existing_anti_affinity.len() - 1
                });
                crowd.rows().for_each(|(row, n)| counts.existing_anti_affinity[known].add_many(row, n));
            }
        }
        counts
    }

    fn add_matches(&mut self, row: usize, n: i64) {
        self.has_match = true;
        self.pod_affinity.iter_mut().for_each(|domains| domains.add_many(row, n));
    }

    pub fn domains(&self) -> impl Iterator<Item = &DomainCounts> {
        self.pod_affinity
            .iter()
            .chain(self.pod_anti_affinity.iter().map(|(domains, _)| domains))
            .chain(&self.existing_anti_affinity)
    }

    /// Counts one more pod of this class on a node.
    pub fn placed(&mut self, row: usize) {
        if self.matches_itself && !self.pod_affinity.is_empty() {
            self.add_matches(row, 1);
        }
        for (domains, is_own) in &mut self.pod_anti_affinity {
            if *is_own {
                domains.add(row);
            }
        }
    }
}

fn fits(context: &FilterContext<'_>, row: usize) -> bool {
    refusal(context, row).is_none()
}

fn why<'a>(context: &FilterContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    reasons.extend(refusal(context, row));
}

fn refusal(context: &FilterContext<'_>, row: usize) -> Option<FilterReason<'static>> {
    let counts = &context.pods;
    let refuses = |domains: &DomainCounts| context.includes(domains) && domains.count(row).unwrap_or(0) > 0;
    if counts.existing_anti_affinity.iter().any(refuses) {
        return Some(FilterReason::ExistingAntiAffinity);
    }
    if counts.pod_anti_affinity.iter().any(|(domains, _)| refuses(domains)) {
        return Some(FilterReason::PodAntiAffinity);
    }
    let first_of_its_kind = !counts.has_match && counts.matches_itself;
    let is_near = counts.pod_affinity.iter().filter(|domains| context.includes(domains)).all(|domains| {
        match domains.count(row) {
            Some(count) => count > 0 || first_of_its_kind,
            None => false,
        }
    });
    (!is_near).then_some(FilterReason::PodAffinity)
}
