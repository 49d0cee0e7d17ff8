//! What follows from the verdict on a volume. Nothing here deletes a copy or sets one aside that a pod has written to.

use std::sync::Arc;

use copepod_api::{
    Key, Object, Timestamp, TypedObject,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod},
    persistent_volumes,
    resource::NAMESPACES,
    time::rfc3339,
    volume_copies::{
        CopyClaim, CopyOrder, CopyRole, CopySuccessor, CopyVerdict, NodeRoll, StoredCopy, VolumeRecord, judge,
    },
    volume_state::{VolumeEdit, VolumeMarks, VolumeState},
};
use copepod_controllers::storage::{claim_users, repositories};
use copepod_store::View;

use crate::{
    cluster::{bound_claim, node_key},
    inventory::VolumeCopies,
};

/// So many nodes are named in a hold.
const NAMED_MAX: usize = 5;

/// A copy that a hold names gets a new day when it has less than this left.
const RENEW_BELOW_SECONDS: i64 = 23 * 60 * 60;

#[derive(Default)]
pub struct VolumeTreatment {
    /// For these nodes.
    pub orders: Vec<(String, CopyOrder)>,
    pub edit: VolumeEdit,
    /// The copy that this claim is to adopt.
    pub switch_to: Option<(StoredCopy, Key)>,
    /// Pods that are on the node of an older copy.
    pub misplaced: Vec<Arc<Object>>,
}

impl VolumeTreatment {
    /// Returns `None` if the volume needs nothing, or is busy.
    pub fn of(
        view: &View,
        volume: &TypedObject<PersistentVolume>,
        all: &VolumeCopies<'_>,
        now: Timestamp,
    ) -> Option<VolumeTreatment> {
        let claim = bound_claim(view, volume);
        if volume.meta().is_terminating() || VolumeState::of(volume, claim.as_deref())?.is_busy() {
            return None;
        }

        let record = VolumeRecord::of(volume)?;
        let case = VolumeCase { view, now, volume, claim, record, copies: all.of(record.handle) };
        let treatment = match all.verdict(view, &record, &[]) {
            // A node that does not answer may still have the PV's own copy, with writes that exist nowhere else.
            CopyVerdict::Elsewhere(copy) if all.is_silent(record.node) => case.leave_to_person(copy),
            verdict => case.treat(verdict),
        };
        let is_due = treatment.edit.changes(volume)
            || treatment.switch_to.is_some()
            || !treatment.orders.is_empty()
            || !treatment.misplaced.is_empty();
        is_due.then_some(treatment)
    }

    fn hold(why: String) -> VolumeTreatment {
        VolumeTreatment::editing(VolumeEdit::new().held(Some(&why)).missing_on(None))
    }

    fn editing(edit: VolumeEdit) -> VolumeTreatment {
        VolumeTreatment { edit, ..VolumeTreatment::default() }
    }
}

struct VolumeCase<'a> {
    view: &'a View,
    now: Timestamp,
    volume: &'a TypedObject<PersistentVolume>,
    claim: Option<TypedObject<PersistentVolumeClaim>>,
    record: VolumeRecord<'a>,
    copies: &'a [&'a StoredCopy],
}

