//! The events of a run.

use bytes::Bytes;
use copepod_replica::{SnapshotDelivery, SnapshotWork};

use crate::{leader_loops::LeaderLoop, node::NodeEvent, node_sessions::SimAgentMessage, server::SimRequestOutcome};

pub enum SimEvent {
    Tick {
        to: u64,
        life: u64,
    },
    Messages {
        to: u64,
        messages: Vec<Bytes>,
    },
    Snapshot {
        from: u64,
        life: u64,
        to: u64,
        message: Bytes,
        data: Vec<u8>,
    },
    SnapshotSent {
        to: u64,
        life: u64,
        about: u64,
        sent: SnapshotDelivery,
    },
    SnapshotWritten {
        to: u64,
        life: u64,
        work: Box<SnapshotWork>,
    },
    Retry {
        to: u64,
        life: u64,
    },
    Start {
        to: u64,
    },
    Enroll {
        id: u64,
    },
    Found,
    Think {
        client: usize,
    },
    Arrive {
        call: u64,
        to: u64,
        hops: u32,
    },
    Answer {
        call: u64,
        outcome: SimRequestOutcome,
    },
    GiveUp {
        call: u64,
    },
    Look {
        watcher: usize,
    },
    Fault(usize),
    DiskFree {
        to: u64,
    },
    Retired {
        id: u64,
    },
    /// A server that runs on a corrupted disk ends.
    Rotted {
        to: u64,
        life: u64,
    },
    /// An operator replaces a server with a corrupted disk.
    Replace {
        id: u64,
    },
    /// Restarts the next process of an upgrade.
    Restart {
        for_: u64,
        is_told: bool,
    },
    /// Runs one of the leader's loops.
    LeaderLoop {
        to: u64,
        life: u64,
        which: LeaderLoop,
    },
    /// A loop's timer fires.
    Timer {
        to: u64,
        life: u64,
        which: LeaderLoop,
        at: u64,
    },
    /// A server receives a message of an agent.
    Hear {
        to: u64,
        heard: SimAgentMessage,
    },
    Node {
        place: usize,
        life: u64,
        boot: u64,
        event: NodeEvent,
    },
    StartNode {
        place: usize,
    },
    Chore,
    Calm,
    Judge,
    /// Checks that the cluster has converged.
    JudgeCluster {
        n_retries: u32,
        /// The number of pods that had been bound at the check before.
        n_bound: u64,
    },
    Disaster(super::disaster::DisasterStep),
    End,
}
