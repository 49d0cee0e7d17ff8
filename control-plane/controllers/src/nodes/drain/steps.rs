//! Chooses the one step that the drains take next, and takes it.

use std::{cmp::Reverse, sync::Arc};

use copepod_api::{
    Object, Plan, Status, Timestamp,
    drain::{JobWaitPhase, MoveMethod, MoveRefusal, MoveState},
};
use copepod_store::View;

use super::{
    active::ActiveDrains,
    assessment::{ActiveMove, Need, PLACEMENT_SECONDS, QUEUED},
    jobs, outcome,
    workload::{self, Replacer},
    writes,
};
use crate::{requests, time, work_queue, workloads::pod_moves};

/// A refused eviction is tried again every second this many times, and its workload keeps its turn meanwhile. The status
/// of a disruption budget needs a moment to count a new pod.
const QUICK_RETRIES: u32 = 3;

/// Later tries pause for one more second each time, up to this limit. Other workloads may move meanwhile.
const RETRY_SECONDS_MAX: u32 = 30;

/// How often a move that waits for Jobs or for the volumes of another node records that it has not stalled.
const HOLD_SECONDS: i64 = 60;

/// A step of the move at position `index` in `ActiveDrains::moves`.
pub struct DrainStep<'v> {
    index: usize,
    action: Action<'v>,
}

enum Action<'v> {
    /// Marks a pod, so that its set starts a replacement.
    Surge(&'v Arc<Object>),
    Evict(&'v Arc<Object>),
    /// Continues with a more harmful method, for this reason.
    FallBack(MoveMethod, String),
}

/// Updates the state of every move, and returns the next step if one can be taken now.
pub fn choose<'v>(drains: &mut ActiveDrains<'v>, plan: &mut Plan) -> Option<DrainStep<'v>> {
    if let Some(job) = jobs::update_waits(drains, plan) {
        for active in &mut drains.moves {
            let message = if active.entry.workload == job {
                "is running, and the drain is waiting for it to finish".to_owned()
            } else {
                format!("is waiting for {job} to finish")
            };
            hold(active, message, drains.now, plan);
        }
        drains.expire(plan);
        return None;
    }

    if let Some(node) = drains.moving_volumes() {
        for active in &mut drains.moves {
            if active.nodes.contains(&node) {
                active.entry.state = MoveState::Queued;
                active.entry.message = QUEUED.to_owned();
            } else {
                hold(active, format!("is waiting until the volumes of {node} have moved"), drains.now, plan);
            }
        }
        drains.expire(plan);
        return None;
    }

    let mut needs = Vec::new();
    for active in &mut drains.moves {
        let (need, next_change) = active.assess(drains.view, drains.now);
        plan.requeue_at(next_change);
        plan.requeue_at(retry_at(active, drains.now));
        report(drains.view, active, &need);
        needs.push(need);
    }

    let step = find_step(drains, &needs, plan);
    if drains.expire(plan) { None } else { step }
}

pub fn take<'v>(drains: &mut ActiveDrains<'v>, step: DrainStep<'v>, plan: &mut Plan) {
    match step.action {
        Action::Surge(pod) => {
            plan.push(writes::set_mark(pod, true));
            record_event(drains, step.index, format!("Starting a replacement for pod {}", pod.key.name()), pod, plan);
        }
        Action::Evict(pod) => {
            if !pod_moves::is_marked(pod) && pod.meta.controller().is_some() {
                plan.push(writes::set_mark(pod, true));
            }
            plan.requests.extend(drains.request_for(pod).map(|request| writes::evict(pod, request)));
            record_event(drains, step.index, format!("Evicting pod {}", pod.key.name()), pod, plan);

            let active = &mut drains.moves[step.index];
            active.entry.is_evicted = true;
            if active.entry.method != MoveMethod::StartFirst {
                drains.nodes.iter_mut().for_each(|drain| drain.status.jobs.phase = JobWaitPhase::Over);
            }
        }
        Action::FallBack(method, reason) => {
            let active = &mut drains.moves[step.index];
            plan.requests.extend(active.marked().map(|pod| writes::set_mark(pod, false)));
            active.fall_back(method, reason, drains.now);
        }
    }

    drains.stepped = drains.moves[step.index].nodes.clone();
    let entry = &mut drains.moves[step.index].entry;
    entry.progressed = drains.now;
    entry.refusal = None;
}

