//! Upgrades as values: builds, the messages between client, leader and machines, and what to do next.
//!
//! ```text
//! copepod upgrade ──UpgradeCommand──▶ leader ──MachineOrder──▶ servers and agents
//!                                       │    ◀──MachineReport──
//!                                 UpgradeState, in the store
//! ```
//! The leader decides from the stored state and the machines' reports alone, so its successor continues where it
//! stopped. Different versions exchange these messages: fields may be added with a default, and never changed.

mod build_info;
mod machines;
mod messages;
mod preflight;
mod rollout;
#[cfg(test)]
mod tests;

pub use build_info::{BuildInfo, LEVEL_HEADER, precedes_previous_release};
pub use machines::{
    MachineContact, MachineId, MachineReport, MachineRole, ReleaseBinary, TrialFailure, UpgradeMachine, first_few,
};
pub use messages::{
    BINARY_BYTES_MAX, BinaryChunk, CHUNK_BYTES, MachineOrder, RolloutRequest, UpgradeCommand, UpgradeReply,
    UpgradeStatus, decode_message, encode_message,
};
pub use preflight::{locked_out, next_level, preflight, watch_health};
pub use rollout::{FINALIZE_AFTER, UpgradePhase, UpgradeRollout, UpgradeState, UpgradeStep};
