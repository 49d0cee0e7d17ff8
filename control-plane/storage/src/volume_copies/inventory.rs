//! What nodes have said about their copies, and what uses each copy.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use copepod_api::{
    Key, NodeReadiness, Status, StatusResult, TypedObject,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes,
    resource::NODES,
    volume_copies::{
        COPIES_PER_PAGE, CopyOrder, CopyQuery, CopyReport, CopyRole, CopyState, CopyVerdict, ListedCopy, NodeRoll,
        StoredCopy, VolumeRecord, judge,
    },
};
use copepod_archive::{NodeGreeting, VolumeOperation};
use copepod_controllers::storage::local::snapshots::{self, SNAPSHOT_CONTENTS};
use copepod_store::View;
use futures::{StreamExt, stream};

use crate::volume_moves::{OrderError, VolumeMoves, leftovers};

/// Each takes a connection, and a thread that only waits.
const NODES_AT_ONCE: usize = 32;

/// For a list without sizes, which reads one small file for each copy.
const ANSWER_MAX: Duration = Duration::from_secs(20);

/// Bounds what one node can make the leader keep.
const COPIES_PER_NODE_MAX: usize = 10_000;

/// By node: its copies, or why it has not listed them.
#[derive(Default)]
pub(super) struct CopyInventory(pub BTreeMap<String, Result<Vec<StoredCopy>, String>>);

impl CopyInventory {
    pub async fn of_all(moves: &VolumeMoves, view: &View, query: &CopyQuery) -> CopyInventory {
        let nodes = view.objects(&NODES, None).map(|node| node.key.name().to_owned());
        let nodes = nodes.filter(|node| !query.without.contains(node)).collect();
        let mut inventory = CopyInventory::default();
        inventory.ask(moves, view, nodes, query.sizes).await;
        inventory
    }

    pub async fn ask(&mut self, moves: &VolumeMoves, view: &View, nodes: BTreeSet<String>, sizes: bool) {
        let ask = |node: String| async move {
            let patience = if sizes { Duration::MAX } else { ANSWER_MAX };
            let answer = tokio::time::timeout(patience, list(moves, view, &node, sizes)).await;
            (node, answer.unwrap_or_else(|_| Err("it is not responding".to_owned())))
        };
        let answers: Vec<_> = stream::iter(nodes).map(ask).buffer_unordered(NODES_AT_ONCE).collect().await;
        self.0.extend(answers);
    }

    pub fn copies(&self) -> impl Iterator<Item = &StoredCopy> {
        self.0.values().flatten().flatten()
    }

    pub fn silent(&self) -> Vec<String> {
        self.0.iter().filter(|(_, answer)| answer.is_err()).map(|(node, _)| node.clone()).collect()
    }

    pub fn find(&self, id: &str) -> StatusResult<&StoredCopy> {
        let mut found = self.copies().filter(|copy| copy.id == id && !id.is_empty());
        match (found.next(), found.next()) {
            (Some(copy), None) => Ok(copy),
            (Some(_), Some(_)) => Err(conflict(format!("several copies have the id {id}"))),
            (None, _) => Err(conflict(format!("no node that answers has a copy {id}"))),
        }
    }

    pub fn by_volume(&self) -> VolumeCopies<'_> {
        let mut copies: BTreeMap<&str, Vec<&StoredCopy>> = BTreeMap::new();
        self.copies().for_each(|copy| copies.entry(&copy.handle).or_default().push(copy));
        VolumeCopies { copies, silent: self.silent() }
    }

    pub fn report(&self, view: &View, without: &[String]) -> CopyReport {
        let (users, by_volume) = (CopyUsers::of(view), self.by_volume());
        let silent = self.0.iter().filter_map(|(node, answer)| Some((node.clone(), answer.as_ref().err()?.clone())));
        let mut report = CopyReport { silent: silent.collect(), ..CopyReport::default() };
        for copy in self.copies() {
            let mut listed = users.describe(copy);
            // Version 0.2.0 recorded no claims, but a later copy of the volume knows it.
            let mut others = by_volume.of(&copy.handle).iter();
            listed.claim = listed.claim.or_else(|| others.find_map(|it| Some(it.marker.claim.as_ref()?.label())));
            report.copies.push(listed);
        }
        for volume in users.volumes.values() {
            let Some(record) = VolumeRecord::of(volume) else { continue };
            let standing = by_volume.verdict(view, &record, without).standing();
            report.volumes.insert(volume.key().name().to_owned(), standing);
            if report.silent.contains_key(record.node) {
                let (node, handle) = (record.node.to_owned(), record.handle.to_owned());
                let unseen = users.describe(&StoredCopy { node, handle, ..StoredCopy::default() });
                report.copies.push(ListedCopy { generation: record.generation, ..unseen });
            }
        }
        report
    }
}

