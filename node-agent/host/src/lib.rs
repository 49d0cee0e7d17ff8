//! The machine as a node: its facts and files, its resources and conditions, eviction decisions, and container logs.

mod backends;
pub mod container_logs;
pub mod disk_usage;
pub mod eviction;
mod host;
pub mod machine;
mod node;
pub mod node_conditions;
mod overflow;
mod pod_names;
pub mod signals;
pub mod slow_disk;
pub mod stalls;

pub use backends::AgentBackends;
pub use copepod_settings::thresholds;
pub use host::{Host, LinuxHost, SYSTEMD};
pub use node::NodeInfo;
pub use overflow::MemoryOverflow;
pub use pod_names::*;
