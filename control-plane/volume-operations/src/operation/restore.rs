//! Fills claims from a backup, on their own nodes or in place of a node that is given up.
//!
//! A node replaces a volume's files when it receives the end of the stream. That end is sent only in `Switch`, after
//! all claims have their data. A restore that fails or is cancelled earlier therefore changes none of them. If the
//! old files are discarded, which the first record causes, the whole stream is sent in `Switch`.

use std::{collections::BTreeSet, time::Duration};

use copepod_api::{
    TypedObject,
    k8s_openapi::api::{core::v1::PersistentVolume, storage::v1::StorageClass},
    persistent_volumes::LOCAL_PROVISIONER,
    volume_copies::{CopyClaim, CopyRole, StoredCopy, VolumeRecord},
    volume_operations::{OperationMember, OperationPhase, OperationSource, OperationSpec},
    volume_state::{ClaimEdit, ClaimMarks, RestoreHold, VolumeActivity, VolumeEdit, VolumeMarks},
};
use copepod_forecast::{StandbyNodeState, companions};

use super::{promotion, splits, step::OperationStep};
use crate::{
    cluster::{check_free, check_reporting, node_key, volume_names},
    errors::{Halt, OperationError, TaskResult, refuse},
    orders::{FoundBackup, RestoreOrder, RestoreReceipt, VolumeOrder},
    targets::{take_room, total_size},
};

/// How long a claim may take to get its volume. One of the local class takes a transaction.
const BINDING_TIMEOUT: Duration = Duration::from_secs(15);

/// How often a transfer is begun if its connection keeps breaking.
const ATTEMPTS_MAX: u32 = 3;

/// The pause before another attempt. A node refuses it while it is still completing or cleaning up the previous one.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(5);

pub fn advance(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    let label = attempt_label(step);
    if step.status.attempt > 1 && !step.turn.has_lasted(&label, ATTEMPT_PAUSE) {
        return Err(Halt::Waiting);
    }

    let decision = match step.status.phase {
        OperationPhase::Pending => return begin(step),
        OperationPhase::Fill if step.status.attempt == 0 => return prepare(step),
        OperationPhase::Fill => fill(step),
        _ => switch(step),
    };

    let Err(Halt::Failed(OperationError::Order(failure))) = &decision else { return decision };

    // A client cannot send its data again. In `Switch`, an earlier transfer may turn out to have succeeded.
    let is_switching = step.status.phase == OperationPhase::Switch;
    let can_repeat = match step.spec.source {
        OperationSource::Client => failure.is_transient() && is_switching,
        _ => failure.is_transient() || is_switching,
    };
    if !can_repeat || step.status.attempt >= ATTEMPTS_MAX {
        return decision;
    }

    step.report(format!("{failure}; trying again"));
    step.status.attempt += 1;
    Ok(())
}

/// Reverts the holds of the claims, unless their files may have changed.
pub fn abort(step: &mut OperationStep<'_, '_>, why: String) -> String {
    const HELD: &str = "its pods wait until a restore succeeds";
    match step.status.phase {
        OperationPhase::Pending => return why,
        OperationPhase::Fill => (),
        _ if step.spec.consent.discard_old_files => return format!("{why}; its old files may be gone, and {HELD}"),
        _ => return format!("{why}; {HELD}"),
    }

    let members = &step.operation.status.members;
    for member in members.iter().filter(|member| !member.was_held) {
        if let Ok((claim, _)) = step.owned(member) {
            step.edit_claim(&claim, ClaimEdit::new().restore(member.was_held_if_lost.then_some(RestoreHold::IfLost)));
        }
    }

    if members.iter().any(|member| member.was_held) {
        format!("{why}; {HELD}")
    } else if members.iter().any(|member| member.was_held_if_lost) {
        format!("{why}; if the volume has no data, {HELD}")
    } else {
        format!("{why}; its files are unchanged")
    }
}

pub fn outcome(spec: &OperationSpec, node: &str) -> String {
    let discarded = if spec.consent.discard_old_files { ", without keeping its old files" } else { "" };
    format!("restored on node {node}{discarded}")
}

/// Checks all claims, and only then holds or creates them.
fn begin(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    let planned = plan(step);
    if planned.is_err() {
        step.requests.clear();
        step.status = step.operation.status.clone();
    }
    planned
}

