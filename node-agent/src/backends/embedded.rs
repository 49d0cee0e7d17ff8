//! The embedded backends: container runtime, network and image store of this machine.

pub mod announcements;
mod data_path;
mod frontends;
mod gateway;
mod gateway_state;
pub mod images;
mod namespace_costs;
pub mod network;
mod network_policies;
mod proxy_health;
pub mod runtime;
mod services;

use std::sync::Arc;

use copepod_runtime::host::{overcommit, tmpfs};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    AgentConfig, AgentConnectionState, AgentError, RuntimeChoice,
    backends::{cri, interfaces::AgentBackends},
    startup,
};

/// Runs a node on this machine until `stop`, and reports its state to `connection_state`.
pub async fn run(
    config: AgentConfig,
    connection_state: watch::Sender<AgentConnectionState>,
    stop: CancellationToken,
) -> Result<(), AgentError> {
    // The cluster determines the layout of the network.
    let Some(membership) = startup::join(&config, &stop).await? else { return Ok(()) };
    let config = AgentConfig { layout: membership.layout(), ..config };
    // Nodes of a local cluster run on somebody's own machine, and do not change its settings. Their cgroups are not
    // named like the node.
    if config.cgroup == config.name
        && let Err(error) = overcommit::allow()
    {
        tracing::info!(%error, "failed to enable memory overcommit; large allocations may fail in containers");
    }
    let backends = match &config.runtime {
        RuntimeChoice::Embedded => AgentBackends {
            runtime: Arc::new(runtime::EmbeddedRuntimeBackend::open(&config)?),
            network: Arc::new(network::EmbeddedNetworkBackend::open(&config, connection_state.subscribe()).await?),
            images: Arc::new(images::EmbeddedImageBackend::open(&config)?),
        },
        RuntimeChoice::Cri(socket) => cri::backends(&config, socket, connection_state.subscribe()).await?,
    };
    // After the runtime, which may first mount a tmpfs at a parent directory.
    if let Err(error) = tmpfs::mount_secrets_dir(&config.memory_dir()) {
        let directory = config.memory_dir();
        tracing::warn!(directory = %directory.display(), %error, "failed to mount a tmpfs for Secrets; they are stored on this directory's file system instead");
    }
    startup::run_joined(config, backends, membership, connection_state, stop).await
}

/// Removes everything that nodes have configured in this machine's network. Call it when their pods have ended.
pub async fn tear_down_network() -> Result<(), AgentError> {
    let torn = copepod_network::NodeNetwork::tear_down().await;
    torn.map_err(|error| AgentError::Room { room: "network", reason: error.to_string() })
}