impl VolumeCase<'_> {
    fn treat(&self, verdict: CopyVerdict<'_>) -> VolumeTreatment {
        let is_unverified = self.record.unverified_since.is_some();
        match verdict {
            CopyVerdict::Current { generation } => {
                // A standby of a later generation proves a newer copy, whose node may be gone.
                let is_later =
                    |copy: &&StoredCopy| copy.marker.standby.as_ref().is_some_and(|it| it.generation > generation);
                match self.own().filter(|_| is_unverified && self.copies.iter().any(is_later)) {
                    Some(own) => hold_outdated(self.view, own, self.copies, self.claim_key(), self.now),
                    None => self.confirm(generation),
                }
            }
            // No pod has started on the PV's own copy since the other one became the newest.
            CopyVerdict::Elsewhere(copy) if is_unverified || self.own().is_none() && self.is_newer(copy) => {
                self.switch_to(copy)
            }
            CopyVerdict::Elsewhere(copy) | CopyVerdict::Tied(copy) => self.leave_to_person(copy),
            CopyVerdict::Awaited(nodes) if !is_unverified && nodes == [self.record.node] => VolumeTreatment::default(),
            CopyVerdict::Awaited(nodes) => self.wait_for(&nodes),
            CopyVerdict::Lost => match self.own() {
                Some(own) => hold_outdated(self.view, own, self.copies, self.claim_key(), self.now),
                None => self.without_directory(),
            },
        }
    }

    /// Asks for the adoption of the newest copy. An adoption would bring a deleted claim back, so the volume of such a
    /// claim is held until it has a claim again, or a person adopts the copy.
    fn switch_to(&self, copy: &StoredCopy) -> VolumeTreatment {
        if let Some(claim) = self.claim.as_ref().filter(|claim| !claim.meta().is_terminating()) {
            let switch_to = Some((copy.clone(), claim.key().clone()));
            return VolumeTreatment { switch_to, ..VolumeTreatment::default() };
        }

        let mut treatment = VolumeTreatment::hold(format!(
            "its PVC was deleted, and node {} has the newest copy; `copepod volume adopt {}` brings the PVC back",
            copy.node, copy.id
        ));
        treatment.misplaced = self.bound_pods().filter(|pod| pod.node.as_deref() != Some(&copy.node)).collect();
        treatment
    }

    /// The node refuses new pods a volume that is lost, but says nothing of those that run.
    fn without_directory(&self) -> VolumeTreatment {
        let node = self.record.node;
        let is_missing = VolumeMarks::of(self.volume).is_created()
            && self.view.object(&node_key(node)).is_some()
            && !self.is_only_declared();
        VolumeTreatment::editing(VolumeEdit::new().verified().missing_on(is_missing.then_some(node)))
    }

    /// Whether it has pods, and none of their containers mounts it. Then it need not have a directory.
    fn is_only_declared(&self) -> bool {
        let Some(claim) = &self.claim else { return false };
        let pods: Vec<Pod> = self.bound_pods().filter_map(|pod| pod.decoded().ok()).collect();
        !pods.is_empty() && !pods.iter().any(|pod| mounts(pod, claim.key().name()))
    }

    fn own(&self) -> Option<&StoredCopy> {
        self.copies.iter().copied().find(|copy| self.record.names(copy))
    }

    fn is_newer(&self, copy: &StoredCopy) -> bool {
        copy.marker.generation.is_some_and(|generation| generation > self.record.generation)
    }

    fn claim_record(&self) -> Option<CopyClaim> {
        let Some(claim) = &self.claim else { return CopyClaim::of_volume(self.volume) };
        Some(CopyClaim::of(claim).in_namespace(self.namespace()))
    }

    fn namespace(&self) -> Option<&Object> {
        self.view.object(&Key::new(NAMESPACES, "", self.claim.as_ref()?.key().namespace())).map(Arc::as_ref)
    }

    /// Returns whether a marker is missing the volume's claim or the UID of its namespace.
    fn needs_claim(&self, recorded: Option<&CopyClaim>) -> bool {
        let Some(recorded) = recorded else { return self.claim.is_some() };
        self.namespace().is_some_and(|namespace| recorded.namespace_uid.as_ref() != Some(&namespace.meta.uid))
    }

    fn bound_pods(&self) -> impl Iterator<Item = Arc<Object>> {
        let keys = self.claim.iter().map(|claim| claim.key());
        let pods = keys.flat_map(|key| claim_users::pods_of(self.view, key.namespace(), key.name()));
        pods.filter(|pod| pod.node.is_some() && !pod.meta.is_terminating()).cloned()
    }

    /// Has every copy know that the PV's own is the newest, in case the state ever goes back.
    fn confirm(&self, generation: u64) -> VolumeTreatment {
        let marks = VolumeMarks::of(self.volume);
        let mut treatment = VolumeTreatment::editing(VolumeEdit::new().verified().generation(generation));
        for copy in self.copies.iter().filter(|copy| !copy.marker.role.is_set_aside()) {
            let (handle, marker) = (copy.handle.clone(), &copy.marker);
            let order = if self.record.names(copy) {
                let is_due = marker.generation.is_none() || self.needs_claim(marker.claim.as_ref());
                is_due.then(|| CopyOrder::Stamp { handle, generation, claim: self.claim_record() })
            } else {
                let successor = CopySuccessor { node: self.record.node.to_owned(), generation };
                let is_due = marker.successor.is_none() && !marks.leftovers().any(|it| it == copy.node);
                is_due.then(|| CopyOrder::Supersede { handle, successor, retire: is_surplus_arrival(copy, generation) })
            };
            treatment.orders.extend(order.map(|order| (copy.node.clone(), order)));
        }
        let named = marks.standby_node;
        treatment.orders.extend(surplus_standbys(self.copies, generation, named).into_iter().map(drop_standby));

        // A state from the middle of a promotion still has the pods on the previous node, where they can never start.
        if self.record.unverified_since.is_some() {
            treatment.misplaced =
                self.bound_pods().filter(|pod| pod.node.as_deref() != Some(self.record.node)).collect();
        }
        treatment
    }

    /// Both copies may have writes that the other lacks.
    fn leave_to_person(&self, other: &StoredCopy) -> VolumeTreatment {
        let newer = if self.is_newer(other) { "a newer copy" } else { "another copy, which may be newer" };
        let keep =
            self.own().map(|own| format!(", or keep that on {} with `copepod volume adopt {}`", own.node, own.id));
        let mut treatment = VolumeTreatment::hold(format!(
            "node {} has {newer}; take it with `copepod volume adopt {}`{}",
            other.node,
            other.id,
            keep.unwrap_or_default()
        ));
        // The hold has to outlast the other node's next absence.
        let own = self.own().filter(|own| self.is_newer(other) && own.marker.successor.is_none());
        treatment.orders.extend(own.filter(|own| own.marker.generation < other.marker.generation).map(|own| {
            let successor =
                CopySuccessor { node: other.node.clone(), generation: other.marker.generation.unwrap_or(0) };
            (own.node.clone(), CopyOrder::Supersede { handle: own.handle.clone(), successor, retire: false })
        }));
        treatment
    }

    fn claim_key(&self) -> Option<&Key> {
        Some(self.claim.as_ref()?.key())
    }

    fn wait_for(&self, nodes: &[String]) -> VolumeTreatment {
        let mut named = nodes[..nodes.len().min(NAMED_MAX)].to_vec();
        let is_member = |node: &&String| self.view.object(&node_key(node)).is_some();
        let members: Vec<String> = named.iter().filter(is_member).map(|node| format!("node/{node}")).collect();
        named.extend((nodes.len() > NAMED_MAX).then(|| format!("{} more", nodes.len() - NAMED_MAX)));
        let mut parts = vec![format!("waiting for {} to report, in case a newer copy is there", named.join(", "))];
        let claim = self.claim_key();
        let verb = if named.len() == 1 { "is" } else { "are" };
        let condition = format!("if {} {verb} gone for good", named.join(" and "));
        parts.extend(way_on(&self.record, self.copies, claim).map(|fix| format!("{condition}: {fix}")));
        if !members.is_empty() {
            parts.push(format!("for a node that is gone for good, run `copepod delete {}`", members.join(" ")));
        } else if parts.len() == 1 {
            parts.push(format!("{condition}, {}", restore_hint(self.view, claim)));
        }
        let mut treatment = VolumeTreatment::hold(parts.join("; "));
        // A node that returns starts the pods of its journal. They must be on their way out by then.
        let so_far = judge(&self.record, self.copies, NodeRoll { silent: &[], is_unknown: &|_| false });
        if matches!(so_far, CopyVerdict::Elsewhere(copy) if self.is_newer(copy)) {
            treatment.misplaced = self.bound_pods().collect();
        }
        treatment
    }
}

