//! The node agent: receives its assignments from the control plane, writes them to disk, and carries them out.
//!
//! ```text
//! session ──▶ assignments (on disk) ──▶ one worker a pod ──▶ runtime, network, images, volumes
//!    ▲                                        │
//!    └────────────── reports ◀────────────────┘
//! ```
//! The agent keeps nothing in memory that it could not restore after a restart, from disk or from the runtime. Stopping
//! it stops no container. And no part of the cluster connects to it: the agent opens all connections to servers, and only
//! monitoring uses its port (`kubelet_api`).

mod agent;
pub mod backends;
mod config;
mod container_logs;
mod control_plane;
mod csi;
mod host;
mod images;
mod kubelet_api;
mod machine_context;
mod pods;
mod startup;
mod state;
mod streaming;
#[cfg(test)]
mod tests;

pub use backends::embedded::{run, tear_down_network};
pub use config::{AgentConfig, AgentError, RuntimeChoice, csi_markers};
pub use container_logs::directories::remove_all as remove_logs;
pub use control_plane::connection_state::AgentConnectionState;
pub use control_plane::node_identity::has_joined;
pub use copepod_csi::{KUBELET_DIRECTORY, KubeletDirectory};
pub use copepod_network::{NetworkLayout, TunnelMode, firewall};
pub use copepod_volumes::mounts_below;
pub use host::eviction::{
    EvictionGracePeriods, EvictionSignal, EvictionThresholds, SignalObservation, SignalObservations, ThresholdValue,
};
pub use host::node_allocatable::{ReservedResources, ResourceSettings};
pub use host::node_shutdown::ShutdownGracePeriod;
pub use host::taint::Taint;
pub use startup::run_with;
