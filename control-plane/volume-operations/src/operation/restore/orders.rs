//! The orders of a restore, and what kind of volume each member has.

use copepod_api::{
    k8s_openapi::api::core::v1::PersistentVolume,
    volume_copies::{StoredCopy, VolumeRecord},
    volume_operations::{OperationMember, OperationSource, OperationSpec},
    volume_state::{ClaimMarks, RestoreHold},
};

use crate::{
    cluster::check_reporting,
    errors::{Halt, TaskResult, refuse},
    operation::step::OperationStep,
    orders::{AnswerContent, OrderFailure, RestoreOrder, VolumeOrder},
};

/// Returns whether a restore restarts the pods of its claims. Those of a node that is given up end as in a promotion.
pub fn restarts_pods(spec: &OperationSpec) -> bool {
    spec.consent.in_use && spec.consent.gives_up_node.is_none()
}

/// Returns whether a member's pods may still start during `Fill`.
pub fn is_held_late(spec: &OperationSpec, member: &OperationMember) -> bool {
    restarts_pods(spec) && member.staged_on.is_some()
}

/// Returns whether a node can reach a volume without a pod that mounts it, so that its pods can be stopped.
pub fn is_on_node(volume: &PersistentVolume) -> bool {
    let has_path = volume.spec.as_ref().is_some_and(|spec| spec.host_path.is_some() || spec.local.is_some());
    has_path || VolumeRecord::of(volume).is_some()
}

/// Turns the failure of a member's order into that of the operation, and names the claim if there are several.
pub fn failure_of(step: &OperationStep<'_, '_>, member: &OperationMember, failure: OrderFailure) -> Halt {
    if step.spec.claims.len() > 1 { failure.of_claim(&member.claim).into() } else { failure.into() }
}

/// Returns the answer to an order for a member, or waits for it.
pub fn require<T: AnswerContent>(
    step: &mut OperationStep<'_, '_>,
    member: &OperationMember,
    label: &str,
    order: VolumeOrder,
) -> TaskResult<T> {
    let answer = step.turn.ask_patiently(label, order).ok_or(Halt::Waiting)?;
    answer.map_err(|failure| failure_of(step, member, failure))
}

/// Lists the target's copies of a local volume.
pub fn copies_on_target(step: &mut OperationStep<'_, '_>, order: &RestoreOrder) -> TaskResult<Vec<StoredCopy>> {
    let Some(handle) = &order.handle else { return Ok(Vec::new()) };
    let list = VolumeOrder::List { node: order.node.clone(), sizes: false };
    let mut copies: Vec<StoredCopy> = step.turn.require(&attempt_label(step), list)?;
    copies.retain(|copy| copy.handle == *handle);
    Ok(copies)
}

/// Returns the order for a member, and fails if somebody has lifted its hold: pods may have written to it since.
pub fn held_order(step: &OperationStep<'_, '_>, member: &OperationMember) -> TaskResult<RestoreOrder> {
    let (claim, volume) = step.owned(member)?;
    let needs_hold = !is_held_late(step.spec, member) || step.operation.status.stopping.is_some();
    if needs_hold && !ClaimMarks::of(&claim).is_restoring() {
        return refuse(format!(
            "the annotation {} was removed from PVC {}",
            RestoreHold::annotation_name(),
            member.claim
        ));
    }
    order_for(step, member, &volume)
}

/// Returns the order for a member, and fails if the node of a local volume cannot take it.
pub fn order_for(
    step: &OperationStep<'_, '_>,
    member: &OperationMember,
    volume: &PersistentVolume,
) -> TaskResult<RestoreOrder> {
    let OperationSpec { source, node, consent, restored, .. } = step.spec;
    let saved = restored.get(&member.claim);
    let record = VolumeRecord::of(volume);
    let node = match (record, node) {
        (Some(record), _) if consent.gives_up_node.is_none() => record.node,
        (_, Some(node)) => node.as_str(),
        (Some(_), None) => return refuse("a restore in place of a lost node needs a target"),
        (None, None) => saved.map_or("", |saved| saved.node.as_str()),
    };
    if record.is_some() {
        check_reporting(step.view, node)?;
    }

    Ok(RestoreOrder {
        namespace: step.namespace.to_owned(),
        operation: step.operation.metadata.name.clone(),
        claim: member.claim.clone(),
        source: source.clone(),
        saved_as: saved.map(|saved| (saved.namespace.clone(), saved.name.clone())),
        node: node.to_owned(),
        handle: record.map(|record| record.handle.to_owned()),
        generation: step.status.generation,
        size: member.size,
        overwrite: consent.overwrite,
        in_use: consent.in_use,
        discards: consent.discard_old_files,
        stages: member.staged_on.is_some(),
        is_queued: *source == OperationSource::Client && step.spec.claims.first() != Some(&member.claim),
        check: false,
    })
}

pub fn attempt_label(step: &OperationStep<'_, '_>) -> String {
    format!("attempt {}", step.status.attempt)
}
