//! A runtime behind a CRI socket as a backend of the agent.

use std::{path::PathBuf, sync::Arc, time::Duration};

use copepod_api::Timestamp;
use copepod_interfaces::{
    AttachedProcess, ContainerSpec, ExecOutput, Exit, Resources, RuntimeBackend, RuntimeError, SandboxNetwork,
    SandboxSpec, SandboxState, StartError, StdioOptions, Usage,
};
use copepod_runtime::CriClient;

pub struct CriRuntimeBackend(pub Arc<CriClient>);

#[tonic::async_trait]
impl RuntimeBackend for CriRuntimeBackend {
    async fn list(&self) -> Result<Vec<SandboxState>, RuntimeError> {
        self.0.list().await
    }

    async fn create_sandbox(&self, spec: &SandboxSpec) -> Result<SandboxNetwork, RuntimeError> {
        let addresses = self.0.create_sandbox(spec).await?;
        match (spec.host_network, addresses.is_empty()) {
            (true, _) => Ok(SandboxNetwork::Machine),
            (false, false) => Ok(SandboxNetwork::Given(addresses)),
            (false, true) => Err("the runtime assigned no IP address to the pod; check its CNI configuration".into()),
        }
    }

    async fn has_sandbox(&self, id: &str) -> Result<bool, RuntimeError> {
        self.0.has_sandbox(id).await
    }

    async fn remove_sandbox(&self, id: &str) -> Result<(), RuntimeError> {
        self.0.remove_sandbox(id).await
    }

    async fn start(&self, spec: &ContainerSpec) -> Result<Timestamp, StartError> {
        self.0.start(spec).await
    }

    async fn wait(&self, id: &str) -> Result<Exit, RuntimeError> {
        self.0.wait(id).await
    }

    async fn stop(&self, id: &str, grace: Duration) -> Result<(), RuntimeError> {
        self.0.stop(id, grace).await
    }

    async fn resize(&self, id: &str, wanted: &Resources) -> Result<(), RuntimeError> {
        self.0.resize(id, wanted).await
    }

    async fn resize_pod(&self, sandbox: &str, wanted: &Resources) -> Result<(), RuntimeError> {
        self.0.resize_pod(sandbox, wanted).await
    }

    async fn remove_container(&self, id: &str) -> Result<(), RuntimeError> {
        self.0.remove_container(id).await
    }

    async fn exec(&self, id: &str, command: &[String], timeout: Duration) -> Result<ExecOutput, RuntimeError> {
        self.0.exec(id, command, timeout).await
    }

    async fn run(&self, id: &str, command: &[String], wanted: StdioOptions) -> Result<AttachedProcess, RuntimeError> {
        self.0.run(id, command, wanted).await
    }

    async fn attach(&self, id: &str, wanted: StdioOptions) -> Result<AttachedProcess, RuntimeError> {
        self.0.attach(id, wanted).await
    }

    fn network_namespace(&self, _: &str) -> Option<PathBuf> {
        None
    }

    async fn usage(&self) -> Vec<Usage> {
        self.0.usage().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to get container stats from the runtime");
            Vec::new()
        })
    }

    fn version(&self) -> String {
        self.0.version().to_owned()
    }
}
