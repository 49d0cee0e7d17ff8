//! What a person should know before a promotion, and what to do if there is nothing to promote.

use copepod_api::{
    Key, Timestamp,
    hazards::{Hazard, HazardKind},
    resource::PERSISTENT_VOLUME_CLAIMS,
    standby::{PromotionSource, StandbyReason, StandbyStatus},
    time::rfc3339,
    volume_copies::{CopyRole, StoredCopy, VolumeRecord},
    volume_state::VolumeMarks,
};
use copepod_controllers::storage::repositories;
use copepod_forecast::{StandbyNodeState, VolumeGroup, standby_node};
use copepod_store::View;

use crate::cluster::failing_disk_advice;

/// Returns whether a backup may have been taken after a volume lost data. It is then newer than the standby, and worse.
/// A missing directory cannot be backed up, but it may have been emptied first, so the backup must also be from before
/// a round noticed the loss.
pub fn doubts_backup(view: &View, group: &VolumeGroup, taken: Timestamp) -> bool {
    let is_missing = group.volumes.values().all(|it| VolumeMarks::of(it).missing_on == Some(group.node.as_str()));
    let mut doubts = statuses(view, group).filter(|status| status.reason.doubts_source());
    doubts.any(|status| !is_missing || status.reason == StandbyReason::SourceOlder || taken >= status.since)
}

/// Returns whether a standby may have data that its volume has lost.
pub fn is_in_doubt(view: &View, group: &VolumeGroup) -> bool {
    statuses(view, group).any(|status| status.reason.doubts_source())
}

pub fn warnings(view: &View, group: &VolumeGroup, source: &PromotionSource, is_running: bool) -> Vec<String> {
    let PromotionSource { node, taken, .. } = source;
    let mut warnings = Vec::new();
    let is_held = group.volumes.values().any(|volume| VolumeMarks::of(volume).held.is_some());
    if is_running && !is_held && !is_in_doubt(view, group) {
        let claim = group.volumes.keys().next().map_or("", String::as_str);
        let moving = || format!("`copepod volume move {claim} -n {}` would lose nothing", group.namespace);
        let advice = failing_disk_advice(view, &group.node).unwrap_or_else(moving);
        warnings.push(format!("node {} is running; {advice}", group.node));
    }

    // A node that has failed to list its standby can still be chosen as the target of a backup.
    let mut unused = statuses(view, group).filter(|it| source.backup.is_some() || it.node.as_ref() != Some(node));
    let later = unused.find(|status| status.taken > Some(*taken));
    warnings.extend(
        later.and_then(|it| it.node).map(|other| format!("node {other} has a newer standby, and does not answer")),
    );
    if !is_running {
        warnings.extend(bare_pods(group).map(|pod| format!("pod {pod} has no controller; create it again afterwards")));
    }
    if StandbyNodeState::of(view, node) == Some(StandbyNodeState::Fit) {
        warnings.extend(group.place(view, Some(node), &[]).err());
    }
    warnings
}

/// Lists the hazards of a promotion apart from the writes that it loses.
pub fn side_effects(view: &View, group: &VolumeGroup, is_running: bool) -> Vec<Hazard> {
    let namespace = &group.namespace;
    let mut hazards = Vec::new();

    let claims = Vec::from_iter(group.volumes.keys().cloned());
    if let Ok(whole) = VolumeGroup::of(view, namespace, &claims) {
        for claim in whole.volumes.keys().filter(|claim| !claims.contains(claim)) {
            let effect = format!(
                "separate PVC {namespace}/{claim} from {}; pods that mount both wait until both are on one node",
                claims.join(", ")
            );
            hazards.push(Hazard::new(HazardKind::InconsistentData, format!("{namespace}/{claim}"), effect));
        }
    }

    // The pods of a node that is down are down already.
    for pod in bare_pods(group).filter(|_| is_running) {
        let label = format!("{namespace}/{pod}");
        let effect = format!("delete the pod {label}, which has no controller to replace it");
        hazards.push(Hazard::new(HazardKind::Downtime, label, effect).with_fix("create the pod again afterwards"));
    }
    hazards
}

/// Returns the names of the scheduled pods that no controller would replace.
fn bare_pods(group: &VolumeGroup) -> impl Iterator<Item = &str> {
    group.pods.values().filter(|pod| pod.node.is_some() && pod.meta.controller().is_none()).map(|pod| pod.key.name())
}

/// A move leaves a copy behind for a day. Names it if it is from after `taken`, the time of what the volume would go on with.
pub fn newer_former_copy(
    record: &VolumeRecord<'_>,
    copies: &[&StoredCopy],
    taken: Option<Timestamp>,
) -> Option<String> {
    let is_former = |copy: &&StoredCopy| {
        matches!(copy.marker.role, CopyRole::Live | CopyRole::Moved | CopyRole::Abandoned)
            && !record.names(copy)
            && !copy.is_empty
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

pub fn lack_of_data(view: &View, group: &VolumeGroup, is_running: bool) -> String {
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

fn statuses(view: &View, group: &VolumeGroup) -> impl Iterator<Item = StandbyStatus> {
    let key = |claim: &String| Key::new(PERSISTENT_VOLUME_CLAIMS, group.namespace.as_str(), claim.as_str());
    group.volumes.keys().filter_map(move |claim| StandbyStatus::of(view.object(&key(claim))?))
}

/// `--lost-node` refuses a node that is running.
fn restore_commands(repository: Option<&str>, lost_node: Option<&str>, namespace: &str, claims: &[&str]) -> String {
    if let Some(node) = lost_node {
        return repositories::restore_hint(repository, &format!("--lost-node {node}"));
    }
    let command = |claim: &&str| {
        repositories::restore_hint(repository, &format!("-n {namespace} --volumes metadata.name={claim}"))
    };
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
        assert!(command(Some("n1")).starts_with("`copepod restore '/my backups/' --lost-node n1`"));
        assert!(command(None).starts_with("`copepod restore '/my backups/' -n shop --volumes metadata.name=data`"));
    }

    #[test]
    fn the_restore_asks_for_the_password() {
        let in_s3 = restore_commands(Some("s3://backups"), Some("n1"), "shop", &[]);
        assert!(in_s3.ends_with(" --password-file FILE --lost-node n1`"), "{in_s3}");

        let in_directory = restore_commands(Some("/backups"), Some("n1"), "shop", &[]);
        assert!(in_directory.ends_with("` (with --password-file for an encrypted backup)"), "{in_directory}");
    }
}
