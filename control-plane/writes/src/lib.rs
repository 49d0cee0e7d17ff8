//! The write path: requests wait their turn, are decided on a speculative view, and are proposed to Raft.

mod client_pace;
mod fair_queue;
pub mod packing;
mod panics;
mod raft_cluster_store;
mod rationing;

pub use raft_cluster_store::{RaftClusterStore, TermPreparation};
