//! Recognizes volumes that are bound but have no directory, because no pod has used them yet.

use copepod_api::{
    k8s_openapi::api::core::v1::PersistentVolume,
    volume_state::{ClaimMarks, VolumeMarks},
};
use copepod_forecast::local_place;

use crate::{
    cluster::bound_claim,
    errors::{Halt, TaskResult},
    orders::{OrderFailure, VolumeOrder},
    turn::Turn,
};

/// Returns whether the PV has no record of any copy. That record lags behind the start of the first pod.
pub fn seems_unused(volume: &PersistentVolume) -> bool {
    let marks = VolumeMarks::of(volume);
    marks.created == Some(false) && marks.generation == 0 && marks.leftovers().next().is_none()
}

/// Returns whether the volume seems unused, and its node confirms that it has no directory.
pub fn is_unused(turn: &mut Turn<'_>, label: &str, volume: &PersistentVolume) -> TaskResult<bool> {
    // In a restored state, a PV has no record of its directory while its claim waits for the data.
    if bound_claim(turn.view, volume).is_some_and(|claim| ClaimMarks::of(&claim).restore.is_some()) {
        return Ok(false);
    }

    let Some((node, handle)) = local_place(volume).filter(|_| seems_unused(volume)) else { return Ok(false) };
    let order = VolumeOrder::ConfirmAbsent { node: node.to_owned(), handle: handle.to_owned() };

    match turn.ask_patiently::<()>(label, order).ok_or(Halt::Waiting)? {
        Ok(()) => Ok(true),
        Err(OrderFailure::Refused(_)) => Ok(false),
        Err(failure) => Err(failure.into()),
    }
}