fn mounts(pod: &Pod, claim: &str) -> bool {
    let containers =
        pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let mut mounted = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    mounted.any(|mount| persistent_volumes::claims(pod).any(|(volume, name, _)| volume == mount.name && name == claim))
}

/// Returns how to replace a volume with its backup.
fn restore_hint(view: &View, claim: Option<&Key>) -> String {
    let Some(claim) = claim else { return "restore the PVC from a backup with --overwrite".to_owned() };
    let command = repositories::restore_command(view, claim.namespace(), claim.name());
    format!("restore the PVC with `{command} --overwrite`")
}

/// How to go on with the newest of the copies that nodes have reported.
fn way_on(record: &VolumeRecord<'_>, copies: &[&StoredCopy], claim: Option<&Key>) -> Option<String> {
    let is_whole = |copy: &&StoredCopy| match copy.marker.role {
        _ if record.names(copy) => true,
        CopyRole::Arriving => false,
        CopyRole::Standby => copy.marker.standby.as_ref().is_some_and(|standby| !standby.is_damaged),
        _ => copy.marker.generation.is_some(),
    };
    let recency = |copy: &&StoredCopy| {
        let generation = copy.marker.generation.unwrap_or(record.generation);
        let taken = copy.marker.standby.as_ref().map(|standby| standby.taken);
        (generation, taken.is_none(), taken, record.names(copy))
    };
    let best = copies.iter().copied().filter(is_whole).max_by_key(recency)?;
    let standby = best.marker.standby.as_ref().filter(|standby| standby.generation >= record.generation);
    // A promotion takes a volume to another node, so a standby on the PV's own node has to be adopted.
    Some(match standby.filter(|_| best.node != record.node).zip(claim) {
        Some((standby, claim)) => format!(
            "to go on with the standby on {}, without the writes since {}, run `copepod volume promote {} -n {}`",
            best.node,
            rfc3339(standby.taken),
            claim.name(),
            claim.namespace()
        ),
        None => format!(
            "to go on with the newest copy so far, on {}, without any later writes, run `copepod volume adopt {}`",
            best.node, best.id
        ),
    })
}

