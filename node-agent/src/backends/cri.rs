//! Backends for a node whose containers run in another runtime, behind a CRI socket.
//!
//! Such a runtime has its own images and root file systems, and its CNI plugins provide the pod network. The agent
//! still manages assignments, volumes, files, probes, services and DNS.

mod image_gc;
mod images;
mod network;
mod runtime;

use std::{path::Path, sync::Arc};

use copepod_runtime::CriClient;
use tokio::sync::watch;

use crate::{
    AgentConfig, AgentConnectionState, AgentError,
    backends::{embedded::network::EmbeddedNetworkBackend, interfaces::AgentBackends},
};

pub async fn backends(
    config: &AgentConfig,
    socket: &Path,
    connection_state: watch::Receiver<AgentConnectionState>,
) -> Result<AgentBackends, AgentError> {
    let failed = |error: copepod_runtime::RuntimeError| AgentError::Room { room: "runtime", reason: error.0 };
    let cri = Arc::new(CriClient::connect(socket, &config.name).await.map_err(failed)?);
    for complaint in cri.unmet_conditions().await.map_err(failed)? {
        tracing::warn!(runtime = cri.version(), complaint, "the container runtime is not ready to run pods");
    }
    tokio::spawn(copepod_runtime::cri::run_log_rotation(Arc::downgrade(&cri)));
    Ok(AgentBackends {
        runtime: Arc::new(runtime::CriRuntimeBackend(cri.clone())),
        network: Arc::new(network::CriNetworkBackend(EmbeddedNetworkBackend::open(config, connection_state).await?)),
        images: Arc::new(images::CriImageBackend::new(cri, config.data_dir.join("fetched"), &config.registries)?),
    })
}
