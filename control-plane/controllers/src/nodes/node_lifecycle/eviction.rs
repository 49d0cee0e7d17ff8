//! When a pod on a tainted node is replaced, and when it is evicted.

use std::cell::LazyCell;

use copepod_api::{
    Object, Timestamp,
    k8s_openapi::api::core::v1::{Taint, Toleration},
    node::mesh::OFFLINE_GRACE_ANNOTATION,
    pod::DEFAULT_TOLERATION_SECONDS,
};
use copepod_store::View;

use super::{
    outage::OutageDecision,
    taints, timer,
    treatment::{SpecExcerpt, Treatment, treatment},
};
use crate::{nodes::tolerations, storage::detach::OUT_OF_SERVICE, time};

/// How long a pod without a matching toleration stays on a node that is reachable but not ready. Its containers still
/// run, and most such states (an agent that restarts, a full disk being cleaned) pass; moving everything would be
/// worse.
const NOT_READY_SECONDS: i64 = 60;

/// Kubernetes' default toleration.
const LATE_SECONDS: i64 = 300;

/// A replacement can be taken back, so it starts this much before the toleration ends.
const HEAD_START_SECONDS: i64 = 1;

/// How long nodes have to reconnect when their timer has started again. Agents try every few seconds.
const RETURN_SECONDS: i64 = 30;

/// An eviction that has waited this long and is overdue by as much was not seen coming: the clock has stepped ahead, or
/// no server was leading.
const OVERDUE_SECONDS: i64 = 60;

/// What happens to a pod, and when.
#[derive(Default)]
pub struct Fate<'n> {
    /// From then on it is marked for replacement.
    pub replaced_at: Option<Timestamp>,
    /// With the taint that is the reason.
    pub evicted_at: Option<(Timestamp, &'n Taint)>,
    /// The time of the eviction is not to be believed, and the node's timer has to start again.
    pub is_overdue: bool,
    /// Why a failure of the node does not evict it.
    pub stays_because: Option<String>,
}

/// `outage` is `None` for a node that has not failed.
pub fn fate<'n>(
    view: &View,
    node: &'n Object,
    outage: Option<&OutageDecision>,
    (pod, spec): (&Object, &SpecExcerpt),
    now: Timestamp,
) -> Fate<'n> {
    let mut fate = Fate::default();
    let (all_taints, tolerations) = (&node.node_facts().taints, spec.tolerations.as_deref().unwrap_or_default());
    // A person has said that the machine is off, so there is nothing to wait for.
    let is_out_of_service = all_taints.iter().any(|taint| taint.key == OUT_OF_SERVICE);
    let treatment = LazyCell::new(|| treatment(view, pod, spec));
    for taint in all_taints.iter().filter(|taint| taint.effect == "NoExecute") {
        let Some(mut seconds) = tolerated_seconds(tolerations, taint) else { continue };
        if !taints::is_for_failure(taint) {
            fate.evict(time::after(time::timestamp(&taint.time_added).unwrap_or(now), seconds), taint);
            continue;
        }
        if let Some(OutageDecision::Spare(why)) = outage {
            fate.stays_because = Some(why.clone());
            continue;
        }
        let due = |seconds: i64| failure_lasts_until(node, taint, outage, seconds, now);
        match (is_default(tolerations, taint) && !is_out_of_service).then(|| *treatment) {
            None => (),
            Some(Treatment::EvictLate) => seconds = LATE_SECONDS,
            Some(Treatment::ReplaceFirst) => {
                fate.replaced_at = Some(due(seconds - HEAD_START_SECONDS));
                // By then the pod itself may be what keeps its replacement from starting.
                seconds = LATE_SECONDS;
            }
            Some(Treatment::Keep) => {
                fate.stays_because =
                    Some(format!("pod {} can run on no other node, so it is not evicted", pod.key.name));
                continue;
            }
        }
        let end = due(seconds);
        fate.evict(end, taint);
        fate.is_overdue = seconds >= OVERDUE_SECONDS
            && time::after(end, OVERDUE_SECONDS) < now
            && pod.meta.created_before(now) < Some(end);
    }
    fate
}

impl<'n> Fate<'n> {
    fn evict(&mut self, at: Timestamp, taint: &'n Taint) {
        if self.evicted_at.is_none_or(|(earlier, _)| at < earlier) {
            self.evicted_at = Some((at, taint));
        }
    }
}

/// When the failure of a node will have lasted so many seconds, and nothing else keeps its pods there.
fn failure_lasts_until(
    node: &Object,
    taint: &Taint,
    outage: Option<&OutageDecision>,
    seconds: i64,
    now: Timestamp,
) -> Timestamp {
    let added = time::timestamp(&taint.time_added).unwrap_or(now);
    let asked = node.meta.annotations.get(OFFLINE_GRACE_ANNOTATION).filter(|_| taint.key == taints::UNREACHABLE);
    let offline_grace = asked.and_then(|text| text.parse::<u32>().ok()).map_or(0, i64::from);
    let turn = if let Some(OutageDecision::EvictAfter(seconds)) = outage { *seconds } else { 0 };
    let seconds = seconds.max(offline_grace).max(turn);
    let after_restart = timer::restarted(node).map(|at| time::after(at, seconds.max(RETURN_SECONDS)));
    time::after(added, seconds).max(after_restart.unwrap_or(Timestamp::MIN))
}

/// Whether the pod leaves it to the cluster how long it tolerates the taint.
fn is_default(tolerations: &[Toleration], taint: &Taint) -> bool {
    tolerations::matching(tolerations, taint).all(|toleration| {
        toleration.key.as_ref() == Some(&taint.key) && toleration.toleration_seconds == Some(DEFAULT_TOLERATION_SECONDS)
    })
}

/// How long a pod tolerates a taint; `None` for ever.
fn tolerated_seconds(tolerations: &[Toleration], taint: &Taint) -> Option<i64> {
    let mut matching = tolerations::matching(tolerations, taint).peekable();
    if matching.peek().is_none() {
        return Some(if taint.key == taints::NOT_READY { NOT_READY_SECONDS } else { 0 });
    }
    matching.filter_map(|toleration| toleration.toleration_seconds).min().map(|seconds| seconds.max(0))
}
