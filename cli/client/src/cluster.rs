//! What several commands read of a cluster, and how their arguments name its objects.

pub(crate) mod disk_usage;
pub mod log_excerpt;
pub mod node_loss;
pub mod quorum;
pub(crate) mod reservations;
pub mod simulation;
pub mod targets;
pub mod workloads;
