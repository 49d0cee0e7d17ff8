//! Reads the marks of a PV and of a claim.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::Value;

use super::keys;
use crate::{Object, Timestamp, TypedObject};

/// Stands for a generation that cannot be parsed. It is later than any real one, and leaves room for successors.
const UNREADABLE_GENERATION: u64 = u64::MAX / 2;

/// A PV or a claim in any of its forms: stored, typed or JSON.
pub trait Annotated {
    fn annotation(&self, name: &str) -> Option<&str>;
}

/// What the annotations of a local PV say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeMarks<'a> {
    /// The name of the operation that owns the volume, in the namespace of its claim. Version 0.3.0 records no owner.
    pub operation: Option<&'a str>,
    /// The generation of the current copy.
    pub generation: u64,
    /// Whether the directory has ever existed. If so, the node never creates an empty one in its place. Early versions
    /// did not record this.
    pub created: Option<bool>,
    /// The ID of the move that is under way.
    pub move_id: Option<&'a str>,
    /// The target node during the last step of a move, in which no pod gets the volume.
    pub moving_to: Option<&'a str>,
    /// The node on which evicted pods may start again although it is cordoned.
    pub returns_to: Option<&'a str>,
    /// The PV points to its standby's node, which has yet to make the standby the volume.
    pub is_promoting: bool,
    /// The standby that is being promoted must be at least this recent. Version 0.3.0 records no time.
    pub promoted_time: Option<Timestamp>,
    /// Why no pod gets the volume, and what to do about it.
    pub held: Option<&'a str>,
    /// The generation at which the cluster's state was restored. It is set until the newest copy is found.
    pub unverified_since: Option<u64>,
    /// The node on which the leader found the directory missing.
    pub missing_on: Option<&'a str>,
    /// The name of the PV whose files this volume has adopted, for example after an undo.
    pub adopted_from: Option<&'a str>,
    /// The node of the standby. It is set before that node gets any data.
    pub standby_node: Option<&'a str>,
    leftovers: &'a str,
}

/// What the annotations of a claim say about its volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClaimMarks<'a> {
    /// The unused copy whose files the claim requests, by its ID or by its previous PV. The claim's pods wait.
    pub adopts: Option<&'a str>,
    pub restore: Option<RestoreHold>,
    /// Repeats the PV's mark for users who cannot read PVs.
    pub standby_node: Option<&'a str>,
    /// The standby interval in effect, or `none`. Every claim that has a standby status has this mark.
    pub standby_interval: Option<&'a str>,
}

/// When the pods of a claim wait for data from a backup. A database that found an empty directory would initialise it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreHold {
    /// Pods wait if the node does not have the volume's directory.
    IfLost,
    /// Pods wait in any case, because a restore has begun.
    UntilDone,
}

