//! Plans promotions: finds the newest data that is left of volumes, apart from that on their node.

mod warnings;

use std::{collections::BTreeSet, slice, time::Duration};

use copepod_api::{
    Object, Timestamp,
    json::text_at,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    persistent_volumes::claim_of_volume,
    resource::{BACKUP_SCHEDULES, NODES, PERSISTENT_VOLUMES},
    standby::{PlannedPromotion, PromotionRequest, PromotionSource, StandbyStatus},
    volume_copies::{CopyOrder, CopyQuery, CopyRole, CopyVerdict, NodeRoll, StoredCopy, VolumeRecord, judge},
    volume_state::VolumeActivity,
};
use copepod_forecast::{StrandedDirectory, VolumeGroup, local_place};
use copepod_store::View;

use self::warnings::{doubts_backup, is_in_doubt, lack_of_data, newer_former_copy, side_effects, warnings};
use crate::{
    cluster::{check_free, failing_disk_advice, is_reporting, node_key, records, volume_names},
    errors::{Halt, OperationError, TaskResult, refuse, settled},
    inventory::{CopyInventory, VolumeCopies},
    orders::{FoundBackup, VolumeOrder},
    rounds::GroupStandbys,
    targets::{TargetPlanner, total_size},
    turn::Turn,
};

/// How long the volumes' node may take to show that it runs. A node that has just died still counts as Ready.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to search a repository whose schedule reports no newer backup. It may have a manual one, but it may also
/// have been lost with the node.
const EXTRA_SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

pub fn plan_promotions(turn: &mut Turn<'_>, request: &PromotionRequest) -> TaskResult<Vec<PlannedPromotion>> {
    let view = turn.view;
    let (from, mut groups) = match &request.node {
        Some(node) => (node.clone(), groups_on(view, node)),
        None => {
            let group = VolumeGroup::of(view, &request.namespace, &request.claims).map_err(OperationError::Refused)?;
            (group.node.clone(), vec![group])
        }
    };

    let inventory = CopyInventory::of_all(turn, &CopyQuery { without: vec![from.clone()], ..CopyQuery::default() });
    let (is_running, inventory) = answers(turn, &from).zip(inventory).ok_or(Halt::Waiting)?;
    let mut directories = Vec::new();
    if request.node.is_some() && !request.standbys_only {
        directories = directories_on(view, &from);
        groups.extend(groups_gone_to(view, &from, &inventory));
    }
    if groups.is_empty() {
        if directories.is_empty() && view.object(&node_key(&from)).is_none() {
            return refuse(format!("node {from} does not exist, and no volume is left on it"));
        }
        return Ok(directories);
    }
    if is_running && request.node.is_some() {
        let drain = || format!("`copepod drain {from} --move-volumes` takes its volumes along without any loss");
        return refuse(format!("node {from} is running; {}", failing_disk_advice(view, &from).unwrap_or_else(drain)));
    }

    let copies = inventory.by_volume();
    let mut groups = Vec::from_iter(groups.into_iter().flat_map(|group| split_by_round(view, group, &copies)));
    if request.node.is_none() {
        groups.retain(|group| request.claims.iter().any(|claim| group.volumes.contains_key(claim)));
    }
    let mut plans = Vec::from_iter(groups.iter().map(|group| from_standby(view, group, &copies)));
    if !request.standbys_only {
        let later_home = |record: VolumeRecord<'_>| {
            let verdict = copies.verdict(view, &record, slice::from_ref(&from));
            silent_later_home(&record, copies.of(record.handle), &verdict)
        };
        for (group, plan) in groups.iter().zip(&mut plans).filter(|(_, plan)| plan.problem.is_none()) {
            if let Some(copy) = records(group).find_map(|record| known_newer_copy(&record, copies.of(record.handle))) {
                plan.source = None;
                plan.problem = Some(advise_adoption(copy));
            } else if request.node.is_some()
                && let Some(node) = records(group).find_map(later_home).filter(|node| *node != from)
            {
                // Giving up one node does not give up the writes of another.
                plan.source = None;
                plan.problem = Some(format!(
                    "it has moved to node {node}, which does not answer and may still be writing to it; start that \
                     node, or give it up with `copepod volume promote --node {node}`"
                ));
            }
        }
        prefer_newer_backups(turn, &groups, &mut plans)?;
    }
    for (group, plan) in groups.iter().zip(&mut plans).filter(|(_, plan)| is_running && plan.problem.is_none()) {
        check_own_standbys(turn, group, plan)?;
    }

    for (group, plan) in groups.iter().zip(&mut plans).filter(|(_, plan)| plan.problem.is_none()) {
        for record in records(group) {
            let warning = newer_former_copy(&record, copies.of(record.handle), time_of(plan));
            plan.warnings.extend(warning);
        }
        match &plan.source {
            Some(source) => {
                plan.warnings.extend(warnings(view, group, source, is_running));
                let others = side_effects(view, group, is_running);
                plan.hazards = [plan.lost_writes(), others.clone()].concat();
                // A client of the previous release reads only the warnings.
                plan.warnings.extend(others.iter().map(|hazard| format!("this would {}", hazard.effect)));
            }
            None => plan.problem = Some(lack_of_data(view, group, is_running)),
        }
    }
    plans.extend(directories);
    Ok(plans)
}