fn plan(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    let mut members = match &step.spec.source {
        OperationSource::Backup { schedule, id } if step.spec.is_promotion() => promoted_members(step, schedule, id)?,
        _ => named_members(step)?,
    };

    let mut nodes = BTreeSet::new();
    for member in &mut members {
        let claim = step.claim(&member.claim);
        let hold = claim.as_ref().and_then(|claim| ClaimMarks::of(claim).restore);
        member.was_held = hold == Some(RestoreHold::UntilDone);
        member.was_held_if_lost = hold == Some(RestoreHold::IfLost);

        let Some((claim, volume)) = claim.zip(step.view.bound_volume(step.namespace, &member.claim)) else {
            member.was_held_if_lost = true;
            nodes.extend(provision(step, member)?);
            continue;
        };
        nodes.insert(check_volume(step, member, &volume)?);
        member.volume = volume.key().name().to_owned();
        step.edit_claim(&claim, ClaimEdit::new().restore(Some(RestoreHold::UntilDone)));
        step.edit_volume(&volume, step.mark());
    }

    step.status.size = total_size(members.iter().map(|member| &member.size));
    step.status.members = members;
    step.status.from = step.spec.consent.gives_up_node.clone().unwrap_or_default();
    step.status.to = Vec::from_iter(nodes).join(", ");
    step.enter(OperationPhase::Fill);
    Ok(())
}

fn named_members(step: &OperationStep<'_, '_>) -> TaskResult<Vec<OperationMember>> {
    let mut members = Vec::new();
    for claim in BTreeSet::from_iter(&step.spec.claims) {
        check_free(step.view, step.namespace, claim, &[VolumeActivity::Restoring, VolumeActivity::Promoting])?;
        let Some(saved) = step.spec.restored.get(claim) else {
            return refuse(format!("the operation does not say which data PVC {claim} gets"));
        };
        members.push(OperationMember { claim: claim.clone(), size: saved.size, ..OperationMember::default() });
    }
    Ok(members)
}

fn promoted_members(step: &mut OperationStep<'_, '_>, schedule: &str, id: &str) -> TaskResult<Vec<OperationMember>> {
    let (group, _) = promotion::agreed_group(step)?;
    let groups = vec![volume_names(&group)];
    let order = VolumeOrder::FindBackups { schedule: schedule.to_owned(), id: Some(id.to_owned()), groups };
    let Some(found) = step.turn.require::<Vec<Option<FoundBackup>>>("backup", order)?.pop().flatten() else {
        return refuse(format!("backup {id} is gone"));
    };

    step.status.taken = Some(found.taken);
    if step.status.taken < step.spec.consent.loses_writes_since {
        return refuse(format!("backup {id} is older than the plan says; run the command again"));
    }

    let members = group.volumes.iter().map(|(claim, volume)| OperationMember {
        claim: claim.clone(),
        size: found.sizes.get(volume.key().name()).copied().unwrap_or_default(),
        ..OperationMember::default()
    });
    Ok(members.collect())
}

/// Fails unless the restore of an existing volume would be accepted. Returns the node that gets the data.
fn check_volume(
    step: &mut OperationStep<'_, '_>,
    member: &OperationMember,
    volume: &TypedObject<PersistentVolume>,
) -> TaskResult<String> {
    let consent = &step.spec.consent;
    let claim = &member.claim;
    if !consent.volumes.is_empty() && !consent.volumes.iter().any(|name| name == volume.key().name()) {
        return refuse(format!("PVC {claim} has another volume now; run the command again"));
    }

    let order = RestoreOrder { check: true, ..order_for(step, member, volume)? };
    if let Some(lost) = &consent.gives_up_node {
        match VolumeRecord::of(volume) {
            Some(record) if record.node == order.node => (),
            Some(record) if record.node == lost => {
                let handle = record.handle.to_owned();
                step.turn.require::<()>("vacant", VolumeOrder::ConfirmAbsent { node: order.node.clone(), handle })?;
            }
            _ => return refuse(format!("PVC {claim} is no longer on {lost}; run the command again")),
        }
    } else if let Some(why) = VolumeMarks::of(volume).held
        && !consent.overwrite
        && step.spec.source != OperationSource::Client
    {
        // Another node may have newer files. A client with its own backup has compared the copies.
        return refuse(format!("PVC {claim} is held: {why}. To restore it anyway, pass --overwrite"));
    }

    Ok(step.turn.require::<RestoreReceipt>("check", VolumeOrder::Restore(order))?.node)
}

