//! From when the failure of a node counts: from its taint, unless an outage has spared its pods meanwhile.
//!
//! When a switch comes back, its nodes reconnect one after the other. The last ones have been silent for as long as the
//! outage took, but nothing speaks against them. So the timer of a node pauses during an outage, and starts again at its
//! end. An annotation of the Node records that until the node is back.

use copepod_api::{Object, Timestamp, time::rfc3339};
use serde_json::{Value, json};

use super::{outage::Outage, taints};
use crate::time;

const ANNOTATION: &str = "copepod.io/eviction-timer";
const PAUSED_FOR_CLUSTER: &str = "paused";
const PAUSED_FOR_ZONE: &str = "paused-for-zone";

/// When the timer has started again; `None` if it has not.
pub fn restarted(node: &Object) -> Option<Timestamp> {
    node.meta.annotations.get(ANNOTATION)?.parse().ok()
}

/// The merge patch of the annotations that starts the timer again.
pub fn restart(now: Timestamp) -> Value {
    json!({ANNOTATION: rfc3339(now)})
}

/// The merge patch of the annotations that the outage calls for, if any. `outage` is `None` for a healthy node.
pub fn update(node: &Object, outage: Option<&Outage>, now: Timestamp) -> Option<Value> {
    let present = node.meta.annotations.get(ANNOTATION);
    let wanted = match (outage, present) {
        (None, _) => None,
        (Some(outage), _) if outage.is_total() => Some(PAUSED_FOR_CLUSTER),
        (Some(outage), _) if outage.is_zone_doubtful(node) => Some(PAUSED_FOR_ZONE),
        // The zone was failing node by node, and none has come back.
        (Some(outage), Some(PAUSED_FOR_ZONE)) if outage.is_zone_gone(node) => None,
        (Some(_), Some(_)) if restarted(node).is_none_or(|at| time::is_future(at, now)) => return Some(restart(now)),
        (Some(_), _) => present,
    };
    (wanted != present).then(|| json!({ANNOTATION: wanted}))
}

/// Since when the node has had its taint for a failure.
pub fn tainted(node: &Object) -> Option<Timestamp> {
    let own = node.node_facts().taints.iter().filter(|taint| taints::is_for_failure(taint));
    own.filter_map(|taint| time::timestamp(&taint.time_added)).min()
}