/// Fails if a volume is busy. A promotion replaces one that is stuck, and a restore whose node has died.
pub fn check_promotable(view: &View, group: &VolumeGroup) -> Result<(), OperationError> {
    let mut replaces = vec![VolumeActivity::Promoting];
    if !is_reporting(view, &group.node) {
        replaces.push(VolumeActivity::Restoring);
    }
    group.volumes.keys().try_for_each(|claim| check_free(view, &group.namespace, claim, &replaces))
}

/// Returns a plan with a problem for each PVC whose `hostPath` or `local` PV only this node has.
fn directories_on(view: &View, node: &str) -> Vec<PlannedPromotion> {
    let remaining = Vec::from_iter(view.objects(&NODES, None).map(|it| it.key.name()).filter(|name| *name != node));
    let volumes = view.objects(&PERSISTENT_VOLUMES, None).filter_map(|it| it.decoded::<PersistentVolume>().ok());

    let plan = |stranded: StrandedDirectory| PlannedPromotion {
        namespace: stranded.claim.namespace().to_owned(),
        claims: vec![stranded.claim.name().to_owned()],
        problem: Some(stranded.problem()),
        volumes: vec![stranded.volume],
        from: stranded.node,
        ..PlannedPromotion::default()
    };
    volumes.filter_map(|volume| StrandedDirectory::of(&volume, node, &remaining)).map(plan).collect()
}

/// Returns the smallest groups of a node, because a volume that nothing mounts need not share the fate of others.
fn groups_on(view: &View, node: &str) -> Vec<VolumeGroup> {
    let mut groups: Vec<VolumeGroup> = Vec::new();
    for VolumeGroup { namespace, volumes, .. } in VolumeGroup::on(view, node) {
        for claim in volumes.keys() {
            if !groups.iter().any(|group| group.namespace == namespace && group.volumes.contains_key(claim)) {
                groups.extend(VolumeGroup::of(view, &namespace, slice::from_ref(claim)).ok());
            }
        }
    }
    groups
}