/// Has a volume made for a claim that is missing or pending. Returns its node if its class is local.
fn provision(step: &mut OperationStep<'_, '_>, member: &OperationMember) -> TaskResult<Option<String>> {
    let saved = step.spec.restored.get(&member.claim).cloned().unwrap_or_default();
    let claim = step.claim(&member.claim);
    if step.spec.consent.gives_up_node.is_some() {
        return refuse(format!("PVC {} has no volume any more; run the command again", member.claim));
    }

    let node = has_local_class(step, &member.claim)
        .then(|| required_node(step, &member.claim).unwrap_or_else(|| origin_node(step, &saved.node)));
    if let Some(node) = &node {
        if step.view.object(&node_key(node)).is_none() {
            return refuse(format!("node {node} does not exist: choose another with --node"));
        }
        check_reporting(step.view, node)?;

        let warnings = splits::warnings(step, &member.claim, node);
        step.status.notes.extend(warnings);

        let mut room = step.turn.require("room", VolumeOrder::Room { node: node.clone() })?;
        if let Err(shortage) = take_room(node, &mut room, member.size) {
            return refuse(format!(
                "not enough disk space on node {node}: {shortage}. Choose another node with --node"
            ));
        }
    }

    // A volume of another class may need a pod before it is bound, so the hold applies only if the volume is lost.
    let edit = ClaimEdit::new().restore(Some(RestoreHold::IfLost));
    match claim {
        Some(claim) => step.provision_claim(&claim, edit, node.as_deref()),
        None => {
            let previous = CopyClaim { labels: saved.labels, spec: saved.spec, ..CopyClaim::default() };
            step.create_claim(&member.claim, &previous, edit, node.as_deref());
        }
    }
    Ok(node)
}

/// Returns whether a claim is of a local class, or will be once it is created from the backup.
fn has_local_class(step: &OperationStep<'_, '_>, name: &str) -> bool {
    let claim = step.claim(name);
    let class = match &claim {
        Some(claim) => claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()),
        None => step.spec.restored.get(name).and_then(|saved| saved.spec["storageClassName"].as_str()),
    };
    let class = step.view.get::<StorageClass>("", class.unwrap_or_default());
    class.is_some_and(|class| class.provisioner == LOCAL_PROVISIONER)
}

/// Returns the node that the user has chosen for a new volume, or else that of the volumes that it is mounted with.
fn required_node(step: &OperationStep<'_, '_>, claim: &str) -> Option<String> {
    if step.spec.node.is_some() {
        return step.spec.node.clone();
    }

    let mut planned = step.spec.claims.clone();
    planned.retain(|name| has_local_class(step, name));
    companions(step.view, step.namespace, claim, &planned).into_iter().next().map(|companion| companion.node)
}

/// Returns the node that the data came from. If that node is gone, cordoned or silent, and the original volumes have
/// moved since the backup, it returns their current node. Volumes that were saved on one node stay together.
fn origin_node(step: &OperationStep<'_, '_>, saved_on: &str) -> String {
    if is_fit(step, saved_on) {
        return saved_on.to_owned();
    }

    for saved in step.spec.restored.values().filter(|saved| saved.node == saved_on) {
        if let Some(original) = step.view.bound_volume(&saved.namespace, &saved.name)
            && let Some(record) = VolumeRecord::of(&original)
            && is_fit(step, record.node)
        {
            return record.node.to_owned();
        }
    }
    saved_on.to_owned()
}

fn is_fit(step: &OperationStep<'_, '_>, node: &str) -> bool {
    StandbyNodeState::of(step.view, node) == Some(StandbyNodeState::Fit)
}

/// Waits for new volumes, and chooses a generation above all that the targets know. A later leader can then tell by a
/// copy's generation whether this restore has written it.
fn prepare(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    let members = &step.operation.status.members;
    if let Some(index) = members.iter().position(|member| member.volume.is_empty()) {
        return bind(step, index);
    }

    let mut generation = 0;
    for member in members {
        let (_, volume) = step.owned(member)?;
        let Some(record) = VolumeRecord::of(&volume) else { continue };
        generation = generation.max(record.next_generation(step.turn.now));

        let order = order_for(step, member, &volume)?;
        for copy in copies_on_target(step, &order)? {
            let known = copy.marker.generation.max(copy.marker.successor.map(|successor| successor.generation));
            generation = generation.max(known.unwrap_or(0).saturating_add(1));
        }
    }

    step.status.generation = generation;
    step.status.attempt = 1;
    step.report(match &step.spec.source {
        OperationSource::Backup { id, .. } if step.status.to.is_empty() => format!("restoring backup {id}"),
        OperationSource::Backup { id, .. } => format!("restoring backup {id} on {}", step.status.to),
        _ => "receiving the files from the client".to_owned(),
    });
    Ok(())
}