/// Returns whether a move has copied this directory from the volume's present generation, so that it may expire. An
/// earlier one may have writes that a promotion or a restore has lost. A generation is the time at which it began.
fn is_surplus_arrival(copy: &StoredCopy, generation: u64) -> bool {
    let created = copy.since.and_then(|since| u64::try_from(since.as_second()).ok());
    copy.marker.role == CopyRole::Arriving && created.is_some_and(|created| created > generation)
}

/// Returns whether a standby may expire. If its source has no copy, as after a restore in place of a
/// dead node, or has lost data, it may have writes that exist nowhere else. A copy of a later generation proves nothing,
/// because it may have come from a backup or from a disk that had gone back in time.
pub fn is_covered(copy: &StoredCopy, others: &[&StoredCopy]) -> bool {
    let Some(standby) = copy.marker.standby.as_ref().filter(|it| it.has_files && !it.is_damaged) else { return true };
    if is_ahead_of_source(copy, others) {
        return false;
    }

    others.iter().any(|other| {
        other.node == standby.source
            && other.marker.role != CopyRole::Standby
            && other.marker.generation.unwrap_or(0) == standby.generation
    })
}

/// Returns whether the copy that a standby was made from has since gone back in time or lost all its files.
fn is_ahead_of_source(copy: &StoredCopy, others: &[&StoredCopy]) -> bool {
    let Some(standby) = copy.marker.standby.as_ref().filter(|it| it.has_files && !it.is_damaged) else { return false };
    others.iter().any(|other| {
        other.node == standby.source
            && other.marker.generation.unwrap_or(0) == standby.generation
            && other.covers_until.is_some_and(|until| until < standby.taken)
    })
}

/// The standbys that nobody needs of a volume whose node has it with this generation. `named` is the node that the PV
/// names for its standby. Another node's stays until that one is at least as new.
fn surplus_standbys<'a>(copies: &[&'a StoredCopy], generation: u64, named: Option<&str>) -> Vec<&'a StoredCopy> {
    let standbys = || copies.iter().copied().filter(|copy| copy.marker.role == CopyRole::Standby);
    let wanted =
        standbys().find(|copy| Some(copy.node.as_str()) == named).and_then(|copy| copy.marker.standby.as_ref());
    let covered = wanted.filter(|wanted| !wanted.is_damaged && wanted.generation == generation).map(|it| it.taken);
    let is_surplus = |copy: &&StoredCopy| match &copy.marker.standby {
        Some(standby) if standby.generation != generation => {
            standby.generation < generation && is_covered(copy, copies)
        }
        Some(_) if is_ahead_of_source(copy, copies) => false,
        Some(standby) => named.is_none_or(|named| named != copy.node && covered >= Some(standby.taken)),
        None => true,
    };
    standbys().filter(is_surplus).collect()
}

