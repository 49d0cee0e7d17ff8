//! Operations on volumes: make this source the data of these claims on that node, with this consent to lose writes.
//!
//! A move, a standby, a promotion, an adoption and a restore are each one VolumeOperation. Only servers write these
//! objects, after they have authorized the request. `copepod-volume-operations` decides their steps.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    Key, Object, Resource, Timestamp,
    hazards::{Hazard, HazardKind},
    standby::PlannedPromotion,
    volume_moves::{DiskSpace, MoveRequest},
};

/// The group and the resource that a CustomResourceDefinition defines in every cluster.
pub const VOLUME_OPERATIONS: Resource = Resource::known("copepod.io", "volumeoperations");

/// Where clients post an `OperationRequest`.
pub const START_OPERATION_PATH: &str = "/copepod/v1/volume-operations";

/// Returns where clients post to cancel an operation.
pub fn cancellation_path(namespace: &str, name: &str) -> String {
    format!("{START_OPERATION_PATH}/{namespace}/{name}/cancel")
}

/// Asks the leader to create an operation, or to say what it would do.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OperationRequest {
    pub namespace: String,
    pub spec: OperationSpec,
    pub dry_run: bool,
}

/// The response to an `OperationRequest`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StartedOperation {
    /// It is empty after a dry run.
    pub name: String,
    /// The result of a dry run. The first line is the outcome, and each further line is a note about it.
    pub message: String,
    /// After a dry run: the running pods that a restore would restart.
    pub pods: Vec<String>,
    /// After a dry run: its notes, which a client of the previous release shows in place of the hazards.
    pub warnings: Vec<String>,
    /// After a dry run: the harms that the consent in the spec does not cover.
    pub hazards: Vec<Hazard>,
}

/// An object of the kind VolumeOperation.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct StoredOperation {
    pub metadata: OperationMetadata,
    pub spec: OperationSpec,
    #[serde(default)]
    pub status: OperationStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OperationMetadata {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub resource_version: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OperationSpec {
    /// A move and an adoption add the other claims of their group. A client sends the data of the first claim first.
    pub claims: Vec<String>,
    pub source: OperationSource,
    /// For an adoption by several claims: the ID of a copy for each claim after the first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_copies: Vec<String>,
    /// The target. Without it, a move chooses a node, and a restore uses that of the volume, its group or the backup.
    pub node: Option<String>,
    pub consent: OperationConsent,
    /// For a restore: what each claim gets, by its name. If this is empty, each PV gets its own data from the backup.
    pub restored: BTreeMap<String, RestoredClaim>,
    /// For a move: what a plan has measured, which saves a walk over all files.
    pub size: Option<DiskSpace>,
    pub budgets: BudgetPolicy,
    /// The operation keeps a standby: it repeats `Fill`, and excludes no other operation.
    pub repeats: bool,
    /// The user, or the part of the cluster, that has asked for it.
    pub requested_by: String,
    /// It has no effect once the switch is stored.
    pub cancel: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub enum OperationSource {
    /// The volumes themselves.
    #[default]
    Live,
    /// Their standbys on the target.
    Standby,
    /// A copy that `copepod volume list` shows.
    Copy { id: String },
    /// A backup in the repository of a schedule.
    Backup { schedule: String, id: String },
    /// A backup that a client reads. Its connection is its lease: without it, the operation fails.
    Client,
}

/// What the user has agreed to lose.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OperationConsent {
    /// The copies on this node are given up. A promotion requires it, and so does a restore that changes nodes.
    pub gives_up_node: Option<String>,
    /// Writes from this time on may be lost. The promotion of a standby requires it.
    pub loses_writes_since: Option<Timestamp>,
    /// The PVs that the user was shown, if any. The operation fails if the claims have others.
    pub volumes: Vec<String>,
    /// A restore may replace files.
    pub overwrite: bool,
    /// A restore may restart the pods that use the volumes. A volume of NFS or CSI is instead written through its pod.
    pub in_use: bool,
    /// A restore deletes the old files first, and so cannot be cancelled.
    pub discard_old_files: bool,
    /// An adoption is refused unless the copy has the last writes to its PV.
    pub only_last_files: bool,
}

/// A claim as a backup has it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RestoredClaim {
    pub namespace: String,
    pub name: String,
    /// It must be exact if the old files are discarded.
    pub size: DiskSpace,
    /// The node, the labels and the spec of a PVC that has to be created.
    pub node: String,
    pub labels: BTreeMap<String, String>,
    pub spec: Value,
}

