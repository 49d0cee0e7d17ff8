//! What several controllers need to know about a pod. They read its facts, so that nobody has to decode it.

use copepod_api::{Object, PodPhase, Timestamp, rollouts};

use crate::time;

/// Its containers have ended and will not be started again.
pub fn has_ended(pod: &Object) -> bool {
    pod.facts().has_ended()
}

/// Its containers have not started yet.
pub fn is_pending(pod: &Object) -> bool {
    pod.facts().phase == PodPhase::Pending
}

pub fn is_ready(pod: &Object) -> bool {
    pod.facts().is_ready
}

/// When a ready pod counts as available: it has to stay ready for a while first.
pub fn available_at(pod: &Object, min_ready_seconds: i32, now: Timestamp) -> Option<Timestamp> {
    if !is_ready(pod) {
        return None;
    }
    if min_ready_seconds <= 0 {
        return Some(Timestamp::UNIX_EPOCH);
    }
    pod.facts().ready_since.map(|since| time::end_of_wait(since, min_ready_seconds.into(), now))
}

/// When the containers of a ready pod reach their `rollouts::min_uptime`; `None` if they have. Until then the pod is not
/// reported as available, and no rollout deletes another pod for it unless its template is proven. Nothing else waits.
pub fn uptime_due(pod: &Object, min_uptime: u32, now: Timestamp) -> Option<Timestamp> {
    rollouts::uptime_due(pod.facts().running_since.filter(|_| is_ready(pod)), min_uptime, now)
}

/// The state of a pod, as the set that owns it counts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// Being deleted; not counted, so its replacement is created at once.
    Terminating,
    /// Never restarted: a replacement is a new pod.
    Ended,
    Available,
    /// Ready, but not for long enough.
    Ready,
    Starting,
}

type Rule = fn(&Object, i32, Timestamp) -> bool;

/// In this order; the first rule that holds decides.
const REPLICA_STATES: &[(ReplicaState, Rule)] = &[
    (ReplicaState::Ended, |pod, _, _| has_ended(pod)),
    (ReplicaState::Terminating, |pod, _, _| pod.meta.is_terminating()),
    (ReplicaState::Available, |pod, min_ready, now| available_at(pod, min_ready, now).is_some_and(|at| at <= now)),
    (ReplicaState::Ready, |pod, _, _| is_ready(pod)),
    (ReplicaState::Starting, |_, _, _| true),
];

pub fn replica_state(pod: &Object, min_ready_seconds: i32, now: Timestamp) -> ReplicaState {
    let rule = REPLICA_STATES.iter().find(|(_, holds)| holds(pod, min_ready_seconds, now));
    rule.map_or(ReplicaState::Starting, |(replica_state, _)| *replica_state)
}
