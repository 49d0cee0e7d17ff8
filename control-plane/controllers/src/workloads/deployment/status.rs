//! The status of a Deployment: counts, and whether its rollout makes progress.

use copepod_api::{
    Patch, Plan, RequestAction, Timestamp, User,
    k8s_openapi::{
        api::apps::v1::{DeploymentCondition, DeploymentStatus},
        apimachinery::pkg::apis::meta::v1::Time,
    },
    rollouts::{
        self, HELD_CONDITION, ROLLED_BACK_CONDITION,
        verdict::{DEADLINE_EXCEEDED, RolloutFailure},
    },
};

use super::rollout::{DeploymentRollout, ReplicaSetDraft};
use crate::{requests as request, time, workloads::rollout_hold::RolloutHold};

const AVAILABLE: &str = "Available";
const PROGRESSING: &str = "Progressing";
const REPLICA_FAILURE: &str = "ReplicaFailure";

/// The rollout is complete; later changes of size do not undo that.
const DONE: &str = "NewReplicaSetAvailable";
const PAUSED: &str = "DeploymentPaused";

/// The API's value for "no deadline".
const NO_DEADLINE: i32 = i32::MAX;

pub fn write(plan: &mut Plan, user: &User, rollout: &DeploymentRollout<'_>, hold: &RolloutHold, now: Timestamp) {
    let known = rollout.deployment.status.clone().unwrap_or_default();
    let mut status = count(rollout, &known);
    let mut conditions = Conditions { list: known.conditions.clone().unwrap_or_default(), now };

    let enough = rollout.sum(ReplicaSetDraft::reliable) >= rollout.sizes.min_available();
    if enough {
        conditions.set(AVAILABLE, "True", "MinimumReplicasAvailable", "Deployment has minimum availability.");
    } else {
        let message = "Deployment does not have minimum availability.";
        conditions.set(AVAILABLE, "False", "MinimumReplicasUnavailable", message);
    }
    let deadline = rollout.spec.progress_deadline_seconds.filter(|seconds| *seconds != NO_DEADLINE);
    let is_rolled_back = report_rollback(&mut conditions, rollout);
    match deadline {
        _ if is_rolled_back => {}
        None => conditions.remove(PROGRESSING),
        Some(seconds) if !rollout.deployment.meta().is_terminating() => {
            update_progressing(&mut conditions, rollout, &known, &status, seconds);
            plan.requeue_at(deadline_of(&conditions, rollout, seconds));
        }
        Some(_) => {}
    }
    copy_failure(&mut conditions, rollout);
    report_hold(&mut conditions, hold);

    if status.updated_replicas.unwrap_or(0) < rollout.sizes.replicas || !enough {
        plan.because(format!(
            "{} of {} pods are updated, {} available",
            status.updated_replicas.unwrap_or(0),
            rollout.sizes.replicas,
            status.available_replicas.unwrap_or(0)
        ));
    }
    status.conditions = (!conditions.list.is_empty()).then_some(conditions.list);
    let own = plan.requests.iter().position(|request| request.target.key() == *rollout.deployment.key());

    if rollout.deployment.status.as_ref() == Some(&status) {
        return;
    }
    let status = request::update_status(user, rollout.deployment, &status);
    let Some(own) = own else { return plan.push(status) };
    // The status goes before the annotation, which would change the revision that the status update expects.
    if let RequestAction::Patch { patch: Patch::Merge(patch) } = &mut plan.requests[own].action
        && let Some(metadata) = patch.get_mut("metadata").and_then(|it| it.as_object_mut())
    {
        metadata.remove("resourceVersion");
    }
    plan.requests.insert(own, status);
}

fn count(rollout: &DeploymentRollout<'_>, known: &DeploymentStatus) -> DeploymentStatus {
    let available = rollout.sum(ReplicaSetDraft::available);
    let some = |number: i32| (number > 0).then_some(number);
    DeploymentStatus {
        observed_generation: Some(rollout.deployment.meta().generation),
        replicas: some(rollout.sum(ReplicaSetDraft::actual)),
        updated_replicas: some(rollout.new_set().map_or(0, ReplicaSetDraft::actual)),
        ready_replicas: some(rollout.sum(ReplicaSetDraft::ready)),
        available_replicas: some(available),
        // Counted by the drafted sizes, so that pods that are not created yet count as unavailable already.
        unavailable_replicas: some(rollout.sum(|set| set.replicas) - available),
        terminating_replicas: Some(rollout.sum(ReplicaSetDraft::terminating)),
        collision_count: rollout.collisions,
        conditions: known.conditions.clone(),
    }
}

