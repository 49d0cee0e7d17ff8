//! What nodes have said about their copies, and what uses each copy.

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap, TypedObject,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes,
    resource::NODES,
    volume_copies::{
        CopyQuery, CopyReport, CopyRole, CopyState, CopyVerdict, ListedCopy, NodeRoll, StoredCopy, VolumeRecord, judge,
    },
    volume_state::VolumeMarks,
};
use copepod_controllers::storage::local::snapshots::{self, SNAPSHOT_CONTENTS};
use copepod_forecast::groups_among;
use copepod_store::View;

use crate::{
    cluster::{is_reporting, node_key},
    errors::OperationError,
    orders::{OrderFailure, VolumeOrder},
    turn::Turn,
};

/// The copies of each node, or why it has not listed them.
#[derive(Default)]
pub struct CopyInventory(pub BTreeMap<String, NodeCopies>);

pub type NodeCopies = Result<Vec<StoredCopy>, OrderFailure>;

impl CopyInventory {
    /// Asks all nodes at once, and returns `None` until each has answered or failed.
    pub fn of_all(turn: &mut Turn<'_>, query: &CopyQuery) -> Option<CopyInventory> {
        let view = turn.view;
        let mut answers = Vec::new();
        for node in view.objects(&NODES, None).map(|node| node.key.name().to_owned()) {
            if !query.without.contains(&node) {
                answers.push(list_copies(turn, "inventory", &node, query.sizes).map(|copies| (node, copies)));
            }
        }
        answers.into_iter().collect::<Option<_>>().map(CopyInventory)
    }

    pub fn copies(&self) -> impl Iterator<Item = &StoredCopy> {
        self.0.values().flatten().flatten()
    }

    pub fn silent(&self) -> Vec<String> {
        self.0.iter().filter(|(_, answer)| answer.is_err()).map(|(node, _)| node.clone()).collect()
    }

    pub fn find(&self, id: &str) -> Result<&StoredCopy, OperationError> {
        let mut found = self.copies().filter(|copy| copy.id == id);
        match (found.next(), found.next()) {
            (Some(copy), None) => Ok(copy),
            (Some(_), Some(_)) => Err(OperationError::Refused(format!("several copies have the id {id}"))),
            (None, _) => Err(OperationError::Refused(format!("no node that answers has a copy {id}"))),
        }
    }

    pub fn by_volume(&self) -> VolumeCopies<'_> {
        let mut copies: BTreeMap<&str, Vec<&StoredCopy>> = BTreeMap::new();
        self.copies().for_each(|copy| copies.entry(&copy.handle).or_default().push(copy));
        VolumeCopies { copies, silent: self.silent() }
    }

    pub fn report(&self, view: &View, query: &CopyQuery) -> CopyReport {
        let (users, by_volume) = (CopyUsers::of(view), self.by_volume());
        let silent =
            self.0.iter().filter_map(|(node, answer)| Some((node.clone(), answer.as_ref().err()?.to_string())));
        let mut report = CopyReport { silent: silent.collect_map(), ..CopyReport::default() };
        for copy in self.copies() {
            let mut listed = users.describe(copy);
            // A directory without a marker has no claim, but another copy of the volume may know it.
            let mut others = by_volume.of(&copy.handle).iter();
            listed.claim = listed.claim.or_else(|| others.find_map(|it| Some(it.marker.claim.as_ref()?.label())));
            report.copies.push(listed);
        }
        for volume in users.volumes.values() {
            let Some(record) = VolumeRecord::of(volume) else { continue };
            let standing = by_volume.verdict(view, &record, &query.without).standing();
            report.volumes.insert(volume.key().name().to_owned(), standing);
            if report.silent.contains_key(record.node) {
                let (node, handle) = (record.node.to_owned(), record.handle.to_owned());
                let unseen = users.describe(&StoredCopy { node, handle, ..StoredCopy::default() });
                report.copies.push(ListedCopy { generation: record.generation, ..unseen });
            }
        }

        for (namespace, claims) in &query.grouped {
            for group in groups_among(view, namespace, claims) {
                report.groups.push(group.iter().map(|claim| format!("{namespace}/{claim}")).collect());
            }
        }
        report
    }
}

/// Asks a node for its copies, unless it is known to be away.
pub fn list_copies(turn: &mut Turn<'_>, label: &str, node: &str, sizes: bool) -> Option<NodeCopies> {
    if !is_reporting(turn.view, node) {
        return Some(Err(OrderFailure::Unreachable("it is not reporting".to_owned())));
    }
    turn.ask(label, VolumeOrder::List { node: node.to_owned(), sizes })
}

