//! Fills claims from a backup, on their own nodes or in place of a node that is given up.
//!
//! In `Fill`, the node *stages* the files of a local volume: it keeps them beside the volume, which pods may still use.
//! Only when all claims have their data do the pods stop, and `Switch` then takes a rename for each. A restore that
//! ends earlier changes no claim, and a new leader repeats only unfinished transfers.
//!
//! Some files cannot be staged: those of a volume that is not a plain local directory, and those that need the room of
//! the old files. The node then replaces the files when it receives the end of the stream, which is sent only in
//! `Switch`. If the old files are discarded, which the first record causes, the whole stream is.

mod orders;
mod plan;

use std::{collections::BTreeSet, time::Duration};

use copepod_api::{
    DeleteOptions, Object, Request,
    json::list_at,
    k8s_openapi::api::core::v1::PersistentVolumeClaim,
    volume_copies::{CopyOrder, CopyRole, VolumeRecord},
    volume_moves::DiskSpace,
    volume_operations::{OperationMember, OperationPhase, OperationSource, OperationSpec, StoredOperation},
    volume_state::{ClaimEdit, ClaimMarks, RestoreHold, VolumeEdit, VolumeMarks},
};
use copepod_controllers::storage::claim_users;
use copepod_forecast::VolumeGroup;

use self::orders::{attempt_label, copies_on_target, failure_of, held_order, is_on_node, require, restarts_pods};
use super::{
    arrival::{self, PodArrival},
    pods, promotion,
    step::OperationStep,
};
use crate::{
    cluster::{is_reporting, records},
    errors::{Halt, OperationError, TaskResult, refuse},
    orders::{OrderFailure, RestoreOrder, RestoreReceipt, VolumeOrder},
    requests::mover,
    turn::Turn,
};

/// How often a transfer is begun if its connection keeps breaking.
const ATTEMPTS_MAX: u32 = 3;

/// The pause before another attempt. A node refuses it while it is still completing or cleaning up the previous one.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(5);

/// How long a pod may take to exit after it has left the API, as after a forced deletion, and how often to check.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const EXIT_INTERVAL: Duration = Duration::from_millis(200);

pub fn advance(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    let label = attempt_label(step);
    if step.status.attempt > 1 && !step.turn.has_lasted(&label, ATTEMPT_PAUSE) {
        return Err(Halt::Waiting);
    }

    let decision = match step.status.phase {
        OperationPhase::Pending => return plan::begin(step),
        OperationPhase::Fill if step.status.attempt == 0 => return plan::prepare(step),
        OperationPhase::Fill => fill(step),
        OperationPhase::Hold => hold(step),
        OperationPhase::Arrive => return arrive(step),
        _ => switch(step),
    };

    let Err(Halt::Failed(OperationError::Order(failure))) = &decision else { return decision };

    // A client cannot send its data again. In `Switch`, an earlier order may turn out to have succeeded.
    let is_switching = step.status.phase == OperationPhase::Switch;
    let can_repeat = match step.spec.source {
        OperationSource::Client if !step.status.members.iter().all(|member| member.is_filled) => {
            failure.is_transient() && is_switching
        }
        _ => failure.is_transient() || is_switching,
    };
    if !can_repeat || step.status.attempt >= ATTEMPTS_MAX {
        return decision;
    }

    step.report(format!("{failure}; trying again"));
    step.status.attempt += 1;
    Ok(())
}

/// Reverts the holds of the claims and deletes those that it has created, unless their files may have changed.
pub fn abort(step: &mut OperationStep<'_, '_>, why: String) -> String {
    const HELD: &str = "its pods wait until a restore succeeds";
    match step.status.phase {
        OperationPhase::Pending | OperationPhase::Arrive => return why,
        OperationPhase::Fill | OperationPhase::Hold => (),
        _ if step.spec.consent.discard_old_files => return format!("{why}; its old files may be gone, and {HELD}"),
        _ => return format!("{why}; {HELD}"),
    }

    let mut kept = Vec::new();
    for member in &step.operation.status.members {
        if !delete_if_new(step, member) {
            kept.push(member);
        }
    }
    for member in kept.iter().filter(|member| !member.was_held) {
        if let Ok((claim, _)) = step.owned(member) {
            step.edit_claim(&claim, ClaimEdit::new().restore(member.was_held_if_lost.then_some(RestoreHold::IfLost)));
        }
    }

    if kept.is_empty() {
        format!("{why}; no PVC was created")
    } else if kept.iter().any(|member| member.was_held) {
        format!("{why}; {HELD}")
    } else if kept.iter().any(|member| member.was_held_if_lost) {
        format!("{why}; if the volume has no data, {HELD}")
    } else {
        format!("{why}; its files are unchanged")
    }
}

