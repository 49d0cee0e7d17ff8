//! Collects one step of an operation: its next status, and the requests that are committed with it.

use std::time::Duration;

use copepod_api::{
    Request, RequestAction, TypedObject,
    hazards::Hazard,
    json::set_field,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    persistent_volumes::SELECTED_NODE_ANNOTATION,
    volume_copies::CopyClaim,
    volume_operations::{
        OperationMember, OperationPhase, OperationSource, OperationSpec, OperationStatus, StoredOperation,
    },
    volume_state::{ClaimEdit, VolumeEdit, VolumeMarks},
};
use copepod_forecast::VolumeGroup;
use copepod_store::View;
use serde_json::{Value, json};

use crate::{
    errors::{Halt, TaskResult, refuse},
    promoting,
    requests::{mover, write_status},
    turn::Turn,
};

/// How often the progress of a transfer is stored.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// How many messages the status keeps.
const STEPS_MAX: usize = 20;

pub struct OperationStep<'s, 'a> {
    pub turn: &'s mut Turn<'a>,
    pub view: &'a View,
    pub operation: &'s StoredOperation,
    pub namespace: &'s str,
    pub spec: &'s OperationSpec,
    pub status: OperationStatus,
    pub requests: Vec<Request>,
    /// What a dry run reports. They are not stored.
    pub hazards: Vec<Hazard>,
}

impl<'s, 'a> OperationStep<'s, 'a> {
    pub fn new(turn: &'s mut Turn<'a>, operation: &'s StoredOperation) -> Self {
        let StoredOperation { metadata, spec, status } = operation;
        let view = turn.view;
        OperationStep {
            turn,
            view,
            operation,
            namespace: &metadata.namespace,
            spec,
            status: status.clone(),
            requests: Vec::new(),
            hazards: Vec::new(),
        }
    }

    /// Returns whether the operation is not stored, so that this step is only described.
    pub fn is_dry_run(&self) -> bool {
        self.operation.metadata.name.is_empty()
    }

    pub fn enter(&mut self, phase: OperationPhase) {
        self.status.phase = phase;
        self.status.since = Some(self.turn.now);
    }

    /// Reports what the operation is doing.
    pub fn report(&mut self, message: impl Into<String>) {
        let message = message.into();
        if self.status.message == message {
            return;
        }

        if self.status.steps.len() >= STEPS_MAX {
            self.status.steps.remove(0);
        }
        self.status.steps.push(message.clone());
        self.status.n_steps += 1;
        self.status.message = message;
    }

    /// Reports a warning now, and again with the outcome.
    pub fn warn(&mut self, warning: String) {
        self.report(warning.as_str());
        self.status.notes.push(warning);
    }

    pub fn wait_for<T>(&mut self, what: impl AsRef<str>) -> TaskResult<T> {
        self.report(format!("waiting for {}", what.as_ref()));
        Err(Halt::Waiting)
    }

    /// Ends the operation, and releases the volumes that this step has not edited.
    pub fn end(&mut self, phase: OperationPhase, message: String) {
        self.release();
        self.enter(phase);
        self.status.message = message;
    }

    /// Removes the marks that identify this operation from the volumes that this step has not edited.
    pub fn release(&mut self) {
        for volume in self.volumes() {
            let is_edited = self.requests.iter().any(|request| request.target.key() == *volume.key());
            if self.has_marked(&volume) && !is_edited {
                self.edit_volume(&volume, VolumeEdit::new().operation(None).end_move());
            }
        }
    }

    pub fn commit(mut self) {
        let stored = &self.operation.status;
        let progress = if self.status.phase.has_ended() { String::new() } else { self.turn.progress() };
        let is_progress_due = progress != stored.progress
            && self.turn.has_lasted(&format!("progress {}", stored.progress), PROGRESS_INTERVAL);
        if self.requests.is_empty() && self.status == *stored && !is_progress_due {
            return;
        }

        self.status.progress = progress;
        self.record_outcome();
        self.turn.submit([write_status(self.operation, &self.status)]);
        self.turn.submit(self.requests);
    }

    pub fn claim(&self, name: &str) -> Option<TypedObject<PersistentVolumeClaim>> {
        self.view.get(self.namespace, name)
    }

    pub fn member_claims(&self) -> Vec<String> {
        self.status.members.iter().map(|member| member.claim.clone()).collect()
    }

    pub fn set_members(&mut self, group: &VolumeGroup) {
        let members = group.volumes.iter().map(|(claim, volume)| OperationMember {
            claim: claim.clone(),
            volume: volume.key().name().to_owned(),
            ..OperationMember::default()
        });
        self.status.members = members.collect();
    }

    /// Returns the members' PVs that still exist.
    pub fn volumes(&self) -> Vec<TypedObject<PersistentVolume>> {
        self.status.members.iter().filter_map(|member| self.view.get("", &member.volume)).collect()
    }

