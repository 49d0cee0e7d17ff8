//! The persistent volumes of a node: its own directories, and those that CSI drivers serve.

mod csi;
mod local_volumes;

pub use csi::NodeCsi;
pub use local_volumes::{
    LocalVolumes,
    capture::{PodReservation, VolumeCapture, approach},
    freezer::PodPauses,
    quota,
    rounds::OutgoingRound,
};