/// Whether the standby of a volume that has no PV was left by its deletion. Otherwise the state may have been restored from
/// before the PV, and the standby be all that there is.
pub fn is_of_deleted_volume(copy: &StoredCopy, others: &[&StoredCopy]) -> bool {
    let is_deleted = |other: &&StoredCopy| {
        other.marker.role == CopyRole::Deleted
            && other.marker.generation.unwrap_or(0) >= copy.marker.generation.unwrap_or(0)
    };
    copy.marker.role == CopyRole::Standby && (copy.is_empty || others.iter().any(is_deleted))
}

/// The order, and the node that it is for.
pub fn drop_standby(copy: &StoredCopy) -> (String, CopyOrder) {
    let taken = copy.marker.standby.as_ref().map(|standby| standby.taken);
    (copy.node.clone(), CopyOrder::DropStandby { handle: copy.handle.clone(), taken })
}

/// The newest copy is gone, and `own` is older. Names the newest of those that are left, and keeps it from expiring.
fn hold_outdated(
    view: &View,
    own: &StoredCopy,
    copies: &[&StoredCopy],
    claim: Option<&Key>,
    now: Timestamp,
) -> VolumeTreatment {
    let is_damaged = |copy: &StoredCopy| copy.marker.standby.as_ref().is_some_and(|standby| standby.is_damaged);
    let later =
        copies.iter().copied().filter(|copy| copy.marker.generation > own.marker.generation && !is_damaged(copy));
    // Within a generation, the volume itself was ahead of its standbys.
    let recency = |copy: &&StoredCopy| {
        let taken = copy.marker.standby.as_ref().map(|standby| standby.taken);
        (copy.marker.generation, taken.is_none(), taken)
    };
    let best = later.max_by_key(recency).unwrap_or(own);

    // A copy that was never set aside does not record when its writes ended.
    let written_until = match &best.marker.standby {
        Some(standby) => Some(standby.taken),
        None => best.since.filter(|_| best.marker.role.is_set_aside()),
    };
    let after = written_until.map(|time| format!(" from after {}", rfc3339(time))).unwrap_or_default();
    let mut treatment = VolumeTreatment::hold(format!(
        "no node has its newest copy, so try to bring that back. If you have a backup{after}, you can {}. Otherwise, \
         continue with the newest copy that is left, on {}: `copepod volume adopt {}`",
        restore_hint(view, claim),
        best.node,
        best.id
    ));
    // Told of the successor again, a node renews the copy that it has set aside, unless it has one that is not.
    let has_live = copies.iter().any(|copy| copy.node == best.node && !copy.marker.role.is_set_aside());
    let is_due = best.expires.is_some_and(|end| end.as_second() - now.as_second() < RENEW_BELOW_SECONDS);
    if let Some(successor) = best.marker.successor.clone().filter(|_| is_due && !has_live) {
        let order = CopyOrder::Supersede { handle: best.handle.clone(), successor, retire: false };
        treatment.orders.push((best.node.clone(), order));
    }
    treatment
}

#[cfg(test)]
mod tests {
    use copepod_api::volume_copies::{CopyMarker, StandbyMarker};
    use serde_json::json;

    use super::*;

    fn hold_of(treatment: &VolumeTreatment) -> String {
        VolumeMarks::of(&treatment.edit.patch()).held.unwrap().to_owned()
    }

    fn copy_on(node: &str, role: CopyRole, generation: u64) -> StoredCopy {
        let successor = role.expires().then(|| CopySuccessor { node: "n1".to_owned(), generation: 9 });
        StoredCopy {
            id: format!("id-{node}"),
            node: node.to_owned(),
            marker: CopyMarker { role, generation: Some(generation), successor, ..CopyMarker::default() },
            expires: role.expires().then(|| Timestamp::from_second(24 * 3600).unwrap()),
            ..StoredCopy::default()
        }
    }