/// Marks the volume of a member once its claim is bound.
fn bind(step: &mut OperationStep<'_, '_>, index: usize) -> TaskResult<()> {
    let name = &step.operation.status.members[index].claim;
    let Some((claim, volume)) = step.claim(name).zip(step.view.bound_volume(step.namespace, name)) else {
        if step.turn.has_lasted("binding", BINDING_TIMEOUT) {
            return refuse("its PVC is still Pending; restore again once it is bound, which may require a pod");
        }
        return step.wait_for(format!("PVC {name} to get a volume"));
    };
    if VolumeMarks::of(&volume).operation.is_some() {
        return refuse(format!("PVC {name} {}", VolumeActivity::Reserved));
    }

    step.status.members[index].volume = volume.key().name().to_owned();
    step.edit_claim(&claim, ClaimEdit::new().restore(Some(RestoreHold::UntilDone)));
    step.edit_volume(&volume, step.mark());
    Ok(())
}

fn fill(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    let label = attempt_label(step);
    let mut are_all_filled = true;
    for member in &step.operation.status.members {
        let order = VolumeOrder::Restore(held_order(step, member)?);
        if let Some(Err(failure)) = step.turn.ask_patiently::<()>(&label, order.clone()) {
            return Err(failure.into());
        }
        are_all_filled &= step.turn.given(&label, &order).is_some_and(|given| given.is_filled);
    }

    if are_all_filled {
        step.enter(OperationPhase::Switch);
    }
    Ok(())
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

    // Every transfer is mentioned before any is waited for.
    let results = Vec::from_iter(members.iter().map(|member| install(step, member)));
    let receipts = results.into_iter().collect::<TaskResult<Vec<_>>>()?;
    let nodes = BTreeSet::from_iter(receipts.iter().map(|receipt| receipt.node.as_str()));
    let message = outcome(step.spec, &Vec::from_iter(nodes).join(", "));
    for (member, receipt) in members.iter().zip(&receipts) {
        let prefix = if members.len() > 1 { format!("PVC {}: ", member.claim) } else { String::new() };
        step.status.notes.extend(receipt.notes.iter().map(|note| format!("{prefix}{note}")));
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
    step.end(OperationPhase::Done, message);
    Ok(())
}

/// Has the node replace the files of one volume. If the transfer is gone, it is repeated unless it had succeeded.
fn install(step: &mut OperationStep<'_, '_>, member: &OperationMember) -> TaskResult<RestoreReceipt> {
    let label = attempt_label(step);
    let restore = held_order(step, member)?;
    let order = VolumeOrder::Restore(restore.clone());
    if step.turn.given(&label, &order).is_none() {
        let copies = copies_on_target(step, &restore)?;
        if copies
            .iter()
            .any(|copy| copy.marker.role == CopyRole::Live && copy.marker.generation >= Some(restore.generation))
        {
            return Ok(RestoreReceipt { node: restore.node, notes: Vec::new() });
        }
    }

    step.turn.finish(&label, &order);
    step.turn.require(&label, order)
}

/// Lists the target's copies of a local volume.
fn copies_on_target(step: &mut OperationStep<'_, '_>, order: &RestoreOrder) -> TaskResult<Vec<StoredCopy>> {
    let Some(handle) = &order.handle else { return Ok(Vec::new()) };
    let list = VolumeOrder::List { node: order.node.clone(), sizes: false };
    let mut copies: Vec<StoredCopy> = step.turn.require(&attempt_label(step), list)?;
    copies.retain(|copy| copy.handle == *handle);
    Ok(copies)
}

/// Returns the order for a member, and fails if somebody has lifted its hold: pods may have written to it since.
fn held_order(step: &OperationStep<'_, '_>, member: &OperationMember) -> TaskResult<RestoreOrder> {
    let (claim, volume) = step.owned(member)?;
    if !ClaimMarks::of(&claim).is_restoring() {
        return refuse(format!(
            "the annotation {} was removed from PVC {}",
            RestoreHold::annotation_name(),
            member.claim
        ));
    }
    order_for(step, member, &volume)
}

/// Returns the order for a member, and fails if the node of a local volume cannot take it.
fn order_for(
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
        check: false,
    })
}

fn attempt_label(step: &OperationStep<'_, '_>) -> String {
    format!("attempt {}", step.status.attempt)
}
