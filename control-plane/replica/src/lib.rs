//! The replicated store: Raft, its log and its snapshots around the pure state machine.
//!
//! `RaftNode` owns everything that changes. It takes inputs (proposals, messages, ticks), lets Raft decide, writes one
//! frame with one fdatasync, and applies what is committed. Everybody else reads shared, immutable views. The disk, the
//! network, ticks and random numbers are arguments, so that a thread (`raft_thread`) or a simulator can run it.

mod change_signal;
mod codec;
mod committed_entry;
mod cursor;
mod disk;
mod encrypted_files;
mod errors;
mod halt;
mod interface;
mod key_watches;
mod local_replicas;
mod log;
mod membership;
mod pulse;
mod raft_node;
mod raft_storage;
mod raft_thread;
mod recovery;
mod replica;
mod snapshot;
mod state_hash;
mod synced_position;
#[cfg(test)]
mod tests;

pub use cursor::ReplicaCursor;
pub use disk::{LOG_FSYNC_SECONDS, ReplicaDirectory, ReplicaDisk, SnapshotDraft, SnapshotStore};
pub use encrypted_files::keys_in_use;
pub use errors::{MembershipChangeError, OpenError, ProposeError, ReadError};
pub use halt::RaftHalt;
pub use interface::{
    RaftHealth, RaftPeerHealth, RaftRole, ReplicaConfig, ReplicaStart, SnapshotDelivery, Transport, TxnObserver,
};
pub use local_replicas::LocalReplicas;
pub use log::LogReserveLeft;
pub use membership::RaftMember;
pub use raft_node::{RaftEffects, RaftInput, RaftNode, RaftRng, ReadyOutcome, SnapshotWork, TICK};
pub use recovery::{
    DamagePolicy, Founder, RecoveredCluster, RecoveryError, RecoveryLoss, inspect, recover, recover_on_disk, restore,
};
pub use replica::Replica;
pub use snapshot::{SnapshotError, SnapshotSummary, read_snapshot_view, verify_snapshot};
pub use state_hash::{StateCheckpoint, StateHash};

/// The checksum of everything this crate writes and sends (CRC-32C, RFC 3720 appendix B.4).
pub fn crc32c(data: &[u8]) -> u32 {
    ::crc32c::crc32c(data)
}

/// Continues a checksum: the result covers the data that `checksum` was computed from, and then `data`.
pub fn crc32c_append(checksum: u32, data: &[u8]) -> u32 {
    ::crc32c::crc32c_append(checksum, data)
}
