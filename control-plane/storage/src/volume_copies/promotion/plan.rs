//! Finds the newest data that is left of volumes, apart from that on their node. It changes nothing.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use copepod_api::{
    Key, StatusResult, Timestamp,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes::{HELD_ANNOTATION, claim_of_volume},
    resource::{BACKUP_SCHEDULES, NODES, PERSISTENT_VOLUME_CLAIMS},
    shell_word,
    standby::{PlannedPromotion, PromotionRequest, PromotionSource, STANDBY_LEVEL, StandbyStatus},
    time::rfc3339,
    volume_copies::{CopyOrder, CopyQuery, CopyRole, CopyVerdict, StoredCopy, VolumeRecord},
};
use copepod_archive::MoveRequest;
use copepod_base::task;
use copepod_controllers::storage::repositories;
use copepod_forecast::{StandbyNodeState, VolumeGroup, standby_node};
use copepod_store::View;

use super::backups::{self, SavedGroup};
use crate::{
    volume_copies::inventory::{CopyInventory, VolumeCopies, conflict},
    volume_moves::{GroupStandbys, VolumeMoves},
};

/// A node that has just died still counts as Ready.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// For a repository to list its backups. Pods are down meanwhile.
const SEARCH_MAX: Duration = Duration::from_secs(30);

pub async fn plan_promotions(
    moves: &Arc<VolumeMoves>,
    request: &PromotionRequest,
) -> StatusResult<Vec<PlannedPromotion>> {
    let view = moves.store().linearizable_view().await?;
    view.level().require(STANDBY_LEVEL, "promoting a volume").map_err(conflict)?;
    let (from, mut groups) = match &request.node {
        Some(node) => (node.clone(), groups_on(&view, node)),
        None => {
            let group = VolumeGroup::of(&view, &request.namespace, &request.claims).map_err(conflict)?;
            (group.node.clone(), vec![group])
        }
    };
    let query = CopyQuery { sizes: false, without: vec![from.clone()] };
    let (is_running, inventory) =
        tokio::join!(answers(moves, &view, &from), CopyInventory::of_all(moves, &view, &query));
    if request.node.is_some() && !request.standbys_only {
        groups.extend(groups_gone_to(&view, &from, &inventory));
    }
    if groups.is_empty() {
        return match view.object(&Key::new(NODES, "", from.as_str())) {
            Some(_) => Ok(Vec::new()),
            None => Err(conflict(format!("node {from} does not exist, and no volume is left on it"))),
        };
    }
    if is_running && request.node.is_some() {
        return Err(conflict(format!(
            "node {from} is running; `copepod drain {from} --move-volumes` takes its volumes along without any loss"
        )));
    }
    let copies = inventory.by_volume();
    let mut plans: Vec<PlannedPromotion> = groups.iter().map(|group| from_standby(&view, group, &copies)).collect();
    if !request.standbys_only {
        prefer_newer_backups(moves, &view, &groups, &mut plans).await;
    }
    for (group, plan) in groups.iter().zip(&mut plans) {
        if plan.problem.is_none() {
            let taken = plan.source.as_ref().map(|source| source.taken);
            for record in group.volumes.values().filter_map(|volume| VolumeRecord::of(volume)) {
                plan.warnings.extend(newer_former_copy(&record, copies.of(record.handle), taken));
            }
        }
        match plan.source.clone() {
            Some(source) => plan.warnings.extend(warnings(&view, group, &source, is_running)),
            None => drop(plan.problem.get_or_insert_with(|| lack_of_data(&view, group, is_running))),
        }
    }
    Ok(plans)
}

/// A volume that no pod uses need not share the fate of the others.
fn groups_on(view: &View, node: &str) -> Vec<VolumeGroup> {
    let (idle, mut groups): (Vec<_>, Vec<_>) =
        VolumeGroup::on(view, node).into_iter().partition(|it| it.pods.is_empty());
    for group in idle {
        let alone = |claim: &String| VolumeGroup::of(view, &group.namespace, std::slice::from_ref(claim)).ok();
        groups.extend(group.volumes.keys().filter_map(alone));
    }
    groups
}

