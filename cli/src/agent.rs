//! `copepod agent`: makes this machine a node, and shows its status.

mod node;
mod record;
mod registries;
pub(crate) mod resources;
mod status;
mod stop_pods;

use std::{net::IpAddr, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use copepod_node_agent::{AgentConfig, AgentConnectionState, ResourceSettings};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    config::ConfigFile,
    error::{CliError, CliResult},
    os::{host, sd_notify},
};

pub use node::{NodeArgs, mirror};
pub use record::AgentRecord;
pub use stop_pods::{StopPods, stop_all};

pub const DATA_DIR: &str = "/var/lib/copepod/agent";
pub const RUN_DIR: &str = "/run/copepod";
pub const IMAGES_DIR: &str = "/var/lib/copepod/images";
pub const LOG_DIR: &str = "/var/log";

/// Time that an agent may need to stop, beyond the grace period of its pods.
const STOP_MAX: Duration = Duration::from_secs(20);

/// Where device plugins register with the kubelet of a machine.
pub const DEVICE_PLUGINS: &str = "/var/lib/kubelet/device-plugins";

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct AgentArgs {
    #[command(subcommand)]
    pub verb: Option<AgentCommand>,
    #[command(flatten)]
    pub run: AgentRunArgs,
}

#[derive(Subcommand)]
pub enum AgentCommand {
    /// Show whether this node is connected to its cluster
    #[command(after_help = "Examples:\n  copepod agent status")]
    Status(AgentDirs),
    /// Stop all containers of this node
    ///
    /// Stop the agent first. It starts the containers again when it next runs.
    #[command(after_help = "Examples:\n  copepod agent stop-pods")]
    StopPods(StopPods),
}

impl AgentArgs {
    /// The configuration file that applies to this command.
    pub fn config(&self) -> &ConfigFile {
        let place = match &self.verb {
            None => &self.run.place,
            Some(AgentCommand::Status(place)) => place,
            Some(AgentCommand::StopPods(asked)) => &asked.place,
        };
        &place.config
    }
}

pub async fn verb(verb: AgentCommand) -> CliResult {
    match verb {
        AgentCommand::Status(place) => status::run(&place),
        AgentCommand::StopPods(asked) => stop_pods::run(asked).await,
    }
}

/// Where an agent keeps what is its own.
#[derive(Args)]
pub struct AgentDirs {
    #[command(flatten)]
    config: ConfigFile,
    /// Directory for assignments, volumes, logs and container state
    #[arg(long, env = "COPEPOD_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// Directory for sandbox state and sockets
    #[arg(long, env = "COPEPOD_RUN_DIR", default_value = RUN_DIR)]
    pub run_dir: PathBuf,
}

#[derive(Args)]
pub struct AgentRunArgs {
    /// Name of the node [default: the hostname]
    #[arg(long, env = "COPEPOD_NAME")]
    name: Option<String>,
    /// HOST:PORT of any server; required on the first start
    #[arg(long, env = "COPEPOD_SERVER")]
    server: Option<String>,
    /// Join token from `copepod token create`; required on the first start
    #[arg(long, env = "COPEPOD_TOKEN", hide_env_values = true)]
    token: Option<String>,
    #[command(flatten)]
    place: AgentDirs,
    /// Directory of the image store; agents on one machine may share it
    #[arg(long, env = "COPEPOD_IMAGES_DIR", default_value = IMAGES_DIR)]
    images_dir: PathBuf,
    /// Name of the cgroup of its containers [default: the node's name]
    #[arg(long, hide = true)]
    cgroup: Option<String>,
    /// Directory in which log collectors look for container logs
    #[arg(long, hide = true, default_value = LOG_DIR)]
    log_dir: PathBuf,
    /// IP address at which other nodes reach this one [default: the source address of the default route]
    #[arg(long, env = "COPEPOD_ADDRESS")]
    address: Option<IpAddr>,
    /// Port of the kubelet API
    #[arg(long, env = "COPEPOD_PORT", default_value_t = 10250)]
    port: u16,
    #[command(flatten)]
    node: NodeArgs,
}

impl AgentRunArgs {
    /// Whether the settings are consistent.
    pub fn check(&self) -> Result<(), String> {
        self.node.check()
    }
}

pub async fn run(agent: AgentRunArgs, stop: CancellationToken) -> CliResult {
    let name = agent.name.map_or_else(host::host_name, Ok)?;
    let node = agent.node;
    // Only a local cluster names the cgroup.
    let usual = if agent.cgroup.is_some() { ResourceSettings::local() } else { ResourceSettings::default() };
    let (kubelet_dir, device_plugins) = match agent.cgroup {
        Some(_) => (agent.place.data_dir.join("kubelet"), agent.place.data_dir.join("kubelet/device-plugins")),
        None => (copepod_node_agent::KUBELET_DIRECTORY.into(), DEVICE_PLUGINS.into()),
    };
    let config = AgentConfig {
        kubelet_dir: Some(kubelet_dir),
        cgroup: agent.cgroup.unwrap_or_else(|| name.clone()),
        name,
        data_dir: agent.place.data_dir,
        run_dir: agent.place.run_dir,
        images_dir: agent.images_dir,
        log_root: agent.log_dir,
        device_plugins: Some(device_plugins),
        api_port: Some(agent.port),
        server: agent.server,
        token: agent.token,
        address: agent.address.or_else(host::outbound_address),
        runtime: node.runtime(),
        shutdown: node.shutdown(),
        static_pods: node.static_pod_path,
        labels: node.labels.into_iter().collect(),
        taints: node.register_with_taints,
        mirrors: node.mirrors,
        registries: node.registries.settings(),
        allowed_sysctls: node.allowed_unsafe_sysctls,
        tunnel: node.tunnel,
        // The cluster provides it.
        layout: Default::default(),
        resources: node.resources.settings(usual),
    };
    let (standing, told) = watch::channel(AgentConnectionState::default());
    tokio::spawn(AgentRecord::begin(&config)?.follow(config.run_dir.clone(), told));
    // At shutdown the pods end before the agent does, and systemd has to wait for them.
    let patience = config.shutdown.all + STOP_MAX;
    sd_notify::notify_when_stopping(&stop, &format!("EXTEND_TIMEOUT_USEC={}", patience.as_micros()));
    copepod_node_agent::run(config, standing, stop).await.map_err(|error| CliError::new(error.to_string()))
}