/// Whether the name of its PV may stand for a copy. Without that PV, only the copy's marker still tells what it was.
pub fn may_be_last_files(copy: &StoredCopy) -> bool {
    let is_older = matches!(copy.marker.role, CopyRole::Standby | CopyRole::Arriving | CopyRole::Replaced);
    !is_older && copy.marker.successor.is_none()
}

pub struct VolumeCopies<'a> {
    copies: BTreeMap<&'a str, Vec<&'a StoredCopy>>,
    silent: Vec<String>,
}

impl<'a> VolumeCopies<'a> {
    pub fn of(&self, handle: &str) -> &[&'a StoredCopy] {
        self.copies.get(handle).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a node has failed to list its copies.
    pub fn is_silent(&self, node: &str) -> bool {
        self.silent.iter().any(|silent| silent == node)
    }

    /// `without` are nodes that count as gone for good.
    pub fn verdict(&self, view: &View, record: &VolumeRecord<'_>, without: &[String]) -> CopyVerdict<'a> {
        let is_unknown =
            |node: &str| view.object(&node_key(node)).is_none() && !without.iter().any(|gone| gone == node);
        judge(record, self.of(record.handle), NodeRoll { silent: &self.silent, is_unknown: &is_unknown })
    }
}

/// The objects that name directories.
pub struct CopyUsers {
    /// By their handles.
    pub volumes: BTreeMap<String, TypedObject<PersistentVolume>>,
    /// The PVC of each snapshot, by its handle.
    snapshots: BTreeMap<String, Option<String>>,
}

impl CopyUsers {
    pub fn of(view: &View) -> CopyUsers {
        let volumes = view.list::<PersistentVolume>(None);
        let volumes = volumes.filter_map(|volume| Some((VolumeRecord::of(&volume)?.handle.to_owned(), volume.clone())));
        let contents = view.objects(&SNAPSHOT_CONTENTS, None);
        let snapshots = contents.filter_map(|content| {
            Some((snapshots::place(content)?.1.to_owned(), snapshots::claim_label(view, content)))
        });
        CopyUsers { volumes: volumes.collect_map(), snapshots: snapshots.collect_map() }
    }

    pub fn state_of(&self, copy: &StoredCopy) -> CopyState {
        let volume = self.volumes.get(&copy.handle);
        let is_left_by_move =
            volume.is_some_and(|volume| VolumeMarks::of(volume).leftovers().any(|node| node == copy.node));
        match copy.marker.role {
            _ if volume.and_then(|it| VolumeRecord::of(it)).is_some_and(|record| record.names(copy)) => {
                CopyState::InUse
            }
            CopyRole::Live if self.snapshots.contains_key(&copy.handle) => CopyState::Snapshot,
            CopyRole::Live if is_left_by_move => CopyState::Moved,
            CopyRole::Arriving if volume.is_some() && copy.marker.successor.is_none() => CopyState::Arriving,
            CopyRole::Standby if volume.is_some_and(|volume| !has_passed_over(volume, copy)) => CopyState::Standby,
            CopyRole::Live | CopyRole::Arriving | CopyRole::Abandoned | CopyRole::Standby => CopyState::Unused,
            CopyRole::Moved => CopyState::Moved,
            CopyRole::Deleted => CopyState::Deleted,
            CopyRole::Replaced => CopyState::Replaced,
        }
    }

    pub fn describe(&self, copy: &StoredCopy) -> ListedCopy {
        let of_volume = self.volumes.get(&copy.handle).and_then(|it| persistent_volumes::claim_of_volume(it));
        let of_volume = of_volume.map(|claim| format!("{}/{}", claim.namespace(), claim.name()));
        let of_snapshot = self.snapshots.get(&copy.handle).cloned().flatten();
        ListedCopy {
            id: copy.id.clone(),
            node: copy.node.clone(),
            handle: copy.handle.clone(),
            claim: of_volume.or(of_snapshot).or_else(|| Some(copy.marker.claim.as_ref()?.label())),
            generation: copy.marker.generation.unwrap_or(0),
            state: self.state_of(copy),
            since: copy.since,
            expires: copy.expires,
            n_bytes: copy.n_bytes,
            earlier_size: copy.earlier_size,
            is_empty: copy.is_empty,
        }
    }
}

/// Whether a volume has gone on without the data of this standby. That of a move expires when the move has ended.
fn has_passed_over(volume: &TypedObject<PersistentVolume>, copy: &StoredCopy) -> bool {
    let generation = VolumeRecord::of(volume).map_or(0, |record| record.generation);
    copy.marker.standby.as_ref().is_some_and(|standby| standby.generation < generation)
        && VolumeMarks::of(volume).move_id.is_none()
}
