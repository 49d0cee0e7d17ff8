//! Keeps one repeating VolumeOperation for each group of claims with a standby.
//!
//! The request and the time of the data stay on the claims. So the operation does not change with every round, and
//! rounds continue if it cannot be written.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Request,
    standby::{StandbyReason, StandbyStatus, format_interval},
    volume_operations::{OperationPhase, OperationSpec, OperationStatus, StoredOperation, VOLUME_OPERATIONS},
};
use copepod_forecast::{StandbyTask, StandbyWork};

use crate::{
    requests::{create_operation, delete_operation, operations, write_status},
    turn::Turn,
};

/// Returns the requests that create the operation of a task, or else bring its status up to date.
pub fn requests(turn: &Turn<'_>, task: &StandbyTask, standby: &StandbyStatus) -> Vec<Request> {
    let Some((key, (_, node, generation))) = key_of(task).zip(task.volumes.first()) else { return Vec::new() };
    let Some(stored) = turn.view.object(&key).and_then(|object| StoredOperation::of(object)) else {
        let requested_by = "its PVCs".to_owned();
        let spec =
            OperationSpec { claims: task.claims.clone(), repeats: true, requested_by, ..OperationSpec::default() };
        return create_operation(turn.view, key.namespace(), key.name(), &spec);
    };

    let to = standby.node.clone().unwrap_or_default();
    let message = match standby.interval.filter(|_| standby.reason.is_up_to_date()) {
        Some(interval) => format!("updating the standby on {to} every {}", format_interval(interval)),
        None => standby.message.clone(),
    };
    let status = OperationStatus {
        phase: OperationPhase::Fill,
        since: stored.status.since.or(Some(turn.now)),
        message,
        from: node.clone(),
        to,
        generation: *generation,
        ..OperationStatus::default()
    };
    if status == stored.status { Vec::new() } else { vec![write_status(&stored, &status)] }
}

/// Deletes the repeating operations that belong to none of these tasks.
pub fn delete_obsolete<'a>(turn: &mut Turn<'_>, tasks: impl Iterator<Item = &'a StandbyTask>) {
    let wanted = BTreeSet::from_iter(tasks.filter_map(|task| Some((key_of(task)?, task.claims.clone()))));
    for operation in operations(turn.view, None).filter(|operation| operation.spec.repeats) {
        if !wanted.contains(&(operation.key(), operation.spec.claims.clone())) {
            turn.submit([delete_operation(&operation)]);
        }
    }
}

fn key_of(task: &StandbyTask) -> Option<Key> {
    if matches!(task.work, StandbyWork::Remove | StandbyWork::Report { reason: StandbyReason::InvalidRequest, .. }) {
        return None;
    }
    let (volume, ..) = task.volumes.first()?;
    Some(Key::new(VOLUME_OPERATIONS, task.namespace.as_str(), format!("standby-{volume}").as_str()))
}
