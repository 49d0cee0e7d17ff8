//! Gives a copy to a claim, which is created if it is missing.
//!
//! The claim has its adoption mark from the first step to the last, which holds its pods.

use std::{sync::Arc, time::Duration};

use copepod_api::{
    DeleteOptions, Key, Object, Request, TypedObject,
    k8s_openapi::api::{
        core::v1::{PersistentVolume, PersistentVolumeClaim},
        storage::v1::StorageClass,
    },
    persistent_volumes::{LOCAL_PROVISIONER, NOMINAL_SIZE_LABEL, PVC_PROTECTION_FINALIZER},
    resource::NAMESPACES,
    volume_copies::{CopyClaim, CopyOrder, CopyQuery, CopyState, StoredCopy, VolumeRecord},
    volume_operations::{OperationMember, OperationPhase, OperationStatus},
    volume_state::{ClaimEdit, ClaimMarks, VolumeActivity, VolumeEdit, VolumeMarks},
};
use copepod_controllers::storage::claim_users;
use serde_json::json;

use super::{splits, step::OperationStep};
use crate::{
    cluster::{bound_claim, check_free, check_reporting, is_reporting},
    errors::{Halt, OperationError, TaskResult, refuse, settled},
    inventory::{CopyInventory, CopyUsers, may_be_last_files},
    orders::VolumeOrder,
    requests::{MARK_REQUESTER, SURVEY_REQUESTER, delete_pod, mover, operations},
};

/// How long pods may take to stop, and controllers to replace the claim's volume.
const HOLD_TIMEOUT: Duration = Duration::from_mins(10);

pub fn advance(step: &mut OperationStep<'_, '_>, id: &str) -> TaskResult<()> {
    let [name] = step.spec.claims.as_slice() else { return refuse("only one PVC can adopt a copy") };
    match step.status.phase {
        OperationPhase::Pending => begin(step, name, id),
        OperationPhase::Hold => hold(step, name, id),
        _ => switch(step, name, id),
    }
}

/// Lets the claim's pods start again, unless the node may have adopted the copy or may still do so.
pub fn abort(step: &mut OperationStep<'_, '_>, why: String, is_retryable: bool) -> String {
    let owned = step.status.members.first().and_then(|member| step.claim(&member.claim));
    let Some(claim) = owned.or_else(|| requesting_claim(step)) else { return why };
    if is_retryable || step.status.phase == OperationPhase::Switch {
        return format!("{why}; it is tried again");
    }
    if step.spec.cancel && repeats_switch(step) {
        return format!("{why}, but an earlier attempt may have switched to the copy already; it is tried again");
    }

    step.edit_claim(&claim, ClaimEdit::new().adopts(None));
    format!("{why}; the PVC goes on without it")
}

/// Returns whether the leader is repeating an adoption that failed in `Switch`, which is when it gets a generation.
fn repeats_switch(step: &OperationStep<'_, '_>) -> bool {
    step.spec.requested_by.starts_with(MARK_REQUESTER)
        && operations(step.view, Some(step.namespace)).any(|earlier| {
            earlier.spec.source == step.spec.source
                && earlier.spec.claims == step.spec.claims
                && earlier.status.phase == OperationPhase::Failed
                && earlier.status.generation > 0
        })
}

/// Returns the claim whose mark has started this operation, if it still has that mark and no adoption has taken it over.
fn requesting_claim(step: &OperationStep<'_, '_>) -> Option<TypedObject<PersistentVolumeClaim>> {
    let wanted = step.spec.requested_by.strip_prefix(MARK_REQUESTER)?;
    let name = step.spec.claims.first()?;
    if operations(step.view, Some(step.namespace))
        .any(|other| other.owns(name) && other.spec.source == step.spec.source)
    {
        return None;
    }
    step.claim(name).filter(|claim| !claim.meta().is_terminating() && ClaimMarks::of(claim).adopts == Some(wanted))
}