/// Has the nodes delete what an operation that has ended early has staged.
pub fn drop_staged(turn: &mut Turn<'_>, operation: &StoredOperation) {
    if operation.status.phase == OperationPhase::Done {
        return;
    }

    for member in operation.status.members.iter().filter(|member| !member.volume.is_empty()) {
        if let Some(node) = member.staged_on.as_deref().filter(|node| is_reporting(turn.view, node)) {
            let order =
                CopyOrder::DropStaged { handle: member.volume.clone(), operation: operation.metadata.name.clone() };
            turn.ask_patiently::<()>("drop", VolumeOrder::copy(node, order));
        }
    }
}

/// Lists the running pods that a planned restore has to restart.
pub fn restarted_pods(step: &OperationStep<'_, '_>) -> Vec<String> {
    if step.spec.restored.is_empty() || step.spec.consent.gives_up_node.is_some() {
        return Vec::new();
    }
    running_pods(step, &claims_on_nodes(step))
}

pub fn outcome(spec: &OperationSpec, node: &str) -> String {
    let discarded = if spec.consent.discard_old_files { ", without keeping its old files" } else { "" };
    format!("restored on node {node}{discarded}")
}

/// Lists the pods of these claims that have started a container. Any other pod still waits for its volumes.
fn running_pods(step: &OperationStep<'_, '_>, claims: &[String]) -> Vec<String> {
    let has_started = |pod: &Object| {
        let lists = ["status.initContainerStatuses", "status.containerStatuses"];
        let mut containers = lists.into_iter().flat_map(|path| list_at(pod.value(), path));
        pod.facts().restarts > 0 || containers.any(|it| it["state"].is_object() && it["state"]["waiting"].is_null())
    };
    let pods = pods::bound(step, claims).into_iter().filter(|pod| has_started(pod));
    pods.map(|pod| pod.key.name().to_owned()).collect()
}

/// Lists the members' claims whose volumes can be written without their pods.
fn claims_on_nodes(step: &OperationStep<'_, '_>) -> Vec<String> {
    let mut claims = step.member_claims();
    claims.retain(|claim| step.view.bound_volume(step.namespace, claim).is_some_and(|volume| is_on_node(&volume)));
    claims
}

/// Deletes a claim that the restore has created, unless it is still needed. Returns whether it did.
fn delete_if_new(step: &mut OperationStep<'_, '_>, member: &OperationMember) -> bool {
    let name = member.claim.as_str();
    // Whoever has removed the hold wants the claim without the data.
    let held = step.claim(name).filter(|claim| member.is_new && ClaimMarks::of(claim).restore.is_some());
    let Some(claim) = held else { return false };

    // A pod must keep waiting, because its StatefulSet would replace the claim with an empty one. A claim of another
    // class may have failed because it needs a pod, and stays for the next attempt.
    let has_pod = claim_users::pods_of(step.view, step.namespace, name).next().is_some();
    if has_pod || !(step.spec.cancel || plan::has_local_class(step, name)) {
        return false;
    }

    let options = DeleteOptions { revision: Some(claim.object().revision), ..DeleteOptions::default() };
    step.requests.push(Request::delete::<PersistentVolumeClaim>(&mover(), step.namespace, name, options));
    true
}

fn fill(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    if transfer(step)? {
        // A volume of NFS or CSI is written through a pod, which therefore stops only in `Switch`.
        let can_hold = restarts_pods(step.spec) && claims_on_nodes(step).len() == step.status.members.len();
        step.enter(if can_hold { OperationPhase::Hold } else { OperationPhase::Switch });
    }
    Ok(())
}

