//! Prefers nodes that have the pod's images already, where it starts sooner.

use crate::scores::SchedulingContext;

/// Less than the price of one other replica of the same owner: a fast start must not pile replicas up on one node.
const WEIGHT: i64 = 20;

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let images = &context.table.images[row];
    if images.is_empty() {
        return 0;
    }
    let present = context.shape.images.iter().filter(|image| images.contains(*image)).count() as i64;
    let all = context.shape.images.len().max(1) as i64;
    WEIGHT * present / all
}