fn begin(step: &mut OperationStep<'_, '_>, name: &str, id: &str) -> TaskResult<()> {
    if step.spec.requested_by.starts_with(MARK_REQUESTER) && requesting_claim(step).is_none() {
        return Err(OperationError::Cancelled.into());
    }

    let replaces = [VolumeActivity::Adopting, VolumeActivity::Restoring, VolumeActivity::Promoting];
    check_free(step.view, step.namespace, name, &replaces)?;

    let copy = find_copy(step, id)?;
    if step.spec.consent.only_last_files && !may_be_last_files(&copy) {
        return refuse(format!(
            "it lacks the last writes to PV {}; if the PVC lacks its data, restore it from a backup, or name the id \
             {id} to take this older copy",
            copy.handle
        ));
    }
    if step.spec.requested_by == SURVEY_REQUESTER {
        check_still_newest(step, name, &copy)?;
    }
    check_claim(step, name, &copy)?;
    check_copy(step, name, &copy)?;

    let edit = ClaimEdit::new().adopts(Some(id));
    let mut member = OperationMember { claim: name.to_owned(), ..OperationMember::default() };
    match (step.claim(name), step.view.bound_volume(step.namespace, name)) {
        (Some(deleted), volume) if deleted.meta().is_terminating() => {
            remove_claim(step, &deleted, volume.filter(|volume| names_copy(volume, &copy)));
            step.create_claim(name, &CopyClaim::of(&deleted), edit, Some(&copy.node));
        }
        (Some(claim), Some(volume)) if has_copy(&claim, &volume, &copy) => {
            step.edit_claim(&claim, ClaimEdit::new().adopts(None));
            // The empty edit fails if a promotion has taken the volume elsewhere meanwhile.
            step.edit_volume(&volume, VolumeEdit::new());
            step.end(OperationPhase::Done, format!("already has copy {id}"));
            return Ok(());
        }
        (Some(claim), Some(volume)) => {
            member.volume = volume.key().name().to_owned();
            step.edit_claim(&claim, edit);
            step.edit_volume(&volume, step.mark());
        }
        (Some(claim), None) => step.provision_claim(&claim, edit, Some(&copy.node)),
        (None, _) => {
            let mut previous = copy.marker.claim.clone().unwrap_or_default();
            // With the labels of another claim, that one's owners would take it for their own, and prune it.
            if previous.namespace != step.namespace || previous.name != name {
                previous.labels.retain(|key, _| key == NOMINAL_SIZE_LABEL);
                previous = CopyClaim { labels: previous.labels, spec: previous.spec, ..CopyClaim::default() };
            }
            step.create_claim(name, &previous, edit, Some(&copy.node));
        }
    }

    step.status.notes = splits::warnings(step, name, &copy.node);
    for warning in step.status.notes.clone() {
        step.report(warning);
    }

    step.status.members = vec![member];
    step.status.to = copy.node;
    step.status.adopted_from = copy.handle;
    step.enter(OperationPhase::Hold);
    Ok(())
}

fn hold(step: &mut OperationStep<'_, '_>, name: &str, id: &str) -> TaskResult<()> {
    let node = &step.operation.status.to;
    let Some(claim) = step.claim(name) else { return refuse("the PVC was deleted") };
    if ClaimMarks::of(&claim).adopts.is_none() {
        return Err(OperationError::Cancelled.into());
    }
    if step.turn.has_lasted("hold", HOLD_TIMEOUT) {
        let why = format!("still {} after {} minutes", step.status.message, HOLD_TIMEOUT.as_secs() / 60);
        return Err(OperationError::Unavailable(why).into());
    }

    stop_pods(step, name)?;
    let copy = copy_on(step, "stopped", node, id)?;
    check_copy(step, name, &copy)?;
    remove_previous_volume(step, &claim, &copy)?;

    let Some(volume) = step.view.bound_volume(step.namespace, name) else {
        return step.wait_for("the PVC to get a volume");
    };
    let Some(record) = VolumeRecord::of(&volume) else { return refuse("the PVC's volume is not a local one") };
    if VolumeMarks::of(&volume).operation.is_some() && !step.has_marked(&volume) {
        return step.wait_for("another operation on the volume to end");
    }

    let volume_name = volume.key().name().to_owned();
    step.status.members =
        vec![OperationMember { claim: name.to_owned(), volume: volume_name, ..OperationMember::default() }];
    step.status.from = record.node.to_owned();
    step.status.generation = record.next_generation(step.turn.now);
    step.edit_claim(&claim, ClaimEdit::new().adopts(Some(id)));
    step.edit_volume(&volume, step.mark());
    step.report(format!("switching to the copy on {node}"));
    step.enter(OperationPhase::Switch);
    Ok(())
}