/// What a move does if a disruption budget refuses the eviction of its pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BudgetPolicy {
    #[default]
    Wait,
    /// The move fails after ten minutes.
    TimeOut,
    DeletePods,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OperationPhase {
    /// It is being planned, and has changed nothing.
    #[default]
    Pending,
    /// The target receives the data.
    Fill,
    /// The pods stop.
    Hold,
    /// The target receives the last writes.
    Final,
    /// The target's copy becomes the volume. From here on, the operation cannot be cancelled.
    Switch,
    /// The pods start on the target.
    Arrive,
    Done,
    Failed,
    Cancelled,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OperationStatus {
    pub phase: OperationPhase,
    /// When the phase began.
    pub since: Option<Timestamp>,
    /// What the operation is doing or waiting for, and in the end its outcome.
    pub message: String,
    /// The most recent messages before the outcome, so that a watcher misses none.
    pub steps: Vec<String>,
    /// The number of steps so far, including those that `steps` no longer has.
    pub n_steps: usize,
    /// How far a transfer is.
    pub progress: String,
    /// Warnings about the outcome, and what the node has remarked about a restore.
    pub notes: Vec<String>,
    /// After a failure: whether a node or a repository could not be reached, so that another attempt may succeed.
    pub is_retryable: bool,
    pub members: Vec<OperationMember>,
    pub from: String,
    pub to: String,
    pub size: DiskSpace,
    /// The generation of the target's copies.
    pub generation: u64,
    /// The time of the standby that is promoted.
    pub taken: Option<Timestamp>,
    /// It rises when the transfer begins anew. The results of earlier attempts do not count.
    pub attempt: u32,
    /// A move updates the standbys on its target instead of copying all files.
    pub uses_standby: bool,
    /// The uids of the pods that were told to stop; `None` before that.
    pub stopping: Option<Vec<String>>,
    /// The uids of the pods without a controller that the user was warned of.
    pub bare_pods: Vec<String>,
    /// The manifests of the pods without a controller that a restore has deleted, and has yet to create again.
    pub recreated_pods: Vec<Value>,
    /// How many pods have to become ready after a move or a restore.
    pub n_expected_pods: usize,
    /// Why a move is taking the volumes back to their previous node.
    pub returns_because: Option<String>,
    /// The PV that the copy of the spec belonged to.
    pub adopted_from: String,
}

/// A claim that an operation works on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OperationMember {
    pub claim: String,
    /// The name of its PV; empty until it has one.
    pub volume: String,
    /// The size of the data that a restore writes.
    pub size: DiskSpace,
    /// Whether its pods were waiting for a restore before, in any case or only if the volume is lost.
    pub was_held: bool,
    pub was_held_if_lost: bool,
    /// The restore has created the claim.
    pub is_new: bool,
    /// The node that keeps the restored files aside until the switch. Without one, the switch ends their transfer.
    pub staged_on: Option<String>,
    /// That node has all of the files.
    pub is_filled: bool,
    /// The copy that the claim adopts along with that of the spec.
    pub sibling: Option<SiblingCopy>,
}

/// A copy from the same moment as the one that an adoption was requested for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiblingCopy {
    pub id: String,
    /// The PV that it belonged to.
    pub handle: String,
}

impl StartedOperation {
    /// Returns whether accepting the hazards means consenting to a restart of pods.
    pub fn has_downtime(&self) -> bool {
        self.hazards.iter().any(|hazard| hazard.id.is_of(HazardKind::Downtime))
    }
}