    fn standby_on(node: &str, generation: u64, second: i64) -> StoredCopy {
        let mut copy = copy_on(node, CopyRole::Standby, generation);
        let taken = Timestamp::from_second(second).unwrap();
        copy.marker.standby = Some(StandbyMarker { generation, taken, ..StandbyMarker::default() });
        copy
    }

    #[test]
    fn a_standby_is_dropped_only_for_something_at_least_as_new() {
        let copies =
            [standby_on("n2", 5, 100), standby_on("n3", 5, 200), standby_on("n4", 4, 300), standby_on("n5", 6, 50)];
        let surplus = |named: Option<&str>| -> Vec<String> {
            let found = surplus_standbys(&Vec::from_iter(&copies), 5, named);
            found.into_iter().map(|copy| copy.node.clone()).collect()
        };
        assert_eq!(surplus(Some("n2")), ["n4"]);
        assert_eq!(surplus(Some("n3")), ["n2", "n4"]);
        assert_eq!(surplus(Some("n9")), ["n4"]);
        assert_eq!(surplus(None), ["n2", "n3", "n4"]);
    }

    #[test]
    fn an_earlier_standby_stays_unless_its_source_has_the_writes() {
        let mut standby = standby_on("n3", 5, 100);
        let marker = standby.marker.standby.as_mut().unwrap();
        marker.source = "n2".to_owned();
        marker.has_files = true;
        let restored = copy_on("n1", CopyRole::Live, 9);
        let is_dropped = |other: StoredCopy| !surplus_standbys(&[&standby, &restored, &other], 9, None).is_empty();
        assert!(is_dropped(copy_on("n2", CopyRole::Moved, 5)));
        assert!(!is_dropped(copy_on("n2", CopyRole::Moved, 4)));
        assert!(!is_dropped(copy_on("n2", CopyRole::Live, 9)));
        assert!(!is_dropped(copy_on("n4", CopyRole::Moved, 5)));
    }

    #[test]
    fn a_standby_stays_if_its_source_has_gone_back_in_time() {
        let mut standby = standby_on("n3", 5, 100);
        let marker = standby.marker.standby.as_mut().unwrap();
        marker.source = "n2".to_owned();
        marker.has_files = true;

        for (role, generation) in [(CopyRole::Live, 5), (CopyRole::Moved, 9)] {
            for (second, n_dropped) in [(99, 0), (100, 1)] {
                let source = StoredCopy { covers_until: Timestamp::from_second(second).ok(), ..copy_on("n2", role, 5) };
                assert_eq!(surplus_standbys(&[&standby, &source], generation, None).len(), n_dropped, "{role:?}");
            }
        }
    }

    #[test]
    fn a_volume_is_marked_as_missing_only_if_it_has_existed() {
        let marked = |created: bool| {
            let mut volume = json!({"metadata": {"name": "pv", "uid": "pv"}});
            VolumeEdit::new().created(created).apply(&mut volume);
            let objects = [
                (Key::new(copepod_api::resource::PERSISTENT_VOLUMES, "", "pv"), volume),
                (node_key("n1"), json!({"metadata": {"name": "n1", "uid": "n1"}})),
            ];
            let revision = copepod_api::Revision(1);
            let objects = objects
                .map(|(key, value)| Object::store(key, &copepod_api::EncodedObject::encode(&value), revision).unwrap());
            let view = View::restore(revision, Timestamp::UNIX_EPOCH, objects);
            let volume = view.get::<PersistentVolume>("", "pv").unwrap();
            let record = VolumeRecord { node: "n1", handle: "pv", generation: 0, unverified_since: None };
            let case = VolumeCase { view: &view, now: view.at(), volume: &volume, claim: None, record, copies: &[] };
            [CopyVerdict::Lost, CopyVerdict::Current { generation: 0 }]
                .map(|verdict| VolumeMarks::of(&case.treat(verdict).edit.patch()).missing_on.map(str::to_owned))
        };
        assert_eq!(marked(true), [Some("n1".to_owned()), None]);
        assert_eq!(marked(false), [None, None]);
    }

