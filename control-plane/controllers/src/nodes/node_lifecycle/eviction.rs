//! When a pod is evicted from a tainted node.

use std::{ops::Deref, sync::Arc};

use copepod_api::{
    Plan, Timestamp, TypedObject,
    k8s_openapi::api::core::v1::{Node, Taint, Toleration},
    node::mesh::OFFLINE_GRACE_ANNOTATION,
};

use super::{
    outage::{Outage, OutageDecision},
    taints,
};
use crate::{nodes::tolerations, time};

/// How long a pod without a matching toleration stays on a node that is reachable but not ready. Its containers still
/// run, and most such states (an agent that restarts, a full disk being cleaned) pass; moving everything would be
/// worse.
const NOT_READY_SECONDS: i64 = 60;

/// How long a pod without a matching toleration stays on a silent node. The node had been silent for a while before it
/// was declared so; waiting longer gains nothing.
const UNREACHABLE_SECONDS: i64 = 0;

/// How long a pod stays on a tainted node.
pub enum EvictionTime<'n> {
    /// It is evicted now, because of this taint.
    Now(&'n Taint),
    At(Timestamp),
    /// It is not evicted.
    Never,
}

/// How long a pod with these tolerations stays. The time of a later eviction, or why there is none, goes into the plan.
pub fn eviction_time<'n>(
    plan: &mut Plan,
    node: &'n TypedObject<Node>,
    tolerations: &[Toleration],
    outage: &dyn Deref<Target = Arc<Outage>>,
    now: Timestamp,
) -> EvictionTime<'n> {
    let ends = taints::no_execute_taints(node).filter_map(|taint| {
        toleration_end(tolerations, taint, now).map(|end| (end.max(grace_end(node, taint, now)), taint))
    });
    let Some((mut end, taint)) = ends.min_by_key(|(end, _)| *end) else { return EvictionTime::Never };
    if [taints::NOT_READY, taints::UNREACHABLE].contains(&taint.key.as_str()) {
        match outage.decide(node.object()) {
            OutageDecision::Evict => {}
            OutageDecision::EvictAfter(seconds) => {
                end = end.max(time::after(time::timestamp(&taint.time_added).unwrap_or(now), seconds))
            }
            OutageDecision::Spare(why) => {
                plan.because(why);
                return EvictionTime::Never;
            }
        }
    }
    if end > now {
        plan.requeue_at(end);
        return EvictionTime::At(end);
    }
    EvictionTime::Now(taint)
}

/// Until when the node keeps all its pods: its agent's `offlineGracePeriod`.
fn grace_end(node: &TypedObject<Node>, taint: &Taint, now: Timestamp) -> Timestamp {
    let asked =
        node.object().meta.annotations.get(OFFLINE_GRACE_ANNOTATION).filter(|_| taint.key == taints::UNREACHABLE);
    let seconds = asked.and_then(|text| text.parse::<u32>().ok()).unwrap_or(0);
    time::after(time::timestamp(&taint.time_added).unwrap_or(now), seconds.into())
}

/// Until when a pod tolerates a taint; `None` for ever.
fn toleration_end(tolerations: &[Toleration], taint: &Taint, now: Timestamp) -> Option<Timestamp> {
    let mut tolerated = false;
    let mut shortest: Option<i64> = None;
    for toleration in tolerations::matching(tolerations, taint) {
        tolerated = true;
        let seconds = toleration.toleration_seconds.map(|seconds| seconds.max(0));
        shortest = [shortest, seconds].into_iter().flatten().min();
    }
    let seconds = match (tolerated, shortest) {
        (true, None) => return None,
        (true, Some(seconds)) => seconds,
        (false, _) if taint.key == taints::NOT_READY => NOT_READY_SECONDS,
        (false, _) if taint.key == taints::UNREACHABLE => UNREACHABLE_SECONDS,
        (false, _) => 0,
    };
    Some(time::after(time::timestamp(&taint.time_added).unwrap_or(now), seconds))
}
