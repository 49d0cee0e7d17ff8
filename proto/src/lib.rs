//! The gRPC contracts between agents and servers, and between servers.

pub mod byte_patch;
pub mod codec;
#[cfg(test)]
mod generated;

/// The metadata entry that gives the leader's address to a caller whom a follower has refused.
pub const LEADER: &str = "copepod-leader";

/// Between a node's agent and the servers.
pub mod nodes;

/// Between servers.
pub mod peers;

/// The metadata entry of a session that tells an agent apart from copies of it: its boot id and data directory, and
/// ` moved` if this is not the machine that joined.
pub const AGENT_INSTANCE: &str = "copepod-instance";

/// The metadata entry of a refusal which says that the caller's key has ended with its Node. Only a new key helps.
pub const NODE_KEY_ENDED: &str = "copepod-node-key-ended";

/// The metadata entry with which the receiver of a Raft stream announces that it accepts patches.
pub const ACCEPTS_PATCHES: &str = "copepod-accepts-patches";
