//! Preferred node affinity. Weights are relative: a node that matches all terms is worth one `PREFERENCE`.

use copepod_api::pod::node_affinity;

use crate::{
    pods::shape::term_weight,
    scores::{PREFERENCE, SchedulingContext},
};

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let affinity = context.shape.node_affinity.as_ref();
    let Some(terms) = affinity.and_then(|it| it.preferred_during_scheduling_ignored_during_execution.as_ref()) else {
        return 0;
    };

    let name = context.table.name(row);
    let labels = &context.table.labels[row];
    let mut matching = 0;
    let mut total = 0;

    for term in terms {
        total += term_weight(term.weight);
        if node_affinity::matches_node_selector_term(&term.preference, &name, |key| labels.get(key).map(String::as_str))
        {
            matching += term_weight(term.weight);
        }
    }

    matching * (PREFERENCE / total.max(1))
}
