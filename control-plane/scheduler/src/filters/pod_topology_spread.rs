//! Topology spread constraints: pods are spread evenly over the domains of a label.
//!
//! The filter enforces the required constraints (`DoNotSchedule`). The state counts all of them, for the score as well.

use super::Filter;
use crate::{
    filters::FilterContext,
    fit_error::FilterReason,
    nodes::{table::NodeTable, topology::DomainCounts},
    pods::shape::{PodShape, SpreadConstraint},
};

pub const FILTER: Filter = Filter { fits, why };

/// How many pods each constraint counts in each domain.
#[derive(Default)]
pub struct TopologySpreadState {
    pub constraints: Vec<SpreadConstraintState>,
}

pub struct SpreadConstraintState {
    pub rule: SpreadConstraint,
    pub domains: DomainCounts,
    /// The constraint also counts the pod itself.
    pub is_own: bool,
    least: i64,
}

impl TopologySpreadState {
    /// `eligible` says whether a node counts for a constraint.
    pub fn of(
        table: &NodeTable,
        shape: &PodShape,
        eligible: impl Fn(&SpreadConstraint, usize) -> bool,
    ) -> TopologySpreadState {
        let mut constraints: Vec<SpreadConstraintState> = Vec::new();

        // A preferred constraint whose label no node has says nothing, and must not switch the others off.
        let mut rules: Vec<_> = shape.spread.iter().map(|rule| (rule, table.topology(&rule.key))).collect();
        rules.retain(|(rule, topology)| rule.required || !topology.is_empty());

        for (rule, _) in &rules {
            // Required and preferred constraints are counted apart: a node without the label of a preferred one still
            // counts for the required ones.
            let counts_for_all =
                |row: usize| rules.iter().all(|(other, topology)| other.required != rule.required || topology.has(row));
            let mut domains = DomainCounts::of(table, &rule.key);
            domains.keep(|row| counts_for_all(row) && eligible(rule, row));
            constraints.push(SpreadConstraintState {
                is_own: rule.selector.matches(&shape.labels),
                rule: (*rule).clone(),
                domains,
                least: 0,
            });
        }
        if !constraints.is_empty() {
            let staying = table.crowds.all().filter(|crowd| !crowd.is_leaving);
            for crowd in staying.filter(|crowd| crowd.shape.namespace == shape.namespace) {
                for constraint in &mut constraints {
                    // As in Kubernetes, a required constraint also counts the old pods of a rollout.
                    let rule = &constraint.rule;
                    if rule.selector.matches(&crowd.shape.labels) && (rule.required || table.will_stay(crowd)) {
                        crowd.rows().for_each(|(row, n)| constraint.domains.add_many(row, n));
                    }
                }
            }
        }
        let mut counts = TopologySpreadState { constraints };
        counts.measure();
        counts
    }

    fn measure(&mut self) {
        for constraint in &mut self.constraints {
            let few = (constraint.domains.len() as i64) < constraint.rule.min_domains;
            constraint.least = if few { 0 } else { constraint.domains.least() };
        }
    }

    pub fn domains(&self) -> impl Iterator<Item = &DomainCounts> {
        self.constraints.iter().map(|constraint| &constraint.domains)
    }

    /// The pod count of the emptiest domain, for each required constraint whose domains are single nodes. When it
    /// rises, nodes that were refused may take pods again.
    pub fn levels(&self) -> Vec<i64> {
        let own = self.constraints.iter().filter(|it| it.rule.required && it.domains.topology.is_per_node);
        own.map(|constraint| constraint.least).collect()
    }

    /// Counts one more pod of this class on a node.
    pub fn placed(&mut self, row: usize) {
        for constraint in self.constraints.iter_mut().filter(|constraint| constraint.is_own) {
            constraint.domains.add(row);
        }
        self.measure();
    }
}

fn fits(context: &FilterContext<'_>, row: usize) -> bool {
    refusal(context, row).is_none()
}

fn why<'a>(context: &FilterContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    reasons.extend(refusal(context, row));
}

fn refusal<'a>(context: &FilterContext<'a>, row: usize) -> Option<FilterReason<'a>> {
    let required = context.spread.constraints.iter().filter(|constraint| constraint.rule.required);
    for constraint in required.filter(|constraint| context.includes(&constraint.domains)) {
        if !constraint.domains.topology.has(row) {
            return Some(FilterReason::MissingTopologyLabel(&constraint.rule.key));
        }
        let count = constraint.domains.count(row).unwrap_or(0) + i64::from(constraint.is_own);
        if count - constraint.least > constraint.rule.max_skew {
            return Some(FilterReason::TopologySpread);
        }
    }
    None
}
