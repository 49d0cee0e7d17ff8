//! Avoids nodes that are short of memory, disk space or process IDs, unless the pod tolerates that.

use copepod_api::pod::node_affinity::tolerates;

use crate::scores::{PREFERENCE, SchedulingContext};

/// Such a node ranks below one with several `PreferNoSchedule` taints.
const WEIGHT: i64 = 100_000 * PREFERENCE;

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let repelling = context.table.pressure_taints[row]
        .iter()
        .filter(|taint| !context.shape.tolerations.iter().any(|toleration| tolerates(toleration, taint)));

    -WEIGHT * repelling.count() as i64
}