async fn list(moves: &VolumeMoves, view: &View, node: &str, sizes: bool) -> Result<Vec<StoredCopy>, String> {
    match view.object(&Key::new(NODES, "", node)).map(|node| node.node_facts().health) {
        None => return Ok(Vec::new()),
        Some(NodeReadiness::Unknown) => return Err("it is not reporting".to_owned()),
        Some(_) => (),
    }
    let mut copies: Vec<StoredCopy> = Vec::new();
    while copies.len() < COPIES_PER_NODE_MAX {
        let after = copies.last().map(|copy| copy.id.clone()).unwrap_or_default();
        let page = match moves.order::<Vec<StoredCopy>>(node, CopyOrder::List { sizes, after }).await {
            Ok(page) => page,
            Err(OrderError::Unsupported(_)) => return Ok(confirm_each(moves, view, node).await),
            Err(OrderError::Failed(why)) => return Err(why),
        };
        let is_last = page.len() < COPIES_PER_PAGE;
        // A node speaks only for itself.
        copies.extend(page.into_iter().map(|copy| StoredCopy { node: node.to_owned(), ..copy }));
        if is_last {
            return Ok(copies);
        }
    }
    Err(format!("it has more than {COPIES_PER_NODE_MAX} copies; delete some from its storage/.old"))
}

/// An agent of version 0.2.0 can only say whether it has a directory. Its copies have no ids.
async fn confirm_each(moves: &VolumeMoves, view: &View, node: &str) -> Vec<StoredCopy> {
    let volumes: Vec<_> = view.list::<PersistentVolume>(None).collect();
    let mut copies = Vec::new();
    for volume in &volumes {
        let Some(record) = VolumeRecord::of(volume).filter(|record| record.node == node) else { continue };
        if moves.ask::<NodeGreeting>(node, record.handle, VolumeOperation::Confirm).await.is_ok() {
            copies.push(StoredCopy {
                node: node.to_owned(),
                handle: record.handle.to_owned(),
                ..StoredCopy::default()
            });
        }
    }
    copies
}

pub(super) struct VolumeCopies<'a> {
    copies: BTreeMap<&'a str, Vec<&'a StoredCopy>>,
    silent: Vec<String>,
}

impl<'a> VolumeCopies<'a> {
    pub fn of(&self, handle: &str) -> &[&'a StoredCopy] {
        self.copies.get(handle).map_or(&[], Vec::as_slice)
    }

    /// `without` are nodes that count as gone for good.
    pub fn verdict(&self, view: &View, record: &VolumeRecord<'_>, without: &[String]) -> CopyVerdict<'a> {
        let is_unknown =
            |node: &str| view.object(&Key::new(NODES, "", node)).is_none() && !without.iter().any(|gone| gone == node);
        judge(record, self.of(record.handle), NodeRoll { silent: &self.silent, is_unknown: &is_unknown })
    }
}

/// The objects that name directories.
pub(super) struct CopyUsers {
    /// By their handles.
    pub volumes: BTreeMap<String, TypedObject<PersistentVolume>>,
    snapshots: BTreeSet<String>,
}

impl CopyUsers {
    pub fn of(view: &View) -> CopyUsers {
        let volumes = view.list::<PersistentVolume>(None);
        let volumes = volumes.filter_map(|volume| Some((VolumeRecord::of(&volume)?.handle.to_owned(), volume.clone())));
        let contents = view.objects(&SNAPSHOT_CONTENTS, None);
        let snapshots = contents.filter_map(|content| Some(snapshots::place(content)?.1.to_owned()));
        CopyUsers { volumes: volumes.collect(), snapshots: snapshots.collect() }
    }

    pub fn state_of(&self, copy: &StoredCopy) -> CopyState {
        let volume = self.volumes.get(&copy.handle);
        let is_left_by_move = volume.is_some_and(|volume| leftovers(volume.object()).any(|node| node == copy.node));
        match copy.marker.role {
            _ if volume.and_then(|it| VolumeRecord::of(it)).is_some_and(|record| record.names(copy)) => {
                CopyState::InUse
            }
            CopyRole::Live if self.snapshots.contains(&copy.handle) => CopyState::Snapshot,
            CopyRole::Live if is_left_by_move => CopyState::Moved,
            CopyRole::Arriving if volume.is_some() => CopyState::Arriving,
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
        ListedCopy {
            id: copy.id.clone(),
            node: copy.node.clone(),
            handle: copy.handle.clone(),
            claim: of_volume.or_else(|| Some(copy.marker.claim.as_ref()?.label())),
            generation: copy.marker.generation.unwrap_or(0),
            state: self.state_of(copy),
            since: copy.since,
            expires: copy.expires,
            n_bytes: copy.n_bytes,
            is_empty: copy.is_empty,
        }
    }
}

/// Whether a volume has gone on without the data of this standby. That of a move expires when the move has ended.
fn has_passed_over(volume: &TypedObject<PersistentVolume>, copy: &StoredCopy) -> bool {
    let generation = VolumeRecord::of(volume).map_or(0, |record| record.generation);
    copy.marker.standby.as_ref().is_some_and(|standby| standby.generation < generation)
        && !volume.meta().annotations.contains_key(persistent_volumes::MOVE_ANNOTATION)
}

pub(super) fn conflict(why: String) -> Status {
    Status::new(409, "Conflict", why)
}