/// Separates the volumes that rounds have copied from those that joined their group later. Otherwise a new pod that
/// mounts one more volume would make a good standby useless.
fn split_by_round(view: &View, group: VolumeGroup, copies: &VolumeCopies<'_>) -> Vec<VolumeGroup> {
    let (copied, later): (Vec<String>, Vec<String>) = group.volumes.keys().cloned().partition(|claim| {
        let handle = local_place(&group.volumes[claim]).unwrap_or_default().1;
        let found = view.get::<PersistentVolumeClaim>(&group.namespace, claim);
        copies.of(handle).iter().any(|copy| copy.marker.standby.is_some())
            || found.and_then(|found| StandbyStatus::of(found.object())?.taken).is_some()
    });
    if copied.is_empty() || later.is_empty() {
        return vec![group];
    }
    [copied, later].iter().filter_map(|claims| VolumeGroup::exactly(view, &group.namespace, claims).ok()).collect()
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

/// Returns whether a node is running, or `None` until that is known.
fn answers(turn: &mut Turn<'_>, node: &str) -> Option<bool> {
    if !is_reporting(turn.view, node) {
        return Some(false);
    }
    match turn.ask::<()>("ping", VolumeOrder::copy(node, CopyOrder::Standbys { handles: Vec::new() })) {
        Some(answer) => Some(answer.is_ok()),
        None => turn.has_lasted("ping", ANSWER_TIMEOUT).then_some(false),
    }
}

fn from_standby(view: &View, group: &VolumeGroup, copies: &VolumeCopies<'_>) -> PlannedPromotion {
    let mut plan = PlannedPromotion {
        namespace: group.namespace.clone(),
        claims: group.volumes.keys().cloned().collect(),
        volumes: volume_names(group),
        from: group.node.clone(),
        problem: check_promotable(view, group).err().map(|error| error.to_string()),
        ..PlannedPromotion::default()
    };

    let records: Vec<VolumeRecord<'_>> = records(group).collect();
    for record in &records {
        match copies.verdict(view, record, slice::from_ref(&group.node)) {
            CopyVerdict::Elsewhere(copy) | CopyVerdict::Tied(copy) => plan.problem = Some(advise_adoption(copy)),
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

/// Returns the copy that the volume has continued with since the state's backup, unless a standby is of an even later
/// generation. The usual verdict hides that copy for as long as any other node is silent.
fn known_newer_copy<'a>(record: &VolumeRecord<'_>, copies: &[&'a StoredCopy]) -> Option<&'a StoredCopy> {
    let verdict = judge(record, copies, NodeRoll { silent: &[], is_unknown: &|_| false });
    let CopyVerdict::Elsewhere(newest) = verdict else { return None };
    let generation = newest.marker.generation.filter(|generation| *generation > record.generation)?;

    let mut standbys = copies.iter().filter_map(|copy| copy.marker.standby.as_ref());
    standbys.all(|standby| standby.generation <= generation).then_some(newest)
}

/// Returns the silent node on which a standby shows the volume to have run since the state's backup.
fn silent_later_home<'a>(
    record: &VolumeRecord<'_>,
    copies: &[&'a StoredCopy],
    verdict: &CopyVerdict<'_>,
) -> Option<&'a str> {
    let CopyVerdict::Awaited(silent) = verdict else { return None };
    let latest = copies.iter().filter_map(|copy| copy.marker.standby.as_ref()).max_by_key(|it| it.generation)?;

    (latest.generation > record.generation && silent.contains(&latest.source)).then_some(latest.source.as_str())
}

fn advise_adoption(copy: &StoredCopy) -> String {
    format!("node {} has a newer copy; run `copepod volume adopt {}`", copy.node, copy.id)
}

fn prefer_newer_backups(turn: &mut Turn<'_>, groups: &[VolumeGroup], plans: &mut [PlannedPromotion]) -> TaskResult<()> {
    let view = turn.view;
    let oldest = plans.iter().map(time_of).min().flatten();
    let mut catalogs = Vec::new();
    for schedule in view.objects(&BACKUP_SCHEDULES, None).filter(|it| !text_at(it.value(), "spec.volumes").is_empty()) {
        let is_required = may_be_newer(schedule, oldest);
        let schedule = schedule.key.name();
        let groups = groups.iter().map(volume_names).collect();
        let order = VolumeOrder::FindBackups { schedule: schedule.to_owned(), id: None, groups };
        let answer = match turn.ask::<Vec<Option<FoundBackup>>>("backups", order) {
            Some(answer) => answer.map_err(|failure| failure.to_string()),
            None if !is_required && turn.has_lasted(&format!("search {schedule}"), EXTRA_SEARCH_TIMEOUT) => {
                Err("it is not responding".to_owned())
            }
            None => return Err(Halt::Waiting),
        };

        match answer {
            Ok(found) => catalogs.push((schedule, found)),
            Err(why) => {
                let warning = format!("cannot read the backups of schedule {schedule}: {why}");
                plans.iter_mut().for_each(|plan| plan.warnings.push(warning.clone()));
            }
        }
    }

    let mut planner = TargetPlanner::for_lost(view);
    for (index, (group, plan)) in groups.iter().zip(plans).enumerate() {
        let found = catalogs.iter().filter_map(|(schedule, found)| Some((*schedule, found.get(index)?.as_ref()?)));
        let Some((schedule, saved)) = found.max_by_key(|(_, saved)| saved.taken) else { continue };
        if plan.problem.is_some() || time_of(plan) >= Some(saved.taken) {
            continue;
        }
        if plan.source.is_some() && doubts_backup(view, group, saved.taken) {
            plan.warnings.push(format!("backup {} is newer, but may be from after the volume lost data", saved.id));
            continue;
        }

        match settled(planner.choose(turn, group, total_size(saved.sizes.values())))? {
            Ok(node) => {
                if plan.source.is_some() && is_in_doubt(view, group) {
                    plan.warnings.push(format!(
                        "if the volume had already lost data before backup {}, adopt its older standby instead; \
                         `copepod volume list` shows it",
                        saved.id
                    ));
                }

                let backup = Some((schedule.to_owned(), saved.id.clone()));
                plan.source = Some(PromotionSource { node, taken: saved.taken, backup });
            }
            Err(why) if plan.source.is_some() => plan.warnings.push(format!("backup {} is newer, but {why}", saved.id)),
            Err(why) => plan.problem = Some(format!("backup {} has it, but {why}", saved.id)),
        }
    }
    Ok(())
}

/// Refuses a plan if the PVs' own node has a newer standby. A restored state can point to the node that a volume has
/// left, and that has kept its standby since.
fn check_own_standbys(turn: &mut Turn<'_>, group: &VolumeGroup, plan: &mut PlannedPromotion) -> TaskResult<()> {
    if records(group).all(|record| record.unverified_since.is_none()) {
        return Ok(());
    }

    let copies = turn.require("own standbys", GroupStandbys::order(group, &group.node))?;
    let own = GroupStandbys { node: group.node.clone(), copies };
    if own.taken(group) > time_of(plan) {
        let commands = own.copies.iter().flatten().map(|copy| format!("`copepod volume adopt {}`", copy.id));
        let commands = Vec::from_iter(commands).join(" and ");
        plan.source = None;
        plan.problem = Some(format!("its newest standby is on its own node, {}; run {commands}", own.node));
    }
    Ok(())
}

fn time_of(plan: &PlannedPromotion) -> Option<Timestamp> {
    plan.source.as_ref().map(|source| source.taken)
}

/// Whether a schedule may have saved volumes later than `taken`.
fn may_be_newer(schedule: &Object, taken: Option<Timestamp>) -> bool {
    // Earlier versions report only the start of a backup.
    let times = ["status.lastScheduleTime", "status.lastDataTime"].into_iter();
    let last = times.filter_map(|field| text_at(schedule.value(), field).parse::<Timestamp>().ok()).max();
    last > taken
}

#[cfg(test)]
mod tests {
    use copepod_api::volume_copies::{CopyMarker, StandbyMarker};

    use super::*;

    #[test]
    fn a_later_generation_prevents_a_promotion_unless_a_standby_is_even_later() {
        let record = VolumeRecord { node: "n1", handle: "pv", generation: 5, unverified_since: Some(9) };

        for (of_copy, of_standby, is_newer) in [(6, 5, true), (6, 6, true), (6, 7, false), (5, 5, false)] {
            let marker = CopyMarker { generation: Some(of_copy), ..CopyMarker::default() };
            let live = StoredCopy { node: "n2".to_owned(), marker, ..StoredCopy::default() };

            let round = StandbyMarker { generation: of_standby, ..StandbyMarker::default() };
            let marker = CopyMarker { role: CopyRole::Standby, standby: Some(round), ..CopyMarker::default() };
            let standby = StoredCopy { node: "n3".to_owned(), marker, ..StoredCopy::default() };

            assert_eq!(known_newer_copy(&record, &[&live, &standby]), is_newer.then_some(&live));
        }
    }

    #[test]
    fn a_standby_of_a_later_generation_leads_to_its_silent_source() {
        let record = VolumeRecord { node: "n1", handle: "pv", generation: 4, unverified_since: Some(4) };

        for (generation, silent, expected) in [(5, "n3", Some("n3")), (4, "n3", None), (5, "n2", None)] {
            let mut standby = StoredCopy::default();
            standby.marker.standby = Some(StandbyMarker { source: "n3".to_owned(), generation, ..Default::default() });

            let verdict = CopyVerdict::Awaited(vec![silent.to_owned()]);
            assert_eq!(silent_later_home(&record, &[&standby], &verdict), expected);
        }
    }
}
