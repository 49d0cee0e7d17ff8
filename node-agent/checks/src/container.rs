//! Runs the trial's container in a runtime of its own, which the node's pods know nothing of.

use std::{path::Path, time::Duration};

use copepod_interfaces::{
    AppArmor, ContainerSpec, PodRef, Resources, RuntimeBackend, RuntimeError, SandboxSpec, Seccomp,
};
use copepod_runtime::{CriClient, EmbeddedRuntime};

use crate::{MachineCheck, cgroups, program::SIGNAL_DENIED, root_file_system::PROGRAM};

pub const NAME: &str = "containers";

const ID: &str = "trial";

/// The program exits at once, so this is reached only on a machine that hardly runs.
const EXIT_MAX: Duration = Duration::from_secs(30);

const CRI_ANSWER_MAX: Duration = Duration::from_secs(3);

/// The weight of one CPU, so that the trial is not starved by pods.
const CPU_SHARES: u64 = 1024;
const MEMORY_LIMIT_BYTES: i64 = 128 << 20;

/// What a container that has run has found out.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TrialOutcome {
    Passed,
    /// Its process was not allowed to signal its own child.
    SignalDenied,
}

pub struct TrialContainer<'a> {
    pub run_dir: &'a Path,
    pub cgroup: &'a str,
    pub rootfs: &'a Path,
}

impl TrialContainer<'_> {
    pub async fn run(&self, seccomp: Seccomp, app_armor: AppArmor) -> Result<TrialOutcome, RuntimeError> {
        let runtime = open(self.run_dir)?;
        runtime.remove_sandbox(ID).await?;
        // Without the controller, pods that have no memory limit still run.
        let memory_limit_bytes = cgroups::has_controller("memory").then_some(MEMORY_LIMIT_BYTES);
        let resources = Resources { cpu_shares: Some(CPU_SHARES), memory_limit_bytes, ..Resources::default() };
        let pod = PodRef { namespace: ID.into(), name: ID.into(), uid: ID.into() };
        let cgroup_parent = format!("{}/class/sandbox", self.cgroup);
        let sandbox = SandboxSpec {
            id: ID.into(),
            pod: pod.clone(),
            hostname: ID.into(),
            cgroup_parent: cgroup_parent.clone(),
            resources,
            ..SandboxSpec::default()
        };
        runtime.create_sandbox(&sandbox).await?;
        if !self.rootfs.join(PROGRAM).exists() {
            // There is no program for this architecture.
            return Ok(TrialOutcome::Passed);
        }
        let container = ContainerSpec {
            id: ID.into(),
            sandbox_id: ID.into(),
            pod,
            name: ID.into(),
            rootfs: self.rootfs.to_owned(),
            args: vec![format!("/{PROGRAM}")],
            env: vec![("PATH".into(), "/".into())],
            working_dir: "/".into(),
            seccomp,
            app_armor,
            resources,
            cgroup_parent,
            log_path: self.run_dir.join("output.log"),
            ..ContainerSpec::default()
        };
        runtime.start(&container).await.map_err(|error| error.to_string())?;
        let exit = tokio::time::timeout(EXIT_MAX, runtime.wait(ID)).await.map_err(|_| "its program did not exit")??;
        match exit.code {
            0 => Ok(TrialOutcome::Passed),
            SIGNAL_DENIED => Ok(TrialOutcome::SignalDenied),
            code => Err(format!("its program exited with code {code}").into()),
        }
    }

    pub async fn remove(run_dir: &Path) {
        if !run_dir.exists() {
            return;
        }
        if let Err(error) = async { open(run_dir)?.remove_sandbox(ID).await }.await {
            tracing::warn!(%error, "failed to remove the trial container");
        }
    }
}

fn open(run_dir: &Path) -> Result<EmbeddedRuntime, RuntimeError> {
    let program = std::env::current_exe().map_err(|error| format!("cannot find the path of this binary: {error}"))?;
    EmbeddedRuntime::open(run_dir, program)
}

/// A CRI runtime needs an image to run anything, so it is only asked.
pub async fn check_cri(socket: &Path) -> MachineCheck {
    let asked = async {
        let client = CriClient::connect(socket, ID).await?;
        Ok::<_, RuntimeError>((client.version(), client.unmet_conditions().await?))
    };
    match tokio::time::timeout(CRI_ANSWER_MAX, asked).await.unwrap_or_else(|_| Err("timed out".into())) {
        Ok((version, unmet)) if unmet.is_empty() => MachineCheck::passed(NAME, format!("{version} is ready")),
        Ok((version, unmet)) => MachineCheck::warning(
            NAME,
            format!("{version} is not ready: {}", unmet.join("; ")),
            "read the runtime's log; it needs a CNI plugin for the network of pods",
        ),
        Err(error) => MachineCheck::failed(
            NAME,
            format!("the CRI runtime at {} does not answer: {error}", socket.display()),
            "start it, or correct --runtime-socket",
        ),
    }
}
