//! Carries out the treatment of one volume, for as long as the volume stays as it was judged.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Revision, TypedObject, k8s_openapi::api::core::v1::PersistentVolume, volume_copies::StoredCopy,
    volume_operations::OperationSpec, volume_state::VolumeEdit,
};
use copepod_store::View;

use crate::{
    cluster::{bound_claim, check_free, has_promotion, is_reporting},
    orders::VolumeOrder,
    requests::{SURVEY_REQUESTER, create_operation_for, delete_operation, delete_pod, mover, operations},
    turn::Turn,
    upkeep::treatment::VolumeTreatment,
};

/// The revisions of a PV and of its claim. Every operation changes one of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct VolumeRevisions(Revision, Option<Revision>);

pub struct VolumeRepair {
    /// The nodes from whose answers the treatment follows.
    pub nodes: BTreeSet<String>,
    treatment: VolumeTreatment,
    revisions: VolumeRevisions,
}

impl VolumeRevisions {
    pub fn of(view: &View, volume: &TypedObject<PersistentVolume>) -> VolumeRevisions {
        VolumeRevisions(volume.object().revision, bound_claim(view, volume).map(|claim| claim.object().revision))
    }
}

impl VolumeRepair {
    pub fn new(treatment: VolumeTreatment, revisions: VolumeRevisions, nodes: BTreeSet<String>) -> VolumeRepair {
        VolumeRepair { nodes, treatment, revisions }
    }

    /// Returns whether the repair has ended. Nothing is retried here, because the survey judges the volume again.
    pub fn advance(&self, turn: &mut Turn<'_>, name: &str) -> bool {
        let view = turn.view;
        let Some(volume) = view.get::<PersistentVolume>("", name) else { return true };
        let claim = bound_claim(view, &volume);
        if VolumeRevisions::of(view, &volume) != self.revisions
            || is_in_operation(view, name, claim.as_ref().map(|it| it.key()))
        {
            return true;
        }

        // Markers come first, because they outlast the state. One that cannot be written does not keep pods waiting.
        for (node, order) in self.treatment.orders.iter().filter(|(node, _)| is_reporting(view, node)) {
            if turn.ask::<()>("marker", VolumeOrder::copy(node, order.clone())).is_none() {
                return false;
            }
        }

        if let Some((copy, claim)) = &self.treatment.switch_to {
            start_adoption(turn, &volume, claim, copy);
            return true;
        }

        let edit = &self.treatment.edit;
        if edit.changes(&volume) || !self.treatment.misplaced.is_empty() {
            turn.submit([edit.request(&mover(), volume.object())]);
            turn.submit(self.treatment.misplaced.iter().map(|pod| delete_pod(pod)));
        }
        true
    }
}

/// Returns whether an operation owns or promotes the volume's claim, or is giving one of its copies to another claim.
fn is_in_operation(view: &View, volume: &str, claim: Option<&Key>) -> bool {
    match claim {
        Some(claim) => check_free(view, claim.namespace(), claim.name(), &[]).is_err() || has_promotion(view, claim),
        None => operations(view, None).any(|it| it.status.adopted_from == volume && !it.status.phase.has_ended()),
    }
}

/// Creates the operation that points a claim's PV to its newest copy, unless another operation is about to begin.
fn start_adoption(turn: &mut Turn<'_>, volume: &TypedObject<PersistentVolume>, claim: &Key, copy: &StoredCopy) {
    let view = turn.view;
    let others = operations(view, Some(claim.namespace())).filter(|other| !other.spec.repeats);
    let others = Vec::from_iter(others.filter(|other| other.spec.claims.iter().any(|name| name == claim.name())));
    if others.iter().any(|other| !other.status.phase.has_ended()) {
        return;
    }

    let spec = OperationSpec {
        node: Some(copy.node.clone()),
        requested_by: SURVEY_REQUESTER.to_owned(),
        ..OperationSpec::of_adoption(claim.name(), &copy.id)
    };
    let earlier = others.iter().filter(|other| other.spec.requested_by == SURVEY_REQUESTER);
    turn.submit(earlier.map(|other| delete_operation(other)));
    // The empty edit makes sure that the PV is still as it was judged.
    turn.submit([VolumeEdit::new().request(&mover(), volume.object())]);
    turn.submit(create_operation_for(view, volume.object(), claim.namespace(), &spec));
}
