//! The state of a local volume, and the only code that reads or writes its stored form.
//!
//! The stored form is a set of annotations on the PV and on its claim, which we call *marks*. States and backups of
//! every release contain them, so their names and values cannot change. Several marks together say what is happening
//! to a volume, and readers that combine them independently come to different answers. The names are therefore
//! private: `VolumeState` reads the marks, and `VolumeEdit` and `ClaimEdit` change them.
//!
//! A tenant can write the marks of a claim, but not those of a PV. A mark on a claim is a request, never a proof.

mod edits;
mod keys;
mod marks;
#[cfg(test)]
mod tests;

use std::fmt;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

pub use self::{
    edits::{ClaimEdit, VolumeEdit},
    marks::{Annotated, ClaimMarks, RestoreHold, VolumeMarks},
};
use crate::persistent_volumes;

/// Where a local volume is, and what is happening to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeState<'a> {
    pub node: &'a str,
    /// The name of the volume's directory.
    pub handle: &'a str,
    pub volume: VolumeMarks<'a>,
    /// These marks are empty if the volume has no claim.
    pub claim: ClaimMarks<'a>,
}

/// The kind of operation that keeps a volume busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeActivity {
    Moving,
    Promoting,
    Adopting,
    Restoring,
    /// An operation owns the volume, and has set no other mark.
    Reserved,
}

impl<'a> VolumeState<'a> {
    /// Reads the state of a volume and of the claim that is bound to it. Returns `None` if the volume is not local.
    pub fn of(volume: &'a PersistentVolume, claim: Option<&'a PersistentVolumeClaim>) -> Option<VolumeState<'a>> {
        let (node, handle) = persistent_volumes::local(volume.spec.as_ref()?)?;
        let claim = claim.map(ClaimMarks::of).unwrap_or_default();
        Some(VolumeState { node, handle, volume: VolumeMarks::of(volume), claim })
    }

    /// Returns what the volume is busy with. A busy volume may change its node or its files at any moment.
    ///
    /// A volume that is only held is not busy: it waits for nodes or for a person, and an operation is often the fix.
    pub fn activity(&self) -> Option<VolumeActivity> {
        if self.volume.is_promoting {
            Some(VolumeActivity::Promoting)
        } else if self.volume.move_id.is_some() || self.volume.moving_to.is_some() {
            Some(VolumeActivity::Moving)
        } else if self.claim.adopts.is_some() {
            Some(VolumeActivity::Adopting)
        } else if self.claim.is_restoring() {
            Some(VolumeActivity::Restoring)
        } else if self.volume.operation.is_some() {
            Some(VolumeActivity::Reserved)
        } else {
            None
        }
    }

    pub fn is_busy(&self) -> bool {
        self.activity().is_some()
    }
}

/// Continues a sentence whose subject is the claim or the volume.
impl fmt::Display for VolumeActivity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            VolumeActivity::Moving => "is being moved already",
            VolumeActivity::Promoting => "is being promoted",
            VolumeActivity::Adopting => "is adopting a copy",
            VolumeActivity::Restoring => "is waiting for a restore",
            VolumeActivity::Reserved => "is in use by another volume operation",
        })
    }
}