/// Reports a failed release with the one reason that kubectl, Helm and Flux take for a failure. Returns whether it has.
fn report_rollback(conditions: &mut Conditions, rollout: &DeploymentRollout<'_>) -> bool {
    let known = rollout.deployment.status.as_ref().and_then(RolloutFailure::of);
    let Some(message) = rollout.rollback_message() else {
        if known.is_some_and(RolloutFailure::is_rollback) {
            conditions.replace(PROGRESSING, "True", "ReplicaSetUpdated", "Deployment is progressing.");
        }
        conditions.remove(ROLLED_BACK_CONDITION);
        return false;
    };
    if known != Some(RolloutFailure::RolledBack(&message)) {
        conditions.replace(PROGRESSING, "False", DEADLINE_EXCEEDED, &message);
    }
    conditions.set(ROLLED_BACK_CONDITION, "True", "ReleaseFailed", "An earlier revision runs in place of the newest.");
    true
}

/// Updates the condition Progressing.
fn update_progressing(
    conditions: &mut Conditions,
    rollout: &DeploymentRollout<'_>,
    known: &DeploymentStatus,
    status: &DeploymentStatus,
    deadline_seconds: i32,
) {
    let reason = conditions.get(PROGRESSING).and_then(|condition| condition.reason.clone()).unwrap_or_default();
    if rollout.is_paused() {
        if reason != DEADLINE_EXCEEDED {
            conditions.set(PROGRESSING, "Unknown", PAUSED, "Deployment is paused");
        }
        return;
    }
    if reason == PAUSED {
        conditions.set(PROGRESSING, "Unknown", "DeploymentResumed", "Deployment is resumed");
    }
    let name = rollout.new_set().map(|set| set.name.as_str());
    let subject = rollout.subject();
    if rollout.created_new_set() {
        let message = format!("Created new replica set \"{}\"", name.unwrap_or_default());
        conditions.replace(PROGRESSING, "True", "NewReplicaSetCreated", &message);
        return;
    }
    if let (true, Some(name)) = (conditions.get(PROGRESSING).is_none(), name) {
        let message = format!("Found new replica set \"{name}\"");
        conditions.set(PROGRESSING, "True", "FoundNewReplicaSet", &message);
    }
    let done_before = reason == DONE && status.replicas == status.updated_replicas;
    if done_before {
        return;
    }

    // A template must not inherit the timeout of the previous one, or the release that corrects it would fail at once.
    let is_timeout_outdated = matches!(RolloutFailure::of(known), Some(RolloutFailure::TimedOut(message)) if message != rollout.timeout_message());
    if is_complete(rollout, status) {
        conditions.set(PROGRESSING, "True", DONE, &format!("{subject} has successfully progressed."));
    } else if is_timeout_outdated || has_progressed(known, status, rollouts::min_uptime(&rollout.spec.template) == 0) {
        conditions.replace(PROGRESSING, "True", "ReplicaSetUpdated", &format!("{subject} is progressing."));
    } else if reason != DONE && is_past_deadline(conditions, deadline_seconds) {
        conditions.set(PROGRESSING, "False", DEADLINE_EXCEEDED, &rollout.timeout_message());
    }
}

fn is_complete(rollout: &DeploymentRollout<'_>, status: &DeploymentStatus) -> bool {
    let wanted = (rollout.sizes.replicas > 0).then_some(rollout.sizes.replicas);
    status.updated_replicas == wanted && status.replicas == wanted && status.available_replicas == wanted
}

