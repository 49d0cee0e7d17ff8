//! Prefers nodes that have the pod's images already, where it starts sooner.

use crate::scores::{POINT, SchedulingContext};

/// Enough to decide between nodes of about the same load. A pull is paid once, and an uneven placement for as long as
/// the pods run.
const WEIGHT: i64 = POINT / 2;

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let images = &context.table.images[row];
    if images.is_empty() {
        return 0;
    }
    let present = context.shape.images.iter().filter(|image| images.contains(*image)).count() as i64;
    let all = context.shape.images.len().max(1) as i64;
    WEIGHT * present / all
}
