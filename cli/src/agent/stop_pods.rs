//! `copepod agent stop-pods`: stops all containers of this node in order, when nothing is to start them again.
//!
//! Containers outlive their agent. At shutdown they have to be stopped before systemd does it: systemd would stop them
//! after everything else, and wait even for programs that ignore SIGTERM.

use std::{fs, path::Path, process::Command, time::Duration};

use clap::Args;
use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    flags::duration,
};
use copepod_runtime::{ContainerState, CriClient, EmbeddedRuntime, RuntimeBackend, RuntimeError, SandboxState, State};
use nix::libc;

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
        let grace = if hears(container) { grace } else { Duration::ZERO };
        runtime.stop(&container.id, grace)
    });
    let ended = futures::future::join_all(stops).await;
    for (container, error) in running.iter().zip(ended).filter_map(|(one, end)| Some((one, end.err()?))) {
        eprintln!("warning: container {}: {}", container.name, error.0);
    }
    running.len()
}

/// Whether the container reacts to its stop signal. The kernel drops SIGTERM for the first process of a PID namespace
/// that has no handler for it, so waiting would be in vain.
fn hears(container: &ContainerState) -> bool {
    let State::Running { pid, .. } = container.state else { return false };
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let syscall = fs::read_to_string(format!("/proc/{pid}/syscall")).unwrap_or_default();
    container.stop_signal.is_some() || takes_sigterm(&status) || may_await_signal(&syscall)
}

/// Returns whether a process is in `sigtimedwait`, or may just have left it (proc_pid_syscall(5)). Init processes wait
/// there, and their status then shows the awaited signals as neither handled nor blocked.
fn may_await_signal(syscall: &str) -> bool {
    let number = syscall.split_whitespace().next().unwrap_or_default();
    number == "running" || number.parse::<libc::c_long>() == Ok(libc::SYS_rt_sigtimedwait)
}

/// Whether a process handles SIGTERM, or blocks it to read it later (proc_pid_status(5)).
fn takes_sigterm(status: &str) -> bool {
    const SIGTERM: u64 = 1 << (15 - 1);
    let has = |set: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(set)?.strip_prefix(':'));
        line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_none_or(|mask| mask & SIGTERM != 0)
    };
    has("SigCgt") || has("SigBlk")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_takes_the_signal_is_waited_for() {
        let status =
            |blocked: &str, caught: &str| format!("Pid:\t7\nSigBlk:\t{blocked}\nSigIgn:\t0\nSigCgt:\t{caught}\n");
        assert!(!takes_sigterm(&status("0000000000000000", "0000000000000002")));
        assert!(takes_sigterm(&status("0000000000000000", "0000000000004000")));
        assert!(takes_sigterm(&status("0000000000004000", "0000000000000000")));
        assert!(takes_sigterm(""), "what cannot be read is not held against it");
    }

    #[test]
    fn an_init_process_gets_its_grace_period() {
        assert!(may_await_signal(&format!("{} 0x7ffe7c4ace30 0x0 0x0 0x8\n", libc::SYS_rt_sigtimedwait)));
        assert!(may_await_signal("running\n"));
        assert!(!may_await_signal(&format!("{} 0x0 0x0\n", libc::SYS_clock_nanosleep)));
    }
}