/// Keeps the transfers going, and returns whether all have gone as far as they can before the switch.
fn transfer(step: &mut OperationStep<'_, '_>) -> TaskResult<bool> {
    let label = attempt_label(step);
    let mut are_all_filled = true;
    for (index, member) in step.operation.status.members.iter().enumerate() {
        let restore = held_order(step, member)?;
        if member.is_filled {
            continue;
        }

        // The client gets to such a claim only after it has sent an earlier one, which is in `Switch`.
        let waits_for_switch = restore.is_queued && restore.discards;
        let order = VolumeOrder::Restore(restore);
        match step.turn.ask_patiently::<RestoreReceipt>(&label, order.clone()) {
            Some(Err(failure)) => return Err(failure_of(step, member, failure)),
            Some(Ok(receipt)) => {
                step.status.members[index].is_filled = true;
                add_notes(step, member, &receipt);
            }
            None => {
                are_all_filled &= waits_for_switch || step.turn.given(&label, &order).is_some_and(|it| it.is_filled)
            }
        }
    }
    Ok(are_all_filled)
}

fn hold(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    let are_all_filled = transfer(step)?;
    stop_pods(step)?;
    if are_all_filled {
        step.enter(OperationPhase::Switch);
    }
    Ok(())
}

/// Holds the claims and deletes their pods in one transaction. Returns `Ok` once their nodes confirm that none runs.
fn stop_pods(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    let claims = claims_on_nodes(step);
    let members = Vec::from_iter(step.operation.status.members.iter().filter(|member| claims.contains(&member.claim)));
    if step.status.stopping.is_none() {
        let bound = pods::bound(step, &claims);
        for member in &members {
            let (claim, volume) = step.owned(member)?;
            step.edit_claim(&claim, ClaimEdit::new().restore(Some(RestoreHold::UntilDone)));
            // A cordon must not keep the pods down.
            if let Some(record) = VolumeRecord::of(&volume).filter(|_| !bound.is_empty()) {
                step.edit_volume(&volume, VolumeEdit::new().returns_to(Some(record.node)));
            }
        }
        for pod in &bound {
            let is_expected = pods::plan_replacement(step, pod) && pod.facts().is_ready;
            step.status.n_expected_pods += usize::from(is_expected);
        }
    }
    if let Err(halt) = pods::stop(step, &claims) {
        return pods::check_timeout(step).and(Err(halt));
    }

    // Every node is asked before any is waited for.
    Vec::from_iter(members.into_iter().map(|member| confirm_unused(step, member))).into_iter().collect()
}

/// Waits until the node of a member would accept a restore without `in_use`.
fn confirm_unused(step: &mut OperationStep<'_, '_>, member: &OperationMember) -> TaskResult<()> {
    let size = DiskSpace::default();
    // In `Switch`, the volume may have the restored files already.
    let overwrite = step.spec.consent.overwrite || step.status.phase == OperationPhase::Switch;
    let check =
        RestoreOrder { check: true, in_use: false, discards: false, size, overwrite, ..held_order(step, member)? };
    let order = VolumeOrder::Restore(check);
    let label = format!("unused {}", step.status.attempt);

    let is_overdue = step.turn.has_lasted("exit", EXIT_TIMEOUT);
    match require::<()>(step, member, &label, order.clone()) {
        Err(Halt::Failed(OperationError::Order(OrderFailure::Refused(_)))) if !is_overdue => {
            step.turn.repeat_after(&label, &order, EXIT_INTERVAL);
            Err(Halt::Waiting)
        }
        answer => answer,
    }
}

fn switch(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    let members = &step.operation.status.members;
    let changes_node = step.spec.consent.gives_up_node.is_some();
    let Some(first) = members.first() else { return refuse("no PVC is named") };
    let (_, first) = step.owned(first)?;
    if changes_node && VolumeMarks::of(&first).generation >= step.status.generation {
        step.finish_promotions()?;
        let message =
            if step.spec.is_promotion() { promotion::outcome(step) } else { outcome(step.spec, &step.status.to) };
        step.end(OperationPhase::Done, message);
        return Ok(());
    }

    let receipts = install_all(step)?;
    for (member, receipt) in &receipts {
        add_notes(step, member, receipt);
    }
    if changes_node {
        promotion::point_volumes(step);
        return Ok(());
    }

    for member in members {
        let (claim, volume) = step.owned(member)?;
        step.edit_claim(&claim, ClaimEdit::new().restore(None));
        if claim.meta().is_terminating() && step.spec.source != OperationSource::Client {
            let OperationMember { claim, volume, .. } = member;
            step.status.notes.push(format!("PVC {claim} is being deleted; `copepod volume adopt {volume}` keeps it"));
        }
        if let Some(record) = VolumeRecord::of(&volume) {
            step.edit_volume(&volume, VolumeEdit::new().operation(None).switch_to(record.node, step.status.generation));
        }
    }

    let nodes = BTreeSet::from_iter(receipts.iter().map(|(_, receipt)| receipt.node.as_str()));
    step.status.to = Vec::from_iter(nodes).join(", ");
    if step.status.n_expected_pods == 0 {
        step.end(OperationPhase::Done, outcome(step.spec, &step.status.to));
    } else {
        step.release();
        step.enter(OperationPhase::Arrive);
    }
    Ok(())
}