/// Records that a step was refused, instead of taking it.
pub fn record_refusal(drains: &mut ActiveDrains<'_>, step: &DrainStep<'_>, why: &Status) {
    let entry = &mut drains.moves[step.index].entry;
    let message = match work_queue::budget_refusal(why) {
        // The budget would blame pods that only this drain keeps from running.
        Some(_) if entry.stranded > 0 => format!(
            "its PodDisruptionBudget is used up by the replicas that stop first and cannot start elsewhere ({})",
            entry.reason
        ),
        Some(refusal) => refusal.to_owned(),
        None => why.message().to_owned(),
    };

    let count = entry.refusal.as_ref().map_or(0, |refusal| refusal.count).saturating_add(1);
    entry.refusal = Some(MoveRefusal { message, at: drains.now, count });
}

/// Keeps a move waiting for something else. That is not a stall, however long it takes.
fn hold(active: &mut ActiveMove<'_>, message: String, now: Timestamp, plan: &mut Plan) {
    active.entry.state = MoveState::Waiting;
    active.entry.message = message;

    if time::end_of_wait(active.entry.progressed, HOLD_SECONDS, now) <= now {
        active.entry.progressed = now;
    }
    plan.requeue_at(time::end_of_wait(active.entry.progressed, HOLD_SECONDS, now));
}

fn find_step<'v>(drains: &mut ActiveDrains<'v>, needs: &[Need<'v>], plan: &mut Plan) -> Option<DrainStep<'v>> {
    // Evicting a pod that was replaced takes no room, so it needs no turn.
    for (index, need) in needs.iter().enumerate() {
        if let Need::Release(pod) = need
            && retry_at(&drains.moves[index], drains.now).is_none()
        {
            return Some(DrainStep { index, action: Action::Evict(pod) });
        }
    }

    if needs.iter().any(|need| matches!(need, Need::Placement(_))) {
        return None;
    }
    for (index, need) in needs.iter().enumerate() {
        if let Need::Room(why) = need {
            return give_up_surge(drains, index, why, plan);
        }
    }

    let index = next_in_line(drains, needs)?;
    let Need::Turn(pod) = needs[index] else { return None };
    let active = &mut drains.moves[index];
    let action = match active.entry.method {
        MoveMethod::StartFirst => Action::Surge(pod),
        MoveMethod::Stop => Action::Evict(pod),
        MoveMethod::StopFirst => match workload::fits_elsewhere(drains.view, pod) {
            Ok(()) => Action::Evict(pod),
            Err(why) => fall_back_if_allowed(active, MoveMethod::Stop, why)?,
        },
    };
    Some(DrainStep { index, action })
}

/// The move whose turn it is. The order depends only on which steps were taken, not on how long pods need to start.
fn next_in_line(drains: &ActiveDrains<'_>, needs: &[Need<'_>]) -> Option<usize> {
    let unfinished = drains.moves.iter().enumerate().filter(|(_, active)| !active.entry.is_finished());
    let stage = unfinished.clone().map(|(_, active)| active.entry.method).min()?;

    let mut line: Vec<(usize, &ActiveMove<'_>)> = unfinished.filter(|(_, it)| it.entry.method == stage).collect();
    line.retain(|(index, active)| active.n_unmoved() > 0 || matches!(needs[*index], Need::Turn(_)));
    line.sort_by_key(|(_, active)| (active.pods.replacer != Replacer::Set, Reverse(active.n_unmoved())));

    for (index, active) in line {
        let is_pausing = retry_at(active, drains.now).is_some();
        if matches!(needs[index], Need::Turn(_)) && !is_pausing {
            return Some(index);
        }

        // Pods that can run nowhere else do not compete for room, so their order does not matter.
        let is_refused = active.entry.refusal.as_ref().is_some_and(|refusal| refusal.count > QUICK_RETRIES);
        if stage != MoveMethod::Stop && !is_refused {
            return None;
        }
    }
    None
}

/// Gives up a surge whose replacement was rejected, once it is certain that no room is about to become free.
fn give_up_surge<'v>(drains: &mut ActiveDrains<'v>, index: usize, why: &str, plan: &mut Plan) -> Option<DrainStep<'v>> {
    let surging = drains.moves.iter().filter(|active| active.entry.method == MoveMethod::StartFirst);
    if surging.clone().any(|active| !active.entry.is_finished() && active.has_surplus()) {
        return None;
    }

    // The rejection may be older than the exit of the last pod.
    match drains.moves[index].pods.pending.first() {
        Some(pod) if workload::fits_elsewhere(drains.view, pod).is_ok() => return None,
        Some(_) => {}
        None => {
            let statuses = drains.nodes.iter().flat_map(|drain| &drain.status.workloads);
            let progressed = surging.map(|active| &active.entry).chain(statuses).map(|it| it.progressed).max()?;
            let deadline = time::end_of_wait(progressed, PLACEMENT_SECONDS, drains.now);
            if deadline > drains.now {
                plan.requeue_at(deadline);
                return None;
            }
        }
    }

    let action = fall_back_if_allowed(&mut drains.moves[index], MoveMethod::StopFirst, why.to_owned())?;
    Some(DrainStep { index, action })
}