impl StoredOperation {
    /// Returns `None` for an object that this version cannot read.
    pub fn of(object: &Object) -> Option<StoredOperation> {
        object.part().ok()
    }

    pub fn key(&self) -> Key {
        Key::new(VOLUME_OPERATIONS, self.metadata.namespace.as_str(), self.metadata.name.as_str())
    }

    /// Returns whether the operation keeps all others away from a claim of its namespace.
    pub fn owns(&self, claim: &str) -> bool {
        !self.spec.repeats
            && (OperationPhase::Fill..=OperationPhase::Switch).contains(&self.status.phase)
            && self.status.members.iter().any(|member| member.claim == claim)
    }

    /// Lists the claims of an adoption, each with the ID of its copy.
    pub fn adoptions(&self) -> impl Iterator<Item = (&str, &str)> {
        let requested = match (&self.spec.source, self.spec.claims.first()) {
            (OperationSource::Copy { id }, Some(claim)) => Some((claim.as_str(), id.as_str())),
            _ => None,
        };
        let members = self.status.members.iter();
        let siblings = members.filter_map(|member| Some((member.claim.as_str(), member.sibling.as_ref()?.id.as_str())));
        requested.into_iter().chain(siblings)
    }

    /// Returns the ID of the copy that this operation gives to a claim of its namespace.
    pub fn copy_for(&self, claim: &str) -> Option<&str> {
        self.adoptions().find(|(own, _)| *own == claim).map(|(_, id)| id)
    }

    /// Returns whether this operation gives the copy to any claim.
    pub fn adopts(&self, copy: &str) -> bool {
        self.adoptions().any(|(_, id)| id == copy)
    }

    pub fn can_be_cancelled(&self) -> bool {
        self.status.phase < OperationPhase::Switch && self.status.returns_because.is_none()
    }
}

impl OperationSpec {
    pub fn of_move(request: &MoveRequest) -> OperationSpec {
        OperationSpec {
            claims: request.claims.clone(),
            node: request.to.clone(),
            size: request.size,
            ..OperationSpec::default()
        }
    }

    /// Returns `None` for a plan without a source.
    pub fn of_promotion(planned: &PlannedPromotion) -> Option<OperationSpec> {
        let chosen = planned.source.clone()?;
        let source = match chosen.backup {
            Some((schedule, id)) => OperationSource::Backup { schedule, id },
            None => OperationSource::Standby,
        };
        let consent = OperationConsent {
            gives_up_node: Some(planned.from.clone()),
            loses_writes_since: Some(chosen.taken),
            volumes: planned.volumes.clone(),
            ..OperationConsent::default()
        };

        let claims = planned.claims.clone();
        Some(OperationSpec { claims, source, node: Some(chosen.node), consent, ..OperationSpec::default() })
    }

    pub fn of_adoption(claim: &str, id: &str) -> OperationSpec {
        let source = OperationSource::Copy { id: id.to_owned() };
        OperationSpec { claims: vec![claim.to_owned()], source, ..OperationSpec::default() }
    }

    /// Returns what people call the operation.
    pub fn noun(&self) -> &'static str {
        match self.source {
            OperationSource::Live if self.repeats => "standby",
            OperationSource::Live => "move",
            OperationSource::Copy { .. } => "adoption",
            _ if self.is_promotion() => "promotion",
            _ => "restore",
        }
    }

    pub fn is_promotion(&self) -> bool {
        match self.source {
            OperationSource::Standby => true,
            OperationSource::Backup { .. } => self.restored.is_empty(),
            _ => false,
        }
    }
}

impl OperationPhase {
    pub fn has_ended(self) -> bool {
        self >= OperationPhase::Done
    }
}

impl OperationStatus {
    /// Returns the steps that are new to a watcher who last saw this value of `n_steps`.
    pub fn steps_after(&self, n_seen: usize) -> &[String] {
        let n_new = self.n_steps.saturating_sub(n_seen);
        &self.steps[self.steps.len().saturating_sub(n_new)..]
    }
}