/// The groups that came to a node after the backup of a restored state. Only their standbys tell of that.
fn groups_gone_to(view: &View, node: &str, inventory: &CopyInventory) -> Vec<VolumeGroup> {
    let mut groups: Vec<VolumeGroup> = Vec::new();
    for copy in inventory.copies() {
        let Some(standby) = copy.marker.standby.as_ref().filter(|standby| standby.source == node) else { continue };
        let Some(volume) = view.get::<PersistentVolume>("", &copy.handle) else { continue };
        let is_behind =
            VolumeRecord::of(&volume).is_some_and(|it| it.node != node && it.generation < standby.generation);
        let Some(claim) = claim_of_volume(&volume).filter(|_| is_behind) else { continue };
        let has_it = |group: &VolumeGroup| group.volumes.values().any(|it| it.key() == volume.key());
        if !groups.iter().any(has_it) {
            groups.extend(VolumeGroup::of(view, claim.namespace(), &[claim.name().to_owned()]).ok().filter(has_it));
        }
    }
    groups
}

async fn answers(moves: &VolumeMoves, view: &View, node: &str) -> bool {
    let asked = moves.order::<Vec<Option<StoredCopy>>>(node, CopyOrder::Standbys { handles: Vec::new() });
    StandbyNodeState::of(view, node).is_some_and(|state| state != StandbyNodeState::Silent)
        && matches!(tokio::time::timeout(ANSWER_MAX, asked).await, Ok(Ok(_)))
}

fn from_standby(view: &View, group: &VolumeGroup, copies: &VolumeCopies<'_>) -> PlannedPromotion {
    let mut plan = PlannedPromotion {
        namespace: group.namespace.clone(),
        claims: group.volumes.keys().cloned().collect(),
        volumes: group.volumes.values().map(|volume| volume.key().name().to_owned()).collect(),
        from: group.node.clone(),
        problem: group.busy_with(view),
        ..PlannedPromotion::default()
    };
    let records: Vec<VolumeRecord<'_>> = group.volumes.values().filter_map(|volume| VolumeRecord::of(volume)).collect();
    for record in &records {
        match copies.verdict(view, record, std::slice::from_ref(&group.node)) {
            CopyVerdict::Elsewhere(copy) | CopyVerdict::Tied(copy) => {
                plan.problem =
                    Some(format!("node {} has a newer copy; run `copepod volume adopt {}`", copy.node, copy.id));
            }
            CopyVerdict::Awaited(nodes) => plan.warnings.push(format!("{} may have a newer copy", nodes.join(" or "))),
            CopyVerdict::Current { .. } | CopyVerdict::Lost => (),
        }
    }
    plan.warnings.dedup();
    let standbys_of = |record: &VolumeRecord<'_>| {
        copies.of(record.handle).iter().copied().filter(|copy| copy.marker.role == CopyRole::Standby)
    };
    let nodes: BTreeSet<&str> = records.iter().flat_map(standbys_of).map(|copy| copy.node.as_str()).collect();
    let sources = nodes.into_iter().filter_map(|node| {
        let copies = records.iter().map(|record| standbys_of(record).find(|copy| copy.node == node).cloned()).collect();
        let taken = GroupStandbys { node: node.to_owned(), copies }.taken(group)?;
        Some(PromotionSource { node: node.to_owned(), taken, backup: None })
    });
    plan.source = sources.max_by_key(|source| source.taken).filter(|_| plan.problem.is_none());
    plan
}

/// A backup that was taken of a volume in doubt is newer than its standby, and worse.
fn is_in_doubt(view: &View, group: &VolumeGroup) -> bool {
    statuses(view, group).any(|status| status.reason.doubts_source())
}

fn statuses(view: &View, group: &VolumeGroup) -> impl Iterator<Item = StandbyStatus> {
    let key = |claim: &String| Key::new(PERSISTENT_VOLUME_CLAIMS, group.namespace.as_str(), claim.as_str());
    group.volumes.keys().filter_map(move |claim| StandbyStatus::of(view.object(&key(claim))?))
}