/// Whether any count has improved since the last status. A pod without probes becomes ready in each round of a crash loop.
fn has_progressed(known: &DeploymentStatus, status: &DeploymentStatus, does_ready_count: bool) -> bool {
    let old =
        |status: &DeploymentStatus| status.replicas.unwrap_or(0).saturating_sub(status.updated_replicas.unwrap_or(0));
    status.updated_replicas > known.updated_replicas
        || old(status) < old(known)
        || does_ready_count && status.ready_replicas > known.ready_replicas
        || status.available_replicas > known.available_replicas
}

fn is_past_deadline(conditions: &Conditions, deadline_seconds: i32) -> bool {
    conditions.get(PROGRESSING).is_some_and(|condition| {
        let since = time::timestamp(&condition.last_update_time).unwrap_or(conditions.now);
        condition.reason.as_deref() == Some(DEADLINE_EXCEEDED)
            || time::after(since, deadline_seconds.into()) <= conditions.now
    })
}

/// When to check whether the deadline has passed.
fn deadline_of(conditions: &Conditions, rollout: &DeploymentRollout<'_>, deadline_seconds: i32) -> Option<Timestamp> {
    let condition = conditions.get(PROGRESSING)?;
    let reason = condition.reason.as_deref().unwrap_or_default();
    if [DONE, DEADLINE_EXCEEDED, PAUSED].contains(&reason) || rollout.is_paused() {
        return None;
    }
    time::timestamp(&condition.last_update_time).map(|since| time::after(since, deadline_seconds.into()))
}

/// Shows on the Deployment what keeps its new set from creating pods. An old set that is refused stays until the new pods
/// are available, and would make the release that corrects it look failed.
fn copy_failure(conditions: &mut Conditions, rollout: &DeploymentRollout<'_>) {
    let old = rollout.sets().iter().rev().filter(|_| rollout.new_set().is_none());
    let sets = rollout.new_set().into_iter().chain(old);
    let failure = sets
        .filter_map(|set| set.live.as_ref()?.status.as_ref()?.conditions.as_ref())
        .find_map(|conditions| conditions.iter().find(|condition| condition.type_ == REPLICA_FAILURE));
    let known = conditions.get(REPLICA_FAILURE).map(|known| known.message.clone().unwrap_or_default());
    match failure {
        Some(failure) if known == Some(failure.message.clone().unwrap_or_default()) => {}
        Some(failure) => conditions.replace(
            REPLICA_FAILURE,
            &failure.status,
            failure.reason.as_deref().unwrap_or_default(),
            failure.message.as_deref().unwrap_or_default(),
        ),
        None => conditions.remove(REPLICA_FAILURE),
    }
}

fn report_hold(conditions: &mut Conditions, hold: &RolloutHold) {
    let known = conditions.get(HELD_CONDITION).and_then(|known| known.reason.as_deref().zip(known.message.as_deref()));
    match hold.condition() {
        wanted if wanted == known => {}
        Some((reason, message)) => conditions.replace(HELD_CONDITION, "True", reason, message),
        None => conditions.remove(HELD_CONDITION),
    }
}

struct Conditions {
    list: Vec<DeploymentCondition>,
    now: Timestamp,
}

impl Conditions {
    fn get(&self, type_: &str) -> Option<&DeploymentCondition> {
        self.list.iter().find(|condition| condition.type_ == type_)
    }

    fn remove(&mut self, type_: &str) {
        self.list.retain(|condition| condition.type_ != type_);
    }

    /// Sets a condition, unless it has this status and reason already.
    fn set(&mut self, type_: &str, status: &str, reason: &str, message: &str) {
        let same = |condition: &&DeploymentCondition| {
            condition.status == status && condition.reason.as_deref() == Some(reason)
        };
        if self.get(type_).filter(same).is_none() {
            self.replace(type_, status, reason, message);
        }
    }

    /// Replaces a condition, and restarts the time from which the deadline counts.
    fn replace(&mut self, type_: &str, status: &str, reason: &str, message: &str) {
        let known = self.get(type_).filter(|condition| condition.status == status);
        let since = known.and_then(|condition| condition.last_transition_time.clone()).unwrap_or(Time(self.now));
        let condition = DeploymentCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: Some(since),
            last_update_time: Some(Time(self.now)),
        };
        match self.list.iter_mut().find(|condition| condition.type_ == type_) {
            Some(place) => *place = condition,
            None => self.list.push(condition),
        }
    }
}