    #[test]
    fn a_wait_names_the_command_for_the_newest_copy() {
        let record = VolumeRecord { node: "n1", handle: "", generation: 0, unverified_since: Some(9) };
        let claim = Key::new(copepod_api::resource::PERSISTENT_VOLUME_CLAIMS, "shop", "data");
        let own = copy_on("n1", CopyRole::Live, 0);
        let beside = |standby: StoredCopy| way_on(&record, &[&own, &standby], Some(&claim)).unwrap();
        assert!(beside(standby_on("n3", 5, 100)).ends_with("`copepod volume promote data -n shop`"));
        assert!(beside(standby_on("n3", 0, 100)).ends_with("`copepod volume adopt id-n1`"));
        assert!(beside(standby_on("n1", 5, 100)).contains("`copepod volume adopt "));
        assert_eq!(way_on(&record, &[], Some(&claim)), None);
    }

    #[test]
    fn a_standby_without_a_pv_stays_unless_the_volume_is_known_to_be_deleted() {
        let standby = standby_on("n2", 5, 100);
        let beside = |role: CopyRole, generation: u64| {
            is_of_deleted_volume(&standby, &[&standby, &copy_on("n1", role, generation)])
        };
        assert!(beside(CopyRole::Deleted, 5));
        assert!(
            !beside(CopyRole::Deleted, 4) && !beside(CopyRole::Live, 5) && !is_of_deleted_volume(&standby, &[&standby])
        );
    }

    #[test]
    fn a_hold_names_no_standby_that_is_damaged_or_behind_another_copy() {
        let own = copy_on("n1", CopyRole::Live, 2);
        let moved = copy_on("n2", CopyRole::Moved, 3);
        let [recent, stale] = [standby_on("n3", 3, 200), standby_on("n4", 3, 100)];
        let mut damaged = standby_on("n5", 4, 300);
        damaged.marker.standby.as_mut().unwrap().is_damaged = true;
        let names = |copies: &[&StoredCopy], id: &str| {
            let treatment = hold_outdated(&View::default(), &own, copies, None, Timestamp::UNIX_EPOCH);
            hold_of(&treatment).contains(id)
        };
        assert!(names(&[&own, &moved, &recent, &damaged], "id-n2"));
        assert!(names(&[&own, &recent, &stale], "id-n3"));
    }

    #[test]
    fn a_hold_says_which_backup_is_better_than_the_copy_that_is_left() {
        let claim = Key::new(copepod_api::resource::PERSISTENT_VOLUME_CLAIMS, "shop", "data");
        let own = copy_on("n1", CopyRole::Live, 2);
        let standby = standby_on("n3", 3, 120);

        let hint =
            hold_of(&hold_outdated(&View::default(), &own, &[&own, &standby], Some(&claim), Timestamp::UNIX_EPOCH));
        assert!(hint.contains("a backup from after 1970-01-01T00:02:00Z"), "{hint}");
        // This cluster has no schedule, so `volume restore` would find no repository.
        assert!(hint.contains("`copepod restore BACKUP -n shop --volumes metadata.name=data --overwrite`"), "{hint}");
    }

    #[test]
    fn a_hold_names_and_renews_the_newest_copy_that_is_left() {
        let own = copy_on("n1", CopyRole::Live, 2);
        let [older, newer, newest] = [("n2", 1), ("n3", 3), ("n4", 4)].map(|(on, it)| copy_on(on, CopyRole::Moved, it));
        let treat = |copies: &[&StoredCopy], hour: i64| {
            let treatment =
                hold_outdated(&View::default(), &own, copies, None, Timestamp::from_second(hour * 3600).unwrap());
            let renewed: Vec<String> = treatment.orders.iter().map(|(node, _)| node.clone()).collect();
            (hold_of(&treatment), renewed)
        };
        let (why, renewed) = treat(&[&own, &older], 2);
        assert!(why.ends_with("on n1: `copepod volume adopt id-n1`") && renewed.is_empty(), "{why}");
        let (why, renewed) = treat(&[&own, &newest, &older, &newer], 0);
        assert!(why.ends_with("on n4: `copepod volume adopt id-n4`") && renewed.is_empty(), "{why}");
        assert_eq!(treat(&[&own, &newest, &newer], 2).1, ["n4"]);
    }
}
