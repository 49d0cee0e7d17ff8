//! Avoids nodes with `PreferNoSchedule` taints that the pod does not tolerate.

use copepod_api::pod::node_affinity::tolerates;

use crate::scores::{PREFERENCE, SchedulingContext};

/// A tainted node is the last resort, also for a pod that prefers it. Such a pod can tolerate the taint.
const WEIGHT: i64 = 1000 * PREFERENCE;

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let repelling = context.table.taints[row].iter().filter(|taint| {
        taint.effect == "PreferNoSchedule"
            && !context.shape.tolerations.iter().any(|toleration| tolerates(toleration, taint))
    });
    -WEIGHT * repelling.count() as i64
}