async fn prefer_newer_backups(
    moves: &Arc<VolumeMoves>,
    view: &View,
    groups: &[VolumeGroup],
    plans: &mut [PlannedPromotion],
) {
    let time_of = |plan: &PlannedPromotion| plan.source.as_ref().map(|source| source.taken);
    let oldest: Option<Timestamp> = plans.iter().map(time_of).min().flatten();
    let mut newest: Vec<Option<SavedGroup>> = groups.iter().map(|_| None).collect();
    let schedules = view.objects(&BACKUP_SCHEDULES, None).filter(|it| backups::may_be_newer(it, oldest));
    for schedule in schedules.map(|schedule| schedule.key.name().to_owned()).collect::<Vec<_>>() {
        let (moves, name, groups) = (moves.clone(), schedule.clone(), groups.to_vec());
        let search = task::blocking("backup search", move || backups::search(&moves, &name, &groups));
        let why = match tokio::time::timeout(SEARCH_MAX, search).await {
            Ok(Ok(Ok(found))) => {
                let taken = |saved: &Option<SavedGroup>| saved.as_ref().map(|saved| saved.taken);
                newest
                    .iter_mut()
                    .zip(found)
                    .filter(|(best, it)| taken(it) > taken(best))
                    .for_each(|(best, it)| *best = it);
                continue;
            }
            Ok(Ok(Err(error))) => error.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "its repository does not respond".to_owned(),
        };
        plans
            .iter_mut()
            .for_each(|plan| plan.warnings.push(format!("cannot read the backups of schedule {schedule}: {why}")));
    }
    for ((group, plan), saved) in groups.iter().zip(plans).zip(newest) {
        let is_better =
            |saved: &SavedGroup| time_of(plan).is_none_or(|standby| saved.taken > standby && !is_in_doubt(view, group));
        let Some(saved) = saved.filter(|saved| plan.problem.is_none() && is_better(saved)) else { continue };
        match target_of_restore(moves, plan, &saved).await {
            Ok(node) => {
                plan.source =
                    Some(PromotionSource { node, taken: saved.taken, backup: Some((saved.schedule, saved.id)) });
            }
            Err(why) if plan.source.is_some() => plan.warnings.push(format!("backup {} is newer, but {why}", saved.id)),
            Err(why) => plan.problem = Some(format!("backup {} has it, but {why}", saved.id)),
        }
    }
}

async fn target_of_restore(
    moves: &Arc<VolumeMoves>,
    plan: &PlannedPromotion,
    saved: &SavedGroup,
) -> Result<String, String> {
    let request = MoveRequest {
        namespace: plan.namespace.clone(),
        claims: plan.claims.clone(),
        lost: Some(saved.sizes.clone()),
        ..MoveRequest::default()
    };
    let moves = moves.clone();
    let planned =
        task::blocking("volume move plan", move || moves.plan(&request)).await.map_err(|it| it.to_string())??;
    let planned = planned.into_iter().next().ok_or("no node can take it")?;
    planned.problem.map_or(Ok(planned.to), Err)
}

fn warnings(view: &View, group: &VolumeGroup, source: &PromotionSource, is_running: bool) -> Vec<String> {
    let PromotionSource { node, taken, .. } = source;
    let mut warnings = Vec::new();
    let is_held = group.volumes.values().any(|volume| volume.meta().annotations.contains_key(HELD_ANNOTATION));
    if is_running && !is_held && !is_in_doubt(view, group) {
        let claim = group.volumes.keys().next().map_or("", String::as_str);
        warnings.push(format!(
            "node {} is running; `copepod volume move {claim} -n {}` would lose nothing",
            group.node, group.namespace
        ));
    }
    let later = statuses(view, group).find(|status| status.taken > Some(*taken) && status.node.as_ref() != Some(node));
    warnings.extend(
        later.and_then(|it| it.node).map(|other| format!("node {other} has a newer standby, and does not answer")),
    );
    let bare = group.pods.values().filter(|pod| pod.node.is_some() && pod.meta.controller().is_none());
    warnings.extend(bare.map(|pod| format!("pod {} has no controller; create it again afterwards", pod.key.name())));
    if StandbyNodeState::of(view, node) == Some(StandbyNodeState::Fit) {
        warnings.extend(group.place(view, Some(node), &[]).err());
    }
    warnings
}

