//! Checks and acquires the claims of a restore, and has volumes made for those that have none.

use std::{collections::BTreeSet, time::Duration};

use copepod_api::{
    TypedObject,
    k8s_openapi::api::{core::v1::PersistentVolume, storage::v1::StorageClass},
    persistent_volumes::LOCAL_PROVISIONER,
    volume_copies::{CopyClaim, VolumeRecord},
    volume_operations::{OperationMember, OperationPhase, OperationSource},
    volume_state::{ClaimEdit, ClaimMarks, RestoreHold, VolumeActivity, VolumeMarks},
};
use copepod_forecast::{StandbyNodeState, companions};

use super::{
    orders::{copies_on_target, is_held_late, is_on_node, order_for, require},
    running_pods,
};
use crate::{
    cluster::{check_free, check_reporting, node_key, volume_names},
    errors::{TaskResult, refuse},
    operation::{groups, promotion, step::OperationStep},
    orders::{FoundBackup, RestoreOrder, RestoreReceipt, VolumeOrder},
    targets::{take_room, total_size},
};

/// How long a claim may take to get its volume. One of the local class takes a transaction.
const BINDING_TIMEOUT: Duration = Duration::from_secs(15);

/// Checks all claims, and only then holds or creates them.
pub fn begin(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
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

    let claims = Vec::from_iter(members.iter().map(|member| member.claim.clone()));

    // The first refusal is the only one reported. That of a volume on a node suggests `--in-use`, with which the other
    // volumes would be written under their running pods, so those are checked first.
    let mut in_order = Vec::from_iter(&mut members);
    in_order.sort_by_key(|it| step.view.bound_volume(step.namespace, &it.claim).is_none_or(|it| is_on_node(&it)));

    let mut nodes = BTreeSet::new();
    let mut local = Vec::new();
    for member in in_order {
        let claim = step.claim(&member.claim);
        let hold = claim.as_ref().and_then(|claim| ClaimMarks::of(claim).restore);
        member.was_held = hold == Some(RestoreHold::UntilDone);
        member.was_held_if_lost = hold == Some(RestoreHold::IfLost);

        let Some((claim, volume)) = claim.zip(step.view.bound_volume(step.namespace, &member.claim)) else {
            member.was_held_if_lost = true;
            member.is_new = step.claim(&member.claim).is_none();
            if let Some(node) = provision(step, member)? {
                local.push((member.claim.clone(), node.clone()));
                member.staged_on = (!step.spec.consent.discard_old_files).then(|| node.clone());
                nodes.insert(node);
            }
            continue;
        };

        let RestoreReceipt { node, stages, .. } = check_volume(step, member, &volume)?;
        if VolumeRecord::of(&volume).is_some() {
            local.push((member.claim.clone(), node.clone()));
        }
        member.volume = volume.key().name().to_owned();
        member.staged_on = stages.then(|| node.clone());
        nodes.insert(node);

        // Even an empty edit fails if the claim has changed meanwhile.
        let mut edit = ClaimEdit::new();
        if !is_held_late(step.spec, member) {
            edit = edit.restore(Some(RestoreHold::UntilDone));
        }
        step.edit_claim(&claim, edit);
        step.edit_volume(&volume, step.mark());
    }

    groups::warn_of_rest(step, &local, &claims, "restore both from the same backup");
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

/// Fails unless the restore of an existing volume would be accepted. Returns what its node would do.
fn check_volume(
    step: &mut OperationStep<'_, '_>,
    member: &OperationMember,
    volume: &TypedObject<PersistentVolume>,
) -> TaskResult<RestoreReceipt> {
    let consent = &step.spec.consent;
    let claim = &member.claim;
    if !consent.volumes.is_empty() && !consent.volumes.iter().any(|name| name == volume.key().name()) {
        return refuse(format!("PVC {claim} has another volume now; run the command again"));
    }

    // A dry run reports the pods instead of failing, so that the user can be asked about them.
    let reports_pods =
        step.is_dry_run() && is_on_node(volume) && !running_pods(step, std::slice::from_ref(claim)).is_empty();
    let order = RestoreOrder {
        check: true,
        stages: true,
        in_use: consent.in_use || reports_pods,
        ..order_for(step, member, volume)?
    };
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

    require(step, member, "check", VolumeOrder::Restore(order))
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
pub fn has_local_class(step: &OperationStep<'_, '_>, name: &str) -> bool {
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
pub fn prepare(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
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

    // A claim that was pending may have been bound to a volume on another node.
    let member = &mut step.status.members[index];
    member.volume = volume.key().name().to_owned();
    member.staged_on = member.staged_on.take().and(VolumeRecord::of(&volume).map(|record| record.node.to_owned()));
    step.edit_claim(&claim, ClaimEdit::new().restore(Some(RestoreHold::UntilDone)));
    step.edit_volume(&volume, step.mark());
    Ok(())
}