fn switch(step: &mut OperationStep<'_, '_>, name: &str, id: &str) -> TaskResult<()> {
    let OperationStatus { to, generation, adopted_from, members, .. } = &step.operation.status;
    let Some(member) = members.first() else { return refuse("no PVC is named") };
    let (claim, volume) = step.owned(member)?;
    let Some(record) = VolumeRecord::of(&volume) else { return refuse("the PVC's volume is not a local one") };
    // A leader of version 0.3.0 may have finished the adoption, and pods may have written to another copy since.
    if record.generation >= *generation {
        return refuse("the volume has changed meanwhile");
    }
    check_reporting(step.view, to)?;

    let namespace = step.view.object(&Key::new(NAMESPACES, "", step.namespace));
    let adopt = CopyOrder::Adopt {
        id: id.to_owned(),
        handle: record.handle.to_owned(),
        generation: *generation,
        claim: CopyClaim::of(&claim).in_namespace(namespace.map(Arc::as_ref)),
    };
    let order = step.turn.order_labelled("adopt").unwrap_or_else(|| VolumeOrder::copy(to, adopt));
    step.status.generation = step.turn.require("adopt", order)?;

    // The copies of the same volume that are passed over stay until somebody deletes them.
    let is_of_other_volume = record.handle != adopted_from;
    let replaced = (is_of_other_volume && record.node != to).then_some(record.node);
    let mut edit = VolumeEdit::new().operation(None).switch_to(to, step.status.generation);
    if is_of_other_volume {
        edit = edit.adopted_from(Some(adopted_from)).leftovers_with(&VolumeMarks::of(&volume), to, replaced);
    } else {
        edit = edit.leftovers([]);
    }
    step.edit_volume(&volume, edit);
    step.edit_claim(&claim, ClaimEdit::new().adopts(None).restore(None));

    // If somebody has lifted the hold, a pod on the target may be writing to the directory that was just set aside.
    let has_lost_hold = ClaimMarks::of(&claim).adopts.is_none();
    for pod in bound_pods(step, name) {
        if (has_lost_hold || pod.node.as_deref() != Some(to.as_str())) && !pod.meta.is_terminating() {
            step.requests.push(delete_pod(&pod));
        }
    }
    step.status.notes = splits::warnings(step, name, to);
    step.end(OperationPhase::Done, format!("has adopted copy {id} on {to}"));
    Ok(())
}

fn find_copy(step: &mut OperationStep<'_, '_>, id: &str) -> TaskResult<StoredCopy> {
    if let Some(node) = &step.spec.node {
        return copy_on(step, "search", node, id);
    }

    let inventory = CopyInventory::of_all(step.turn, &CopyQuery::default()).ok_or(Halt::Waiting)?;
    let found = inventory.find(id).cloned();
    if found.is_err() {
        // After a change of leader, the copy's node may be about to connect.
        for node in inventory.silent() {
            if let Ok(copy) = settled(copy_on(step, "search", &node, id))? {
                return Ok(copy);
            }
        }
    }
    Ok(found?)
}