/// A move leaves a copy behind for a day. Names it if it is from after `taken`, the time of what the volume would go on with.
fn newer_former_copy(record: &VolumeRecord<'_>, copies: &[&StoredCopy], taken: Option<Timestamp>) -> Option<String> {
    let is_former = |copy: &&StoredCopy| {
        matches!(copy.marker.role, CopyRole::Live | CopyRole::Moved | CopyRole::Abandoned)
            && !record.names(copy)
            && !copy.is_empty
            && !copy.id.is_empty()
    };
    let newest = copies.iter().copied().filter(is_former).max_by_key(|copy| copy.since)?;
    let since = newest.since.filter(|since| Some(*since) > taken)?;
    Some(format!(
        "node {} has a former copy from {}, which a promotion neither uses nor deletes; to use it instead: copepod volume adopt {}",
        newest.node,
        rfc3339(since),
        newest.id
    ))
}

fn lack_of_data(view: &View, group: &VolumeGroup, is_running: bool) -> String {
    let standby = group.volumes.values().find_map(|volume| standby_node(volume));
    let what = match standby.map(|node| (node, StandbyNodeState::of(view, node))) {
        Some((node, Some(StandbyNodeState::Silent))) => format!("the node of its standby, {node}, is not reporting"),
        Some((node, Some(_))) => format!("it has no whole standby on {node}"),
        _ => "it has no standby".to_owned(),
    };
    let claims: Vec<&str> = group.volumes.keys().map(String::as_str).collect();
    let lost_node = Some(group.node.as_str()).filter(|_| !is_running);
    let repository = repositories::latest_with_volumes(view, &|_| true);
    let restore = restore_commands(repository.as_deref(), lost_node, &group.namespace, &claims);
    format!("{what}, and no scheduled backup was found of it; for another backup, run {restore}")
}

/// `--lost-node` refuses a node that is running. Without a schedule, only the user knows where backups are.
fn restore_commands(repository: Option<&str>, lost_node: Option<&str>, namespace: &str, claims: &[&str]) -> String {
    let place = repository.map_or_else(|| "BACKUP".to_owned(), shell_word);
    if let Some(node) = lost_node {
        return format!("`copepod restore {place} --lost-node {node}`");
    }
    let command = |claim: &&str| format!("`copepod restore {place} -n {namespace} --volumes metadata.name={claim}`");
    claims.iter().map(command).collect::<Vec<_>>().join(" and ")
}

#[cfg(test)]
mod tests {
    use copepod_api::volume_copies::CopyMarker;

    use super::*;

    #[test]
    fn a_copy_that_a_move_has_left_is_named_if_it_is_newer() {
        let at = |second: i64| Timestamp::from_second(second).ok();
        let copy = |node: &str, role: CopyRole, second: i64| StoredCopy {
            id: format!("id-{node}"),
            node: node.to_owned(),
            marker: CopyMarker { role, ..CopyMarker::default() },
            since: at(second),
            ..StoredCopy::default()
        };
        let record = VolumeRecord { node: "n1", handle: "", generation: 5, unverified_since: None };
        let copies = [
            copy("n1", CopyRole::Live, 400),
            copy("n2", CopyRole::Moved, 200),
            copy("n3", CopyRole::Moved, 100),
            copy("n4", CopyRole::Arriving, 300),
        ];
        let warning = |taken| newer_former_copy(&record, &Vec::from_iter(&copies), taken);
        for taken in [None, at(150)] {
            assert!(warning(taken).unwrap().ends_with("copepod volume adopt id-n2"));
        }
        assert_eq!(warning(at(250)), None);
    }

    #[test]
    fn the_restore_names_the_repository_and_gives_up_only_a_node_that_is_down() {
        let command = |lost_node| restore_commands(Some("/my backups/"), lost_node, "shop", &["data"]);
        assert_eq!(command(Some("n1")), "`copepod restore '/my backups/' --lost-node n1`");
        assert_eq!(command(None), "`copepod restore '/my backups/' -n shop --volumes metadata.name=data`");
    }
}
