//! Settings of an agent, as flags.

use std::{net::IpAddr, path::PathBuf};

use clap::Args;
use copepod_node_agent::{AgentConfig, ResourceSettings};

use super::{ConfigFile, NodeArgs};
use crate::{
    error::CliResult,
    flags::server_address,
    os::host,
    paths::{AGENT_DIR, DEVICE_PLUGINS, IMAGES_DIR, LOG_DIR, RUN_DIR},
};

/// Where an agent keeps what is its own.
#[derive(Args)]
pub struct AgentDirs {
    #[command(flatten)]
    pub config: ConfigFile,
    /// Directory for assignments, volumes, logs and container state
    #[arg(long, env = "COPEPOD_DATA_DIR", default_value = AGENT_DIR)]
    pub data_dir: PathBuf,
    /// Directory for sandbox state and sockets
    #[arg(long, env = "COPEPOD_RUN_DIR", default_value = RUN_DIR)]
    pub run_dir: PathBuf,
}

#[derive(Args)]
pub struct AgentRunArgs {
    /// Name of the node; fixed when it joins [default: the hostname]
    #[arg(long, env = "COPEPOD_NAME")]
    name: Option<String>,
    /// HOST[:PORT] of any server; required on the first start, and after all servers have changed their addresses
    #[arg(long, env = "COPEPOD_SERVER", value_parser = server_address)]
    server: Option<String>,
    /// Join token from `copepod token create`; required on the first start
    #[arg(long, env = "COPEPOD_TOKEN", hide_env_values = true)]
    token: Option<String>,
    #[command(flatten)]
    pub place: AgentDirs,
    /// Directory of the image store; agents on one machine may share it
    #[arg(long, env = "COPEPOD_IMAGES_DIR", default_value = IMAGES_DIR)]
    images_dir: PathBuf,
    /// Name of the cgroup of its containers [default: the node's name]
    #[arg(long, hide = true)]
    cgroup: Option<String>,
    /// Directory in which log collectors look for container logs
    #[arg(long, hide = true, default_value = LOG_DIR)]
    log_dir: PathBuf,
    /// IP address at which other nodes reach this one [default: its source address towards the servers]
    #[arg(long, env = "COPEPOD_ADDRESS")]
    address: Option<IpAddr>,
    /// Port of the kubelet API
    #[arg(long, env = "COPEPOD_PORT", default_value_t = 10250)]
    port: u16,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    pub upgrades: super::upgrades::UpgradeSettingsArgs,
}

impl AgentRunArgs {
    /// Whether the settings are consistent.
    pub fn check(&self) -> Result<(), String> {
        self.node.check()
    }

    pub fn config(self) -> CliResult<AgentConfig> {
        let name = self.name.or_else(|| copepod_node_agent::joined_name(&self.place.data_dir));
        let name = name.map_or_else(host::host_name, Ok)?;
        let node = self.node;
        // Only a local cluster names the cgroup.
        let usual = if self.cgroup.is_some() { ResourceSettings::local() } else { ResourceSettings::default() };
        let (kubelet_dir, device_plugins) = match self.cgroup {
            Some(_) => (self.place.data_dir.join("kubelet"), self.place.data_dir.join("kubelet/device-plugins")),
            None => (copepod_node_agent::KUBELET_DIRECTORY.into(), DEVICE_PLUGINS.into()),
        };
        Ok(AgentConfig {
            kubelet_dir: Some(kubelet_dir),
            cgroup: self.cgroup.unwrap_or_else(|| name.clone()),
            name,
            data_dir: self.place.data_dir,
            run_dir: self.place.run_dir,
            images_dir: self.images_dir,
            log_root: self.log_dir,
            device_plugins: Some(device_plugins),
            api_port: Some(self.port),
            server: self.server.filter(|server| !server.is_empty()),
            token: self.token.filter(|token| !token.is_empty()),
            address: self.address,
            runtime: node.runtime(),
            shutdown: node.shutdown(),
            handler_aliases: node.handler_aliases(),
            restart_wait_max: Some(node.max_container_restart_period),
            static_pods: node.static_pod_path,
            labels: node.labels.into_iter().collect(),
            taints: node.register_with_taints,
            mirrors: node.mirrors,
            registries: node.registries.settings(),
            allowed_sysctls: node.allowed_unsafe_sysctls,
            tunnel: node.tunnel,
            encryption: node.encryption,
            offline_grace_period: node.offline_grace_period,
            // The cluster provides it.
            layout: Default::default(),
            resources: node.resources.settings(usual),
            binaries: None,
        })
    }
}