fn copy_on(step: &mut OperationStep<'_, '_>, label: &str, node: &str, id: &str) -> TaskResult<StoredCopy> {
    check_reporting(step.view, node)?;
    let copies: Vec<StoredCopy> =
        step.turn.require(label, VolumeOrder::List { node: node.to_owned(), sizes: false })?;
    match copies.into_iter().find(|copy| copy.id == id && !id.is_empty()) {
        Some(copy) => Ok(copy),
        None => refuse(format!("node {node} has no copy {id}")),
    }
}

/// Fails if another operation has overtaken the survey since it chose the copy. Nobody has agreed to undo that one.
fn check_still_newest(step: &OperationStep<'_, '_>, name: &str, copy: &StoredCopy) -> TaskResult<()> {
    check_free(step.view, step.namespace, name, &[])?;

    let generation = copy.marker.generation.unwrap_or(0);
    match step.view.bound_volume(step.namespace, name) {
        Some(volume) if VolumeMarks::of(&volume).generation <= generation => Ok(()),
        _ => refuse(format!("copy {} is no longer the newest one", copy.id)),
    }
}

/// Fails unless the claim has a local volume or can get one.
fn check_claim(step: &OperationStep<'_, '_>, name: &str, copy: &StoredCopy) -> TaskResult<()> {
    let claim = step.claim(name);
    let mut finalizers = claim.iter().filter(|it| it.meta().is_terminating()).flat_map(|it| it.meta().finalizers());
    if let Some(finalizer) = finalizers.find(|finalizer| *finalizer != PVC_PROTECTION_FINALIZER) {
        return refuse(format!("the PVC is being deleted, and waits for its finalizer {finalizer}"));
    }

    let class = match (&claim, &copy.marker.claim) {
        (Some(claim), _) => claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()),
        (None, Some(previous)) => previous.spec["storageClassName"].as_str(),
        (None, None) => return refuse(format!("copy {} does not know its claim; create the PVC first", copy.id)),
    };
    let class = step.view.get::<StorageClass>("", class.unwrap_or_default());
    let is_local = match step.view.bound_volume(step.namespace, name) {
        Some(volume) => VolumeRecord::of(&volume).is_some(),
        None => class.is_some_and(|class| class.provisioner == LOCAL_PROVISIONER),
    };
    if is_local { Ok(()) } else { refuse("the PVC is not of a local StorageClass") }
}

/// Fails if a snapshot, another claim or another operation needs the copy.
fn check_copy(step: &OperationStep<'_, '_>, name: &str, copy: &StoredCopy) -> TaskResult<()> {
    let id = &copy.id;
    let users = CopyUsers::of(step.view);
    let state = users.state_of(copy);
    if state == CopyState::Snapshot {
        return refuse(format!("copy {id} is a snapshot; create a PVC from its VolumeSnapshot"));
    }

    // Of two adoptions of one copy, the one that is further continues. Their keys break a tie.
    let rank = (step.status.phase, step.operation.key());
    for other in operations(step.view, None).filter(|other| other.spec.source == step.spec.source) {
        let phase = other.status.phase;
        if matches!(phase, OperationPhase::Hold | OperationPhase::Switch) && (phase, other.key()) > rank {
            return refuse(format!("another PVC is adopting copy {id}"));
        }
    }

    let Some(previous) = users.volumes.get(&copy.handle) else { return Ok(()) };
    let marks = VolumeMarks::of(previous);
    if marks.move_id.is_some() {
        return refuse("the volume is being moved; try again when that has ended");
    }

    let Some(holder) = bound_claim(step.view, previous) else { return Ok(()) };
    let holder = holder.key();
    let is_needed = state == CopyState::InUse || marks.held.is_some() || marks.operation.is_some();
    if is_needed && (holder.namespace(), holder.name()) != (step.namespace, name) {
        return refuse(format!("copy {id} belongs to PVC {}/{}", holder.namespace(), holder.name()));
    }
    Ok(())
}

