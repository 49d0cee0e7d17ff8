//! The node selector and the required node affinity of a pod: which nodes it may run on, by their labels.

use copepod_api::pod::node_affinity;

use super::Filter;
use crate::{filters::FilterContext, fit_error::FilterReason};

pub const FILTER: Filter = Filter { fits, why };

pub fn fits(context: &FilterContext<'_>, row: usize) -> bool {
    let labels = &context.table.labels[row];
    let selected = context.shape.node_selector.iter().all(|(key, value)| labels.get(key) == Some(value));
    let required = context
        .shape
        .node_affinity
        .as_ref()
        .and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    let wanted = required.is_none_or(|required| {
        let (name, label) = (context.table.name(row), |key: &str| labels.get(key).map(String::as_str));
        required.node_selector_terms.iter().any(|term| node_affinity::matches_node_selector_term(term, &name, label))
    });
    selected && wanted
}

fn why<'a>(context: &FilterContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    reasons.extend((!fits(context, row)).then_some(FilterReason::NodeAffinity));
}
