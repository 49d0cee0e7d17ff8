//! The embedded runtime as a backend of the agent.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use copepod_api::Timestamp;
use copepod_interfaces::{
    AgentError, AttachedProcess, Cgroup, ContainerSpec, ExecOutput, Exit, PodUserNamespace, Resources, RuntimeBackend,
    RuntimeError, SandboxNetwork, SandboxSpec, SandboxState, StartError, StdioOptions, Usage,
};
use copepod_runtime::{
    EmbeddedRuntime,
    host::{cgroup_mount, tmpfs},
    user_namespace,
};

pub struct EmbeddedRuntimeBackend(EmbeddedRuntime);

impl EmbeddedRuntimeBackend {
    pub fn open(run_dir: &Path) -> Result<EmbeddedRuntimeBackend, AgentError> {
        let room = |reason: String| AgentError::Room { room: "runtime", reason };
        // Without this option, pods start more slowly. An old kernel or missing privileges are no reason to fail.
        if let Err(error) = cgroup_mount::set_favordynmods(true) {
            tracing::info!(%error, "cannot speed up cgroup migration; containers start more slowly");
        }
        if let Err(error) = tmpfs::mount_run_dir(run_dir) {
            tracing::info!(%error, "cannot mount a tmpfs for runtime state; it is kept on disk");
        }
        let program =
            std::env::current_exe().map_err(|error| room(format!("cannot find the path of this binary: {error}")))?;
        EmbeddedRuntime::open(run_dir, program).map(EmbeddedRuntimeBackend).map_err(|error| room(error.0))
    }
}

#[tonic::async_trait]
impl RuntimeBackend for EmbeddedRuntimeBackend {
    async fn list(&self) -> Result<Vec<SandboxState>, RuntimeError> {
        self.0.list().await
    }

    async fn create_sandbox(&self, spec: &SandboxSpec) -> Result<SandboxNetwork, RuntimeError> {
        let netns = self.0.create_sandbox(spec).await?;
        Ok(netns.map_or(SandboxNetwork::Machine, SandboxNetwork::Namespace))
    }

    async fn has_sandbox(&self, id: &str) -> Result<bool, RuntimeError> {
        Ok(self.0.has_sandbox(id).await)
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
        self.0.resize(id, wanted)
    }

    async fn resize_pod(&self, sandbox: &str, wanted: &Resources) -> Result<(), RuntimeError> {
        self.0.resize_pod(sandbox, wanted)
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
        self.0.attach(id, wanted.stdin).await
    }

    fn lacks_own_users(&self) -> Option<String> {
        user_namespace::unsupported_reason()
    }

    fn users(&self, sandbox: &str) -> Option<PodUserNamespace> {
        self.0.users(sandbox)
    }

    fn network_namespace(&self, sandbox: &str) -> Option<PathBuf> {
        self.0.network_namespace(sandbox)
    }

    async fn usage(&self) -> Vec<Usage> {
        self.0.usage()
    }

    async fn cgroups(&self) -> Vec<Cgroup> {
        self.0.cgroups()
    }

    fn version(&self) -> String {
        EmbeddedRuntime::version()
    }
}
