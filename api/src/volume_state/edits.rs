//! Changes the marks of a PV and of a claim.
//!
//! A setter has the name of the field of `VolumeMarks` or `ClaimMarks` that it writes, and `None` removes the mark. If a
//! mark is set twice, the later value wins.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};

use super::{
    keys,
    marks::{Annotated, RestoreHold, VolumeMarks},
};
use crate::{Object, Request, Timestamp, User, json::set_field, patch, persistent_volumes, time};

/// A change to a local PV.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct VolumeEdit {
    marks: MarkChanges,
    node: Option<String>,
}

/// A change to the marks of a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct ClaimEdit {
    marks: MarkChanges,
}

impl VolumeEdit {
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the copy with this generation on `node` the volume, and lifts the holds that doubted the previous copy.
    pub fn switch_to(self, node: &str, generation: u64) -> Self {
        self.node(node).generation(generation).created(true).verified().end_promotion()
    }

    /// Holds the volume until `node` has made its standby the volume. Call this after `switch_to`.
    pub fn begin_promotion(self, node: &str) -> Self {
        let why = format!("its copy on {node} is being promoted; `copepod volume list` shows all copies");
        self.set(keys::PROMOTING_KEY, Some("true")).held(Some(&why)).standby_node(None)
    }

    /// Like `begin_promotion`, but rules out a standby that is older than `taken`. The time is the value of the mark.
    pub fn begin_promotion_of(self, node: &str, taken: Timestamp) -> Self {
        self.begin_promotion(node).set(keys::PROMOTING_KEY, Some(&taken.to_string()))
    }

    pub fn end_promotion(self) -> Self {
        self.set(keys::PROMOTING_KEY, None).held(None)
    }

    pub fn end_move(self) -> Self {
        self.move_id(None).moving_to(None)
    }

    /// Records that the PV points to the newest copy.
    pub fn verified(self) -> Self {
        self.held(None).unverified_since(None).missing_on(None)
    }

    /// Holds a volume of a restored state until its newest copy is found. The operation that was under way is
    /// forgotten, and so are the leftovers, because one of them may be the newest copy by now.
    pub fn state_restored(self, generation: u64) -> Self {
        let why = "the cluster's state was restored, and the nodes have not reported their copies yet";
        let forgotten = self.operation(None).end_move().end_promotion().leftovers([]);
        forgotten.unverified_since(Some(generation)).held(Some(why))
    }

    /// Points the PV to a node, and changes no mark.
    pub fn node(mut self, node: &str) -> Self {
        self.node = Some(node.to_owned());
        self
    }

    pub fn generation(self, generation: u64) -> Self {
        self.set(keys::GENERATION_KEY, (generation > 0).then(|| generation.to_string()).as_deref())
    }

    pub fn created(self, is_created: bool) -> Self {
        self.set(keys::CREATED_KEY, Some(&is_created.to_string()))
    }

    pub fn unverified_since(self, generation: Option<u64>) -> Self {
        self.set(keys::UNVERIFIED_KEY, generation.map(|generation| generation.to_string()).as_deref())
    }

    /// Records where and when the last move left the old copy. Only people read this mark.
    pub fn moved_from(self, node: &str, at: Timestamp) -> Self {
        self.set(keys::MOVED_FROM_KEY, Some(&format!("{node} {}", time::rfc3339(at))))
    }