/// Returns whether the claim's pods get this copy as things are. An interrupted restore keeps them from it.
fn has_copy(claim: &PersistentVolumeClaim, volume: &PersistentVolume, copy: &StoredCopy) -> bool {
    let marks = VolumeMarks::of(volume);
    let is_held = marks.held.is_some() || marks.unverified_since.is_some() || ClaimMarks::of(claim).is_restoring();
    !is_held && names_copy(volume, copy) && !copy.marker.is_outdated(marks.generation)
}

fn names_copy(volume: &PersistentVolume, copy: &StoredCopy) -> bool {
    VolumeRecord::of(volume).is_some_and(|record| record.names(copy))
}

/// Completes the deletion of a claim, so that the same transaction can create it again before a StatefulSet does. The
/// copy's PV goes as a retained one, so that its node never counts the files among those that a full disk may cost.
fn remove_claim(
    step: &mut OperationStep<'_, '_>,
    claim: &TypedObject<PersistentVolumeClaim>,
    volume_of_copy: Option<TypedObject<PersistentVolume>>,
) {
    if let Some(volume) = volume_of_copy {
        let retain = json!({
            "metadata": {"resourceVersion": volume.object().revision.to_string()},
            "spec": {"persistentVolumeReclaimPolicy": "Retain"},
        });
        step.requests.push(Request::merge::<PersistentVolume>(&mover(), "", volume.key().name(), retain));
        step.requests.push(delete_volume(&volume));
    }

    let release = json!({"metadata": {"resourceVersion": claim.object().revision.to_string(), "finalizers": null}});
    step.requests.push(Request::merge::<PersistentVolumeClaim>(&mover(), step.namespace, claim.key().name(), release));
}

/// Deletes the pods that may have the volume, and waits for those whose nodes report. Later pods are held.
fn stop_pods(step: &mut OperationStep<'_, '_>, name: &str) -> TaskResult<()> {
    let pods = bound_pods(step, name);
    if let Some(stopping) = &step.operation.status.stopping {
        let mut remaining = pods.iter().filter(|pod| stopping.contains(&pod.meta.uid));
        return match remaining.find(|pod| is_reporting(step.view, pod.node.as_deref().unwrap_or_default())) {
            Some(pod) => step.wait_for(format!("pod {} to stop", pod.key.name())),
            None => Ok(()),
        };
    }

    for pod in &pods {
        if !pod.meta.is_terminating() {
            step.requests.push(delete_pod(pod));
        }
        if let Some(node) = pod.node.as_deref().filter(|node| !is_reporting(step.view, node)) {
            let pod = pod.key.name();
            step.report(format!(
                "pod {pod} stays Terminating until {node} returns, or you run `copepod delete node/{node}`"
            ));
        }
    }
    step.status.stopping = Some(pods.iter().map(|pod| pod.meta.uid.clone()).collect());
    Err(Halt::Waiting)
}

/// Deletes the PV of a claim that is gone. If it still named the directory, it would release that later.
fn remove_previous_volume(
    step: &mut OperationStep<'_, '_>,
    claim: &TypedObject<PersistentVolumeClaim>,
    copy: &StoredCopy,
) -> TaskResult<()> {
    let Some(previous) = step.view.get::<PersistentVolume>("", &copy.handle) else { return Ok(()) };
    let holder = previous.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref());
    if holder == Some(claim.uid()) || !names_copy(&previous, copy) {
        return Ok(());
    }

    if !previous.meta().is_terminating() && bound_claim(step.view, &previous).is_none() {
        step.requests.push(delete_volume(&previous));
    }
    step.wait_for("its previous PV to be deleted")
}

fn bound_pods(step: &OperationStep<'_, '_>, name: &str) -> Vec<Arc<Object>> {
    claim_users::pods_of(step.view, step.namespace, name).filter(|pod| pod.node.is_some()).cloned().collect()
}

fn delete_volume(volume: &TypedObject<PersistentVolume>) -> Request {
    let options = DeleteOptions { uid: Some(volume.uid().to_owned()), ..DeleteOptions::default() };
    Request::delete::<PersistentVolume>(&mover(), "", volume.key().name(), options)
}
