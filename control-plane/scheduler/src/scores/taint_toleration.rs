//! Avoids nodes with `PreferNoSchedule` taints that the pod does not tolerate.

use copepod_api::pod::node_affinity::tolerates;

use crate::scores::SchedulingContext;

/// One taint outweighs most other preferences, as it should: somebody put it there on purpose.
const WEIGHT: i64 = 300;

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let repelling = context.table.taints[row].iter().filter(|taint| {
        taint.effect == "PreferNoSchedule"
            && !context.shape.tolerations.iter().any(|toleration| tolerates(toleration, taint))
    });
    -WEIGHT * repelling.count() as i64
}
