//! Simulates whole clusters in one thread, from a seed.
//!
//! Servers run the real log, Raft, state machine and registry on simulated disks, clocks and networks, which fail as
//! the seed determines. Meanwhile clients write, read and watch, and their answers are checked: see `checks::history`,
//! `checks::linearizability` and `checks::invariants`. Half of the runs also have nodes. There the leader runs the real
//! controllers and scheduler, and the agents' real rules start and stop the pods. A run depends only on its plan, so a
//! failing seed fails again, and a smaller plan can be tried in its place.
//!
//! Local volumes have a smaller world of their own: see `volumes`.

mod checks;
mod clients;
mod disk;
mod fault_plan;
mod leader_loops;
mod network;
mod node;
mod node_sessions;
mod random;
mod server;
#[cfg(test)]
mod tests;
mod volumes;
mod workload;
mod world;

pub use fault_plan::{SECOND, SimDisaster, SimFault, SimPlan};
pub use volumes::{VolumeInvariant, VolumeMutation, VolumeSimReport, VolumeViolation, simulate_volumes};
pub use world::{SimReport, run};

/// A bug introduced on purpose, to test that the checks find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Disks report syncs as successful without doing them.
    SkipSync,
    /// After a power failure a server has the disk of its first start, and so has forgotten votes and log entries.
    Amnesia,
    /// Messages of earlier terms are treated as current, and so are a leader's decisions from earlier terms.
    IgnoreTerm,
    /// Reads are answered without confirming leadership.
    LocalReads,
    /// Writes are answered before they are committed.
    EarlyAnswers,
    /// The expected resourceVersion of an update is ignored.
    DropPrecondition,
    /// Requests of one transaction are written separately.
    SplitTransaction,
    /// A watch that is resumed at another server misses an event.
    LoseEvent,
    /// Servers forget how far their logs were synchronised, and mistake corruption at the end for a torn write.
    ForgetSynced,
    /// An upgraded server writes log entries in the newest format, whatever the cluster level is.
    IgnoreLevel,
    /// The first server founds a cluster whenever its disk is empty.
    FoundAgain,
    /// Followers do not look at the commit index of a heartbeat.
    IgnoreCommit,
    /// Servers do not look at the generation of a Raft message.
    IgnoreGeneration,
    /// The scheduler misses some new pods.
    ForgetPod,
    /// An agent reports more CPU than its machine has.
    Boast,
    /// An agent ignores a pod's deletionTimestamp.
    IgnoreDeletion,
    /// An agent does not repeat its statuses when it connects to another server.
    SayOnce,
    /// Evictions ignore disruption budgets.
    IgnoreBudget,
    /// The garbage collector ignores ReplicaSets whose Deployments are gone.
    SkipCollection,
    /// Pods are stopped while other nodes still send them requests.
    EarlyRelease,
    /// Pods of StatefulSets are force-deleted as soon as they are terminating.
    GiveUpEarly,
    /// Changes that wait to be sent to the nodes count as sent.
    CountUntold,
    /// An agent drops statuses that are older, by its clock, than the last one it sent.
    BelieveClock,
    /// An agent that starts does not look for running containers.
    ForgetRunning,
    /// A node keeps reporting its first version.
    KeepVersion,
    /// The time of transactions never goes back, even after a clock was ahead by a month.
    KeepFutureTime,
    /// All pods of a silent node are evicted at once, whether that helps or not.
    EvictAtOnce,
    /// An agent takes its assignments from a server of any generation.
    ObeyAnyServer,
    /// A server goes on from a node's revision, whichever history that is of.
    TrustRevision,
}

impl Mutation {
    pub const ALL: [Mutation; 29] = [
        Mutation::SkipSync,
        Mutation::Amnesia,
        Mutation::IgnoreTerm,
        Mutation::LocalReads,
        Mutation::EarlyAnswers,
        Mutation::DropPrecondition,
        Mutation::SplitTransaction,
        Mutation::LoseEvent,
        Mutation::ForgetSynced,
        Mutation::IgnoreLevel,
        Mutation::FoundAgain,
        Mutation::IgnoreCommit,
        Mutation::IgnoreGeneration,
        Mutation::ForgetPod,
        Mutation::Boast,
        Mutation::IgnoreDeletion,
        Mutation::SayOnce,
        Mutation::IgnoreBudget,
        Mutation::SkipCollection,
        Mutation::EarlyRelease,
        Mutation::GiveUpEarly,
        Mutation::CountUntold,
        Mutation::BelieveClock,
        Mutation::ForgetRunning,
        Mutation::KeepVersion,
        Mutation::KeepFutureTime,
        Mutation::EvictAtOnce,
        Mutation::ObeyAnyServer,
        Mutation::TrustRevision,
    ];

    /// Number of seeds within which the checks have to find the bug.
    pub fn budget(self) -> u64 {
        if self.is_about_nodes() { 40 } else { 150 }
    }

    /// Whether the bug shows only in runs with nodes.
    pub fn is_about_nodes(self) -> bool {
        Self::ALL.iter().position(|it| *it == self).is_some_and(|place| place >= 13)
    }

    /// The disaster without which the bug does not show.
    pub fn disaster(self) -> Option<SimDisaster> {
        match self {
            Mutation::FoundAgain => Some(SimDisaster::LostLog),
            Mutation::IgnoreCommit => Some(SimDisaster::OlderServer),
            Mutation::IgnoreGeneration | Mutation::ObeyAnyServer => Some(SimDisaster::Recovery),
            Mutation::TrustRevision => Some(SimDisaster::OlderCluster),
            _ => None,
        }
    }
}
