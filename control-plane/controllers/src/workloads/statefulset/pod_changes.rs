//! In which order pods are created, replaced and deleted.
//!
//! There are three steps, each taken only when the one before has nothing left to do: create missing pods, from the
//! lowest ordinal; delete surplus pods, from the highest; replace pods of other revisions, from the highest.
//! `OrderedReady` does one thing at a time, and waits until it is done and all lower ordinals are available. `Parallel`
//! waits for nothing in the first two steps. In both, a pod is created only when no pod of its name is left. That a pod
//! has failed or that its node is silent changes nothing about it: the object stands for what may still run.
//!
//! The rules are those of https://kubernetes.io/docs/concepts/workloads/controllers/statefulset/. A set whose newest
//! template is broken stays where it is, with `OrderedReady` even when the template is repaired: people have to delete
//! the broken pod, as the section "Forced rollback" tells them. With `Parallel`, old pods that do not work are replaced
//! first, and do not count against `maxUnavailable` (kubernetes/kubernetes#137409).
//!
//! If several pods name a PVC with one writer, only one of them can run. Then no step waits for a pod to be available.

use std::sync::Arc;

use copepod_api::{Key, Object, k8s_openapi::api::apps::v1::RollingUpdateStatefulSetStrategy, resource::PODS};
use copepod_store::writers::stop_first_claims;

use super::{StatefulSetContext, identity, ordinal_pods::OrdinalPods, volume_claims};
use crate::{
    int_or_percent::{self, Round},
    pods::ReplicaState,
    workloads::{pod_creation, rollout_hold::RolloutHold},
};

/// How many pods one plan deletes, so that it does not delay other writes for long.
const BURST: usize = 500;

/// What has to change about the pods now.
#[derive(Default)]
pub struct StatefulPodChanges<'a> {
    /// The ordinals to make pods for.
    pub create: Vec<i64>,
    pub delete: Vec<&'a Arc<Object>>,
    pub waits: Vec<String>,
    pub hold: RolloutHold,
}

impl StatefulPodChanges<'_> {
    fn wait(&mut self, why: impl Into<String>) {
        self.waits.push(why.into());
    }
}

/// `is_refused`: pods were refused before, so they are created one by one, as many as still fit.
pub fn draft<'a>(
    work: &StatefulSetContext<'_>,
    members: &OrdinalPods<'a>,
    newest: &str,
    is_refused: bool,
) -> StatefulPodChanges<'a> {
    let mut draft = StatefulPodChanges::default();
    // One of several pods may have run the new version already, and its data must not go back to the old one.
    if work.replicas() == 1 {
        draft.hold = RolloutHold::after_lasting_failure(work.view, work.set.object(), members.all());
    }

    // Each pod comes with its PVCs.
    let n_objects = 1 + work.spec.volume_claim_templates.as_ref().map_or(0, Vec::len);
    let burst = if is_refused { 1 } else { pod_creation::burst(n_objects * work.set.object().size()) };
    if fill(&mut draft, work, members, burst) && shrink(&mut draft, work, members) {
        roll(&mut draft, work, members, newest);
    }
    draft
}

/// Creates missing pods. True if the next step may be taken.
fn fill<'a>(
    draft: &mut StatefulPodChanges<'a>,
    work: &StatefulSetContext<'_>,
    members: &OrdinalPods<'a>,
    burst: usize,
) -> bool {
    let is_ordered = work.is_ordered() && !has_competing_writers(work, members);
    for ordinal in members.range.clone() {
        if draft.create.len() >= burst {
            return false;
        }
        let Some(pod) = members.pod(ordinal) else {
            match obstacle(work, ordinal) {
                Some(why) => draft.wait(why),
                None => draft.create.push(ordinal),
            }
            if is_ordered || draft.waits.len() >= BURST {
                return false;
            }
            continue;
        };
        let why = match members.replica_state(pod) {
            ReplicaState::Available => continue,
            // Never restarted, and never two at a time: the next pod is created when this one is gone.
            ReplicaState::Ended if !pod.meta.is_terminating() => {
                draft.delete.push(pod);
                "has terminated"
            }
            ReplicaState::Ended | ReplicaState::Terminating => "is still terminating",
            ReplicaState::Ready => "has not been ready for minReadySeconds yet",
            ReplicaState::Starting => "is not ready",
        };
        if is_ordered {
            draft.wait(format!("pod {} {why}", pod.key.name()));
            return false;
        }
    }
    true
}