    pub fn leftovers<'a>(self, nodes: impl IntoIterator<Item = &'a str>) -> Self {
        let nodes = Vec::from_iter(BTreeSet::from_iter(nodes)).join(",");
        self.set(keys::LEFTOVERS_KEY, (!nodes.is_empty()).then_some(nodes.as_str()))
    }

    /// Sets the leftovers to those of `current`, with one node removed and optionally one added.
    pub fn leftovers_with<'a>(self, current: &VolumeMarks<'a>, without: &str, with: Option<&'a str>) -> Self {
        self.leftovers(current.leftovers().filter(|node| *node != without).chain(with))
    }

    pub fn operation(self, name: Option<&str>) -> Self {
        self.set(keys::OPERATION_KEY, name)
    }

    pub fn move_id(self, id: Option<&str>) -> Self {
        self.set(keys::MOVE_KEY, id)
    }

    pub fn moving_to(self, node: Option<&str>) -> Self {
        self.set(keys::MOVING_TO_KEY, node)
    }

    pub fn returns_to(self, node: Option<&str>) -> Self {
        self.set(keys::RETURNS_TO_KEY, node)
    }

    pub fn held(self, why: Option<&str>) -> Self {
        self.set(keys::HELD_KEY, why)
    }

    pub fn missing_on(self, node: Option<&str>) -> Self {
        self.set(keys::MISSING_ON_KEY, node)
    }

    pub fn adopted_from(self, volume: Option<&str>) -> Self {
        self.set(keys::ADOPTED_FROM_KEY, volume)
    }

    pub fn standby_node(self, node: Option<&str>) -> Self {
        self.set(keys::STANDBY_NODE_KEY, node)
    }

    /// Whether the edit would change this volume.
    pub fn changes(&self, volume: &PersistentVolume) -> bool {
        let current = volume.spec.as_ref().and_then(persistent_volumes::local).map(|(node, _)| node);
        differ(&self.marks, volume) || self.node.as_deref().is_some_and(|node| current != Some(node))
    }

    /// Returns the edit as an unconditional JSON merge patch.
    pub fn patch(&self) -> Value {
        let mut patch = json!({"metadata": {"annotations": self.marks}});
        if let Some(node) = &self.node {
            set_field(&mut patch, ["spec", "nodeAffinity"], persistent_volumes::affinity_to(node));
        }
        patch
    }

    /// Returns a request that is refused if the volume has changed since it was read.
    pub fn request(&self, user: &User, volume: &Object) -> Request {
        Request::merge::<PersistentVolume>(
            user,
            volume.key.namespace(),
            volume.key.name(),
            conditional(self.patch(), volume),
        )
    }

    /// Applies the edit to the JSON of a volume.
    pub fn apply(&self, volume: &mut Value) {
        *volume = patch::merge(volume.take(), &self.patch());
    }

    fn set(mut self, key: &'static str, value: Option<&str>) -> Self {
        self.marks.insert(key, value.map(str::to_owned));
        self
    }
}

impl ClaimEdit {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn restore(self, hold: Option<RestoreHold>) -> Self {
        self.set(keys::AWAITS_RESTORE_KEY, hold.map(RestoreHold::as_str))
    }

    pub fn adopts(self, copy: Option<&str>) -> Self {
        self.set(keys::ADOPT_KEY, copy)
    }

    pub fn standby_node(self, node: Option<&str>) -> Self {
        self.set(keys::STANDBY_NODE_KEY, node)
    }

    pub fn standby_interval(self, interval: Option<&str>) -> Self {
        self.set(keys::STANDBY_INTERVAL_KEY, interval)
    }

    /// Whether the edit would change this claim.
    pub fn changes(&self, claim: &impl Annotated) -> bool {
        differ(&self.marks, claim)
    }

    /// Returns the edit as an unconditional JSON merge patch.
    pub fn patch(&self) -> Value {
        json!({"metadata": {"annotations": self.marks}})
    }

    /// Returns a request that is refused if the claim has changed since it was read.
    pub fn request(&self, user: &User, claim: &Object) -> Request {
        Request::merge::<PersistentVolumeClaim>(
            user,
            claim.key.namespace(),
            claim.key.name(),
            conditional(self.patch(), claim),
        )
    }

    /// Applies the edit to the JSON of a claim.
    pub fn apply(&self, claim: &mut Value) {
        *claim = patch::merge(claim.take(), &self.patch());
    }

    fn set(mut self, key: &'static str, value: Option<&str>) -> Self {
        self.marks.insert(key, value.map(str::to_owned));
        self
    }
}

/// New values by the names of their annotations.
type MarkChanges = BTreeMap<&'static str, Option<String>>;

fn differ(marks: &MarkChanges, object: &impl Annotated) -> bool {
    marks.iter().any(|(key, value)| object.annotation(key) != value.as_deref())
}

fn conditional(mut patch: Value, object: &Object) -> Value {
    set_field(&mut patch, ["metadata", "resourceVersion"], json!(object.revision.to_string()));
    patch
}
