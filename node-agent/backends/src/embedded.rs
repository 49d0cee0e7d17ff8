//! The embedded backends: container runtime, network and image store of this machine.

pub mod added_ranges;
pub mod announcements;
mod child_process;
mod data_path;
mod frontends;
mod gateway;
mod gateway_state;
pub mod images;
mod ipv6_node_ports;
mod mesh;
mod namespace_costs;
pub mod network;
mod network_policies;
mod proxy_health;
pub mod runtime;
mod services;

use std::{path::PathBuf, sync::Arc};

use copepod_api::node::mesh::PodEncryption;
use copepod_network::{NetworkLayout, TunnelMode};

/// What the network backend and its gateway need to know of the node.
pub struct NetworkBackendSettings {
    pub name: String,
    pub cgroup: String,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    pub log_root: PathBuf,
    pub layout: NetworkLayout,
    pub tunnel: TunnelMode,
    pub encryption: Option<PodEncryption>,
    pub api_port: Option<u16>,
    /// False if the CNI plugins of a CRI runtime do that.
    pub connects_pods: bool,
    /// Has the agent start again, which leaves its pods running.
    pub restart: Arc<dyn Fn() + Send + Sync>,
}