/// Replaces the files of all members. Those that are written through a pod come first, because that pod may have to stop.
fn install_all<'s>(step: &mut OperationStep<'s, '_>) -> TaskResult<Vec<(&'s OperationMember, RestoreReceipt)>> {
    let claims = claims_on_nodes(step);
    let (on_nodes, through_pods): (Vec<_>, Vec<_>) =
        step.operation.status.members.iter().partition(|member| claims.contains(&member.claim));

    // Every transfer is mentioned before any is waited for.
    let install_each = |step: &mut OperationStep<'s, '_>, members: &[&'s OperationMember]| {
        let results = Vec::from_iter(members.iter().map(|member| Ok((*member, install(step, member)?))));
        results.into_iter().collect::<TaskResult<Vec<_>>>()
    };

    let mut receipts = install_each(step, &through_pods).inspect_err(|_| step.turn.keep_orders())?;
    if restarts_pods(step.spec) && !on_nodes.is_empty() {
        stop_pods(step).inspect_err(|_| step.turn.keep_orders())?;
    }
    receipts.extend(install_each(step, &on_nodes)?);
    Ok(receipts)
}

/// Has the node replace the files of one volume. If a transfer is gone, it is repeated unless it had succeeded.
fn install(step: &mut OperationStep<'_, '_>, member: &OperationMember) -> TaskResult<RestoreReceipt> {
    let label = attempt_label(step);
    let restore = held_order(step, member)?;
    let receipt = RestoreReceipt { node: restore.node.clone(), ..RestoreReceipt::default() };
    if member.is_filled {
        let RestoreOrder { node, handle, operation, generation, namespace, claim, .. } = restore;
        let order =
            CopyOrder::InstallStaged { handle: handle.unwrap_or_default(), operation, generation, namespace, claim };
        return require::<()>(step, member, &label, VolumeOrder::copy(&node, order)).map(|()| receipt);
    }

    let order = VolumeOrder::Restore(restore.clone());
    if step.turn.given(&label, &order).is_none() {
        let copies = copies_on_target(step, &restore)?;
        if copies
            .iter()
            .any(|copy| copy.marker.role == CopyRole::Live && copy.marker.generation >= Some(restore.generation))
        {
            return Ok(receipt);
        }
    }

    step.turn.finish(&label, &order);
    require(step, member, &label, order)
}

/// Waits for the pods that were ready before. The volumes keep the restored files whatever becomes of them.
fn arrive(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    let done = outcome(step.spec, &step.status.to);

    // A later operation is responsible for the pods from its start.
    let group = VolumeGroup::exactly(step.view, step.namespace, &claims_on_nodes(step)).ok().filter(|group| {
        group.busy_with(step.view).is_none() && records(group).all(|record| record.generation == step.status.generation)
    });
    match group.map(|group| arrival::judge(step.turn, &group, step.status.n_expected_pods)) {
        Some(PodArrival::Waiting(what)) => step.report(what),
        Some(PodArrival::Broken(mut why)) => {
            if step.spec.consent.overwrite && !step.spec.consent.discard_old_files {
                why.push_str(
                    "; to get the previous files back within a day, a cluster administrator finds the Replaced copy of \
                     each PVC with `copepod volume list`, and runs `copepod volume adopt ID...`",
                );
            }
            return refuse(format!("the files were {done}, but {why}"));
        }
        Some(PodArrival::Unknown(why)) => {
            step.status.notes.push(format!("warning: {why}"));
            step.end(OperationPhase::Done, done);
        }
        Some(PodArrival::Ready) | None => step.end(OperationPhase::Done, done),
    }
    Ok(())
}

fn add_notes(step: &mut OperationStep<'_, '_>, member: &OperationMember, receipt: &RestoreReceipt) {
    let prefix = if step.status.members.len() > 1 { format!("PVC {}: ", member.claim) } else { String::new() };
    step.status.notes.extend(receipt.notes.iter().map(|note| format!("{prefix}{note}")));
}