/// Why no pod with this ordinal can be created yet.
fn obstacle(work: &StatefulSetContext<'_>, ordinal: i64) -> Option<String> {
    let name = identity::name(work.set.key().name(), ordinal);
    let key = Key::new(PODS, work.set.key().name.namespace.clone(), name.as_str());
    let is_taken = work.view.object(&key).is_some();
    is_taken
        .then(|| format!("pod {name} already exists and does not belong to this StatefulSet"))
        .or_else(|| volume_claims::obstacle(work, ordinal))
}

fn shrink<'a>(draft: &mut StatefulPodChanges<'a>, work: &StatefulSetContext<'_>, members: &OrdinalPods<'a>) -> bool {
    let is_ordered = work.is_ordered() && !has_competing_writers(work, members);
    for (_, pod) in members.surplus().rev() {
        let replica_state = members.replica_state(pod);
        let goes = match replica_state {
            _ if pod.meta.is_terminating() => false,
            ReplicaState::Available | ReplicaState::Ended => true,
            _ => !is_ordered || members.is_first_unavailable(pod),
        };
        if goes && draft.delete.len() < BURST {
            draft.delete.push(pod);
        } else if is_ordered {
            let what = if pod.meta.is_terminating() {
                "is still terminating"
            } else {
                "is not ready, and another pod is also unavailable"
            };
            draft.wait(format!("pod {} {what}", pod.key.name()));
        }
        if is_ordered {
            return false;
        }
    }
    true
}

fn roll<'a>(
    draft: &mut StatefulPodChanges<'a>,
    work: &StatefulSetContext<'_>,
    members: &OrdinalPods<'a>,
    newest: &str,
) {
    let strategy = work.spec.update_strategy.as_ref();
    if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
        return;
    }
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let first = members.range.start.saturating_add(partition(rolling));
    let is_old = |pod: &Object| identity::revision(pod) != Some(newest) && !pod.meta.is_terminating();
    let old: Vec<&Arc<Object>> = members
        .wanted()
        .rev()
        .take_while(|(ordinal, _)| *ordinal >= first)
        .map(|(_, pod)| pod)
        .filter(|pod| is_old(pod) && members.replica_state(pod) != ReplicaState::Ended)
        .collect();
    let is_unproven = |pod: &Object| !is_old(pod) && members.is_available(pod) && members.is_young(pod);
    let n_unproven = members.wanted().filter(|(_, pod)| is_unproven(pod)).count() as i64;
    let allowed = match has_competing_writers(work, members) {
        true => work.replicas().into(),
        false => max_unavailable(rolling, work.replicas()),
    };
    let mut left = allowed - members.n_unavailable() - n_unproven;
    let (broken, working): (Vec<_>, Vec<_>) =
        old.into_iter().partition(|pod| members.replica_state(pod) == ReplicaState::Starting);
    let room = BURST.saturating_sub(draft.delete.len());
    let mut doomed = broken;
    for pod in working {
        // A pod that is ready but not yet available counts as unavailable already.
        let is_available = members.is_available(pod);
        if left - i64::from(is_available) < 0 {
            break;
        }
        left -= i64::from(is_available);
        doomed.push(pod);
    }
    doomed.truncate(room);

    if !doomed.is_empty() {
        draft.hold = RolloutHold::of(work.view, work.set.object(), doomed.iter().copied());
    }
    if !draft.hold.is_holding() {
        draft.delete.extend(doomed);
    }
}

/// Whether the set has several pods, of which only one can run.
fn has_competing_writers(work: &StatefulSetContext<'_>, members: &OrdinalPods<'_>) -> bool {
    (work.replicas() > 1 || members.surplus().next().is_some())
        && !stop_first_claims(work.view, work.set.object()).is_empty()
}

/// The number of ordinals, from the first, that keep the revision they have.
pub fn partition(rolling: Option<&RollingUpdateStatefulSetStrategy>) -> i64 {
    rolling.and_then(|rolling| rolling.partition).unwrap_or(0).max(0).into()
}

/// A percentage is rounded down, but one pod may always be unavailable, or nothing would ever move.
fn max_unavailable(rolling: Option<&RollingUpdateStatefulSetStrategy>, replicas: i32) -> i64 {
    let stated = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
    stated.map_or(1, |value| int_or_percent::resolve(value, replicas, Round::Down)).max(1).into()
}
