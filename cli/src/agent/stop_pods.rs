//! `copepod agent stop-pods`: stops all containers of this node in order, when nothing is to start them again.
//!
//! Containers outlive their agent. At shutdown they have to be stopped before systemd does it: systemd would stop them
//! after everything else, and wait even for programs that ignore SIGTERM.

use std::{path::Path, process::Command, time::Duration};

use clap::Args;
use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    flags::duration,
};
use copepod_runtime::{
    ContainerState, CriClient, EmbeddedRuntime, RuntimeBackend, RuntimeError, SandboxState, State, handles_stop_signal,
};

use super::AgentRecord;
use crate::settings::AgentDirs;

#[derive(Args)]
pub struct StopPods {
    /// Time to wait for containers to stop before killing them
    #[arg(long, default_value = "30s", value_name = "TIME", value_parser = duration)]
    grace: Duration,
    /// Stop the containers only if systemd is shutting down this machine
    #[arg(long)]
    at_shutdown: bool,
    #[command(flatten)]
    pub place: AgentDirs,
}

pub async fn run(asked: StopPods) -> CliResult {
    if asked.at_shutdown && !is_shutting_down()? {
        return Ok(());
    }
    let run_dir = &asked.place.run_dir;
    if let Some(record) = AgentRecord::read(run_dir)?.filter(|record| record.process.is_alive()) {
        return Err(CliError::new(format!("the agent of node {} is running and would restart its pods", record.name))
            .hint("stop it first: systemctl stop copepod-agent"));
    }
    println!("containers that were stopped: {}", stop_all(run_dir, asked.grace).await?);
    Ok(())
}

fn is_shutting_down() -> CliResult<bool> {
    let said = Command::new("systemctl").arg("is-system-running").output().context("cannot run systemctl")?;
    Ok(said.stdout.trim_ascii() == b"stopping")
}

/// Sends all containers their stop signal at once, and kills those that still run after `grace`. Returns how many ran.
pub async fn stop_all(run_dir: &Path, grace: Duration) -> CliResult<usize> {
    let failed = |error: RuntimeError| CliError::new(error.0);
    let mut n_stopped = 0;
    if run_dir.join("sandboxes").is_dir() {
        let program = std::env::current_exe().context("the path of the copepod binary")?;
        let runtime = &EmbeddedRuntime::open(run_dir, program).map_err(failed)?;
        let sandboxes = runtime.list().await.map_err(failed)?;
        n_stopped += stop(runtime, sandboxes, grace).await;
    }
    if let Some(AgentRecord { name, runtime_socket: Some(socket), .. }) = AgentRecord::read(run_dir)? {
        let runtime = &CriClient::connect(&socket, &name).await.map_err(failed)?;
        let sandboxes = runtime.list().await.map_err(failed)?;
        let ids: Vec<String> = sandboxes.iter().map(|sandbox| sandbox.spec.id.clone()).collect();
        n_stopped += stop(runtime, sandboxes, grace).await;
        // Only their runtime can remove these sandboxes, and it may be gone later.
        for id in ids {
            runtime.remove_sandbox(&id).await.map_err(failed)?;
        }
    }
    Ok(n_stopped)
}

async fn stop(runtime: &dyn RuntimeBackend, sandboxes: Vec<SandboxState>, grace: Duration) -> usize {
    let containers = sandboxes.into_iter().flat_map(|sandbox| sandbox.containers);
    let running: Vec<ContainerState> =
        containers.filter(|container| matches!(container.state, State::Running { .. })).collect();
    let stops = running.iter().map(|container| {
        let grace = if handles_stop_signal(container) { grace } else { Duration::ZERO };
        runtime.stop(&container.id, grace)
    });
    let ended = futures::future::join_all(stops).await;
    for (container, error) in running.iter().zip(ended).filter_map(|(one, end)| Some((one, end.err()?))) {
        eprintln!("warning: container {}: {}", container.name, error.0);
    }
    running.len()
}
