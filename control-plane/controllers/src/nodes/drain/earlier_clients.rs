//! Finishes the moves that `drain --surge` of a client before 0.4.0 starts for pods that cannot surge.
//!
//! Such a client marks all pods of the node at once, makes no request, and waits until they are gone. Their sets replace
//! the pods that can surge. The others are evicted here, one replica at a time and within disruption budgets.

use std::sync::Arc;

use copepod_api::{
    Object, Plan, Timestamp,
    drain::{self, DrainRequest},
};
use copepod_store::View;

use super::{
    workload::{self, WorkloadPods},
    writes,
};
use crate::{pods, time, workloads::pod_moves};

/// How long a pod waits before it checks again whether it is its turn.
const RECHECK_SECONDS: i64 = 1;

pub fn reconcile(view: &View, pod: &Arc<Object>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    if !needs_eviction(view, pod) {
        return plan;
    }

    let replicas = WorkloadPods::observe(view, &workload::of_pod(view, pod), Vec::new(), now);
    let is_next = replicas.placed.iter().find(|other| needs_eviction(view, other)).is_some_and(|it| it.key == pod.key);
    if !pods::is_ready(pod) || is_next && replicas.n_available() >= replicas.wanted {
        plan.push(writes::evict(pod, &DrainRequest::default()));
    } else {
        plan.because("it is evicted when the other replicas are available");
        plan.requeue_at(time::after(now, RECHECK_SECONDS));
    }
    plan
}

fn needs_eviction(view: &View, pod: &Object) -> bool {
    let has_drain = pod_moves::node_of(view, pod).is_some_and(|node| drain::is_in_progress(&node.meta));
    let cannot_surge = || pod_moves::surge_limit(view, pod).is_err_and(|why| why != pod_moves::NoSurge::Owner);
    pod_moves::is_moving(view, pod) && !pod.meta.is_terminating() && !has_drain && cannot_surge()
}