impl<'a> VolumeMarks<'a> {
    pub fn of(volume: &'a impl Annotated) -> VolumeMarks<'a> {
        let unverified = volume.annotation(keys::UNVERIFIED_KEY);
        VolumeMarks {
            operation: volume.annotation(keys::OPERATION_KEY),
            generation: volume.annotation(keys::GENERATION_KEY).and_then(|text| text.parse().ok()).unwrap_or(0),
            created: volume.annotation(keys::CREATED_KEY).map(|text| text == "true"),
            move_id: volume.annotation(keys::MOVE_KEY),
            moving_to: volume.annotation(keys::MOVING_TO_KEY),
            returns_to: volume.annotation(keys::RETURNS_TO_KEY),
            is_promoting: volume.annotation(keys::PROMOTING_KEY).is_some(),
            promoted_time: volume.annotation(keys::PROMOTING_KEY).and_then(|text| text.parse().ok()),
            held: volume.annotation(keys::HELD_KEY),
            unverified_since: unverified.map(|text| text.parse().unwrap_or(UNREADABLE_GENERATION)),
            missing_on: volume.annotation(keys::MISSING_ON_KEY),
            adopted_from: volume.annotation(keys::ADOPTED_FROM_KEY),
            standby_node: volume.annotation(keys::STANDBY_NODE_KEY),
            leftovers: volume.annotation(keys::LEFTOVERS_KEY).unwrap_or_default(),
        }
    }

    /// Whether the directory is known to have existed.
    pub fn is_created(&self) -> bool {
        self.created == Some(true)
    }

    /// Lists the nodes on which an operation may have left a copy that is not in use.
    pub fn leftovers(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.leftovers.split(',').filter(|node| !node.is_empty())
    }

    /// Whether a move may be sending the volume to this node. A move lists its target as a leftover from the start.
    pub fn may_arrive_on(&self, node: &str) -> bool {
        self.move_id.is_some() && self.leftovers().any(|target| target == node)
    }

    /// Whether the two differ in where the files are, or in what is being done with them.
    pub fn differs_about_files(&self, other: &VolumeMarks<'_>) -> bool {
        self.operation != other.operation
            || self.generation != other.generation
            || self.move_id != other.move_id
            || self.is_promoting != other.is_promoting
            || self.held != other.held
            || self.unverified_since != other.unverified_since
            || self.standby_node != other.standby_node
    }

    /// Explains why no pod may start with this volume now. `claim` is the name of its claim.
    pub fn pod_hold(&self, claim: &str) -> Option<String> {
        if let Some(why) = self.held {
            return Some(format!("the volume of persistentvolumeclaim {claim:?} is held: {why}"));
        }
        let node = self.moving_to?;
        Some(format!("persistentvolumeclaim {claim:?} is being moved to node {node}"))
    }
}

impl<'a> ClaimMarks<'a> {
    pub fn of(claim: &'a impl Annotated) -> ClaimMarks<'a> {
        ClaimMarks {
            adopts: claim.annotation(keys::ADOPT_KEY),
            restore: claim.annotation(keys::AWAITS_RESTORE_KEY).map(RestoreHold::parse),
            standby_node: claim.annotation(keys::STANDBY_NODE_KEY),
            standby_interval: claim.annotation(keys::STANDBY_INTERVAL_KEY),
        }
    }

    /// Whether a restore has begun and has not finished.
    pub fn is_restoring(&self) -> bool {
        self.restore == Some(RestoreHold::UntilDone)
    }

    /// Explains why the pods of the claim with this name wait for an adoption, if they do.
    pub fn adoption_hold(&self, claim: &str) -> Option<String> {
        let copy = self.adopts?;
        Some(format!(
            "persistentvolumeclaim {claim:?} waits for the files of the copy {copy}; to go on without, remove its \
             annotation {}",
            keys::ADOPT_KEY
        ))
    }

    /// Whether a step of a JSON patch, which writes `value` at `path`, makes a claim request an adoption.
    pub fn is_adoption_patch(path: &str, value: &Value) -> bool {
        path.replace("~1", "/").ends_with(keys::ADOPT_KEY) || value[keys::ADOPT_KEY].is_string()
    }
}

impl RestoreHold {
    /// Returns the annotation's name, for messages that tell a user how to lift the hold.
    pub const fn annotation_name() -> &'static str {
        keys::AWAITS_RESTORE_KEY
    }

    pub(super) fn as_str(self) -> &'static str {
        match self {
            RestoreHold::IfLost => "if-lost",
            RestoreHold::UntilDone => "until-done",
        }
    }

    /// An unknown value counts as the stricter hold.
    fn parse(text: &str) -> RestoreHold {
        if text == RestoreHold::IfLost.as_str() { RestoreHold::IfLost } else { RestoreHold::UntilDone }
    }
}

impl Annotated for Object {
    fn annotation(&self, name: &str) -> Option<&str> {
        self.meta.annotations.get(name)
    }
}

impl Annotated for std::sync::Arc<Object> {
    fn annotation(&self, name: &str) -> Option<&str> {
        self.meta.annotations.get(name)
    }
}

impl<T> Annotated for TypedObject<T> {
    fn annotation(&self, name: &str) -> Option<&str> {
        self.meta().annotations.get(name)
    }
}

impl Annotated for PersistentVolume {
    fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.as_ref()?.get(name).map(String::as_str)
    }
}

impl Annotated for PersistentVolumeClaim {
    fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.as_ref()?.get(name).map(String::as_str)
    }
}

impl Annotated for Value {
    fn annotation(&self, name: &str) -> Option<&str> {
        self["metadata"]["annotations"][name].as_str()
    }
}

impl<T: Annotated> Annotated for &T {
    fn annotation(&self, name: &str) -> Option<&str> {
        T::annotation(self, name)
    }
}