/// Falls back to a method that the user was told about. Otherwise the move waits, because the room may return.
fn fall_back_if_allowed<'v>(active: &mut ActiveMove<'v>, method: MoveMethod, why: String) -> Option<Action<'v>> {
    if method > active.allowed {
        active.entry.state = MoveState::Waiting;
        active.entry.message = format!("no longer fits on another node as planned, and keeps running: {why}");
        return None;
    }

    let reason =
        if method == MoveMethod::StopFirst { format!("there is no room for an additional pod ({why})") } else { why };
    Some(Action::FallBack(method, reason))
}

/// When a refused write is tried again; `None` if it can be tried now.
fn retry_at(active: &ActiveMove<'_>, now: Timestamp) -> Option<Timestamp> {
    let refusal = active.entry.refusal.as_ref()?;
    let seconds = if refusal.count <= QUICK_RETRIES { 1 } else { refusal.count.min(RETRY_SECONDS_MAX) };
    Some(time::end_of_wait(refusal.at, seconds.into(), now)).filter(|at| *at > now)
}

/// Writes what a move needs into its entry.
fn report(view: &View, active: &mut ActiveMove<'_>, need: &Need<'_>) {
    let (state, message) = match (need, &active.entry.refusal) {
        (Need::Nothing, _) => outcome::describe(view, active),
        (Need::Turn(pod) | Need::Release(pod), Some(refusal)) => {
            let state = if active.pods.has_operator() { MoveState::Waiting } else { MoveState::Blocked };
            (state, format!("cannot evict pod {}: {}", pod.key.name(), refusal.message))
        }
        (Need::Turn(_), None) => (MoveState::Queued, QUEUED.to_owned()),
        (Need::Release(pod), None) => {
            (MoveState::Waiting, format!("is waiting for pod {} to terminate", pod.key.name()))
        }
        (Need::Room(why), _) => (MoveState::Waiting, format!("is waiting for a replacement to be scheduled: {why}")),
        (Need::Placement(wait) | Need::Time(wait), _) => (MoveState::Waiting, wait.clone()),
    };
    active.entry.state = state;
    active.entry.message = message;
}

/// Tells the workload's owners, who may not be allowed to read Nodes, why their pod is replaced.
fn record_event(drains: &ActiveDrains<'_>, index: usize, action: String, pod: &Object, plan: &mut Plan) {
    let message = format!("{action}, because node {} is being drained", pod.node.as_deref().unwrap_or_default());
    let event = requests::ControllerEvent { kind: "Normal", reason: "NodeDrain", message };
    let subject = drains.moves[index].pods.object.unwrap_or(pod);
    requests::record_event(plan, drains.view, &writes::user(), subject, event, time::whole_seconds(drains.now));
}
