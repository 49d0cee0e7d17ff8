//! Simulates the operations on local volumes, in a world that is small enough for thousands of runs.
//!
//! The leader runs the real `VolumeCore`. Everything else is a model: a store without Raft, three nodes, and one
//! workload with one or two volumes. A copy of a volume is a marker and a set of write numbers. The `oracle` knows which
//! writes were acknowledged and what users have agreed to lose, and checks the disks after every event.

mod objects;
mod oracle;
mod storage;
mod store;
#[cfg(test)]
mod tests;
mod world;

use std::{collections::BTreeSet, fmt};

/// A property that every run must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeInvariant {
    /// At most one copy takes writes, except on a node that was given up.
    OneWriter,
    /// The serving copy has every acknowledged write that no user has agreed to lose.
    NoLostWrite,
    /// A promotion offers the newest data that can be reached.
    NewestSource,
    /// No order erases the last copy of a write, or lets it expire.
    LastCopyKept,
    /// No order fills a disk beyond its eviction threshold.
    RoomKept,
    /// A pod gets all of its volumes from the same moment, unless a user has asked for something else.
    SameMoment,
    /// No restore replaces the files of a running pod.
    NoSwitchUnderPod,
    /// A restore that can stage its files transfers nothing after it has stopped the pods.
    ShortDowntime,
    /// Once the faults end, every operation ends, and the workload runs unless it waits for a person.
    Liveness,
}

/// A bug introduced on purpose between the core and the nodes, to test that the checks find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeMutation {
    /// The leader removes pods without waiting for their nodes.
    ForceDeletion,
    /// A move does not send the writes since its first pass.
    SkipLastPass,
    /// The search for a backup returns the oldest one.
    OldestBackup,
    /// Every superseded copy is treated as the leftover of a move, and expires.
    RetireAll,
    /// Volumes are measured as empty.
    MeasureNothing,
    /// Transfers are never told to finish.
    ForgetFinish,
    /// A restore gives the second volume its new generation, but leaves its files.
    SkipSecondVolume,
    /// The leader removes pods without waiting, and a restore does not look for them on the node.
    OverlookPods,
    /// Nodes claim that they cannot stage files.
    NeverStage,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeViolation {
    pub invariant: VolumeInvariant,
    pub details: String,
}

/// The result of one run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct VolumeSimReport {
    pub violation: Option<VolumeViolation>,
    /// What has happened at least once, such as `move: Done`.
    pub outcomes: BTreeSet<String>,
    pub n_events: u64,
    /// It is empty unless a trace was requested.
    pub trace: Vec<String>,
}

/// Runs one seed. The result depends only on the arguments.
pub fn simulate_volumes(seed: u64, mutation: Option<VolumeMutation>, traces: bool) -> VolumeSimReport {
    world::VolumeWorld::new(seed, mutation, traces).run()
}

impl VolumeInvariant {
    fn violated(self, details: String) -> Result<(), VolumeViolation> {
        Err(VolumeViolation { invariant: self, details })
    }
}

impl VolumeMutation {
    /// Each bug, with the invariant that has to find it.
    pub const ALL: [(VolumeMutation, VolumeInvariant); 9] = [
        (VolumeMutation::ForceDeletion, VolumeInvariant::OneWriter),
        (VolumeMutation::SkipLastPass, VolumeInvariant::NoLostWrite),
        (VolumeMutation::OldestBackup, VolumeInvariant::NewestSource),
        (VolumeMutation::RetireAll, VolumeInvariant::LastCopyKept),
        (VolumeMutation::MeasureNothing, VolumeInvariant::RoomKept),
        (VolumeMutation::ForgetFinish, VolumeInvariant::Liveness),
        (VolumeMutation::SkipSecondVolume, VolumeInvariant::SameMoment),
        (VolumeMutation::OverlookPods, VolumeInvariant::NoSwitchUnderPod),
        (VolumeMutation::NeverStage, VolumeInvariant::ShortDowntime),
    ];
}

impl fmt::Display for VolumeViolation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?}: {}", self.invariant, self.details)
    }
}
