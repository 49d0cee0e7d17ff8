//! Preferred node affinity.

use copepod_api::pod::node_affinity;

use crate::scores::SchedulingContext;

const WEIGHT: i64 = 2;

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let preferred = context
        .shape
        .node_affinity
        .as_ref()
        .and_then(|affinity| affinity.preferred_during_scheduling_ignored_during_execution.as_ref());
    let name = context.table.name(row);
    let labels = &context.table.labels[row];
    let label = |key: &str| labels.get(key).map(String::as_str);
    let matching = preferred
        .into_iter()
        .flatten()
        .filter(|preferred| node_affinity::matches_node_selector_term(&preferred.preference, &name, label));
    matching.map(|preferred| i64::from(preferred.weight)).sum::<i64>() * WEIGHT
}