    /// Returns a member's claim and PV, and fails unless they are still those that the operation has marked.
    pub fn owned(
        &self,
        member: &OperationMember,
    ) -> TaskResult<(TypedObject<PersistentVolumeClaim>, TypedObject<PersistentVolume>)> {
        match self.claim(&member.claim).zip(self.view.bound_volume(self.namespace, &member.claim)) {
            Some((claim, volume)) if volume.key().name() == member.volume && self.has_marked(&volume) => {
                Ok((claim, volume))
            }
            _ => refuse(format!("PVC {} was deleted, or its PV has changed", member.claim)),
        }
    }

    /// Returns an edit that marks a volume as this operation's.
    pub fn mark(&self) -> VolumeEdit {
        VolumeEdit::new().operation(Some(&self.operation.metadata.name))
    }

    pub fn has_marked(&self, volume: &TypedObject<PersistentVolume>) -> bool {
        VolumeMarks::of(volume).operation == Some(self.operation.metadata.name.as_str())
    }

    pub fn edit_volume(&mut self, volume: &TypedObject<PersistentVolume>, edit: VolumeEdit) {
        self.requests.push(edit.request(&mover(), volume.object()));
    }

    pub fn edit_claim(&mut self, claim: &TypedObject<PersistentVolumeClaim>, edit: ClaimEdit) {
        self.requests.push(edit.request(&mover(), claim.object()));
    }

    /// Edits a claim that has no volume, and has that provisioned on `node`.
    pub fn provision_claim(&mut self, claim: &TypedObject<PersistentVolumeClaim>, edit: ClaimEdit, node: Option<&str>) {
        let mut patch = edit.patch();
        set_field(&mut patch, ["metadata", "resourceVersion"], json!(claim.object().revision.to_string()));
        select_node(&mut patch, node);
        self.requests.push(Request::merge::<PersistentVolumeClaim>(
            &mover(),
            self.namespace,
            claim.key().name(),
            patch,
        ));
    }

    /// Creates a claim like `previous`, whose volume is provisioned on `node`.
    pub fn create_claim(&mut self, name: &str, previous: &CopyClaim, edit: ClaimEdit, node: Option<&str>) {
        let metadata = json!({
            "namespace": self.namespace, "name": name, "labels": previous.labels, "annotations": previous.annotations,
        });
        let mut object =
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": previous.spec});
        edit.apply(&mut object);
        select_node(&mut object, node);

        let create = RequestAction::Create { object };
        self.requests.push(Request::of::<PersistentVolumeClaim>(&mover(), self.namespace, name, "", create));
    }

    pub fn promoting_volume(&self) -> Option<TypedObject<PersistentVolume>> {
        self.volumes().into_iter().find(|volume| {
            let marks = VolumeMarks::of(volume);
            marks.is_promoting && marks.generation == self.status.generation
        })
    }

    /// Waits until the target has made its copies the volumes.
    pub fn finish_promotions(&mut self) -> TaskResult<()> {
        let Some(volume) = self.promoting_volume() else { return Ok(()) };
        let message = promoting::advance(self.turn, &volume)?;
        self.report(message);
        Err(Halt::Waiting)
    }

    /// Records the outcome on the claims, where their owners look when their pods were stopped.
    fn record_outcome(&mut self) {
        let text = &self.status.message;
        let (kind, reason, message) = match (self.status.phase, &self.spec.source) {
            (phase, _) if !phase.has_ended() => return,
            (OperationPhase::Done, _) if self.status.members.is_empty() => return,
            (OperationPhase::Done, _) if self.spec.is_promotion() => {
                ("Warning", "Promoted", format!("the volume {text}"))
            }
            (OperationPhase::Done, OperationSource::Live) => ("Normal", "Moved", format!("the volume was {text}")),
            (OperationPhase::Done, OperationSource::Copy { .. }) => ("Normal", "Adopted", format!("the volume {text}")),
            (OperationPhase::Done, _) => ("Normal", "Restored", format!("the volume was {text}")),
            (_, OperationSource::Live) => ("Warning", "FailedMove", format!("failed to move the volume: {text}")),
            (_, OperationSource::Copy { .. }) => {
                if let Some(claim) = self.spec.claims.first().and_then(|name| self.claim(name)) {
                    self.turn.record_failed_adoption(claim.object(), text);
                }
                return;
            }
            _ if self.spec.is_promotion() => {
                ("Warning", "FailedPromotion", format!("failed to promote a copy: {text}"))
            }
            _ => ("Warning", "FailedRestore", format!("failed to restore the volume: {text}")),
        };

        let claims = if self.status.members.is_empty() { self.spec.claims.clone() } else { self.member_claims() };
        for name in claims {
            if let Some(claim) = self.claim(&name) {
                self.turn.record(claim.object(), kind, reason, message.clone());
            }
        }
    }
}

fn select_node(claim: &mut Value, node: Option<&str>) {
    if let Some(node) = node {
        set_field(claim, ["metadata", "annotations", SELECTED_NODE_ANNOTATION], json!(node));
    }
}
