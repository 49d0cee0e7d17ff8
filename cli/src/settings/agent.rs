//! Settings of an agent, as flags.

use std::{net::IpAddr, path::PathBuf, sync::Arc};

use clap::Args;
use copepod_checks::{CidrOrigin, ClusterCidrs, MachineRoles, NodeRole, ServersToReach};
use copepod_client::{
    error::CliResult,
    flags::server_address,
    os::{
        host_name,
        paths::{AGENT_DIR, DEVICE_PLUGINS, IMAGES_DIR, LOG_DIR, RUN_DIR},
    },
};
use copepod_identity::JoinTokens;
use copepod_node_agent::AgentConfig;

use super::{ConfigFile, NodeSettings};

/// Where an agent keeps what is its own.
#[derive(Args)]
pub struct AgentDirs {
    #[command(flatten)]
    pub config: ConfigFile,
    /// Directory for pod assignments, volumes, logs and container state
    #[arg(long, env = "COPEPOD_DATA_DIR", default_value = AGENT_DIR)]
    pub data_dir: PathBuf,
    /// Directory for sandbox state and sockets
    #[arg(long, env = "COPEPOD_RUN_DIR", default_value = RUN_DIR)]
    pub run_dir: PathBuf,
}

#[derive(Args)]
#[command(next_help_heading = "Settings")]
pub struct AgentRunArgs {
    /// Name of the node. Cannot be changed after the node joins [default: the hostname]
    #[arg(long, env = "COPEPOD_NAME")]
    name: Option<String>,
    /// Address of any server in the cluster, as HOST[:PORT]. Required on the first start, or if the addresses of all
    /// servers have changed
    #[arg(long, env = "COPEPOD_SERVER", value_parser = server_address)]
    server: Option<String>,
    /// Join token from `copepod token create`. Required on the first start
    #[arg(long, env = "COPEPOD_TOKEN", hide_env_values = true)]
    token: Option<String>,
    #[command(flatten)]
    pub place: AgentDirs,
    /// Directory for the image store. Agents on the same machine can share it
    #[arg(long, env = "COPEPOD_IMAGES_DIR", default_value = IMAGES_DIR)]
    images_dir: PathBuf,
    /// Name of the cgroup of its containers [default: the node's name]
    #[arg(long, hide = true)]
    cgroup: Option<String>,
    /// Run no containers, as a node of `copepod up --simulated`
    #[arg(long, hide = true)]
    pub simulated: bool,
    /// Directory in which log collectors look for container logs
    #[arg(long, hide = true, default_value = LOG_DIR)]
    log_dir: PathBuf,
    /// IP address that other nodes use to reach this node [default: the source address of the route to the servers]
    #[arg(long, env = "COPEPOD_ADDRESS")]
    address: Option<IpAddr>,
    /// Port of the kubelet API
    #[arg(long, env = "COPEPOD_PORT", default_value_t = 10250)]
    port: u16,
    #[command(flatten)]
    node: NodeSettings,
    #[command(flatten)]
    pub upgrades: super::upgrades::UpgradeSettingsArgs,
}

impl AgentRunArgs {
    /// Whether the settings are consistent.
    pub fn check(&self) -> Result<(), String> {
        self.node.check()
    }

    /// What `copepod check` examines for this agent.
    pub fn machine_roles(&self) -> MachineRoles {
        let data_dir = &self.place.data_dir;
        let mut addresses: Vec<String> = self.server.iter().filter(|server| !server.is_empty()).cloned().collect();
        let mut fingerprint = None;
        match copepod_node_agent::joined_cluster(data_dir) {
            Some((servers, _)) => addresses.extend(servers),
            None => {
                fingerprint = self.token.as_deref().and_then(|token| Some(JoinTokens::parse(token).ok()?.fingerprint))
            }
        }
        let assumed = || ClusterCidrs { layout: Default::default(), origin: CidrOrigin::Assumed };
        let cidrs = joined_cidrs(data_dir).unwrap_or_else(assumed);
        let node = NodeRole {
            data_dir: data_dir.clone(),
            run_dir: self.place.run_dir.clone(),
            images_dir: self.images_dir.clone(),
            api_port: self.port,
            settings: Arc::new(self.node.clone()),
        };
        let servers = Some(ServersToReach { addresses, fingerprint });
        MachineRoles { server: None, node: Some(node), cidrs: Some(cidrs), servers }
    }

    pub fn config(self) -> CliResult<AgentConfig> {
        let settings = Arc::new(self.node.clone());
        let name = self.name.or_else(|| copepod_node_agent::joined_name(&self.place.data_dir));
        let name = name.map_or_else(host_name, Ok)?;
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
            settings,
            tries_machine: false,
            // The cluster provides it.
            layout: Default::default(),
            binaries: None,
            is_simulated: false,
            network_verdict: Default::default(),
        })
    }
}

/// The CIDRs of the cluster that a node with this data directory has joined.
pub fn joined_cidrs(data_dir: &std::path::Path) -> Option<ClusterCidrs> {
    let (_, mut layout) = copepod_node_agent::joined_cluster(data_dir)?;
    layout.added = copepod_node_agent::added_ranges::load(data_dir);
    Some(ClusterCidrs { layout, origin: CidrOrigin::Joined })
}
